"""`ray-gossip peer`: runs one peer in this process without Ray, and writes the files that a driver would write."""

from __future__ import annotations

import ipaddress
import itertools
import math
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from ray_gossip.api.launch import new_run_id
from ray_gossip.config.faults import FaultsConfig
from ray_gossip.config.loading import mask_secrets_in_cli_argument
from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import setting_notices
from ray_gossip.driver.preflight import check_standalone_peer, raise_first_fatal_finding
from ray_gossip.errors import ConfigError, DivergedError, SwarmError, to_masked_printable_line
from ray_gossip.events.records import BatchPreview, Confusion, PeerFinished, PeerLeft, PeerStarted, Record
from ray_gossip.swarm.access.auth_tokens import OPEN, Secret
from ray_gossip.swarm.access.secret_file import OPTION, secret_for_swarm, store_secret
from ray_gossip.system.addresses import check_address_free, check_identity_file, check_multiaddr
from ray_gossip.system.linux import machine_id
from ray_gossip.system.provenance import describe_commit
from ray_gossip.system.repeating import repeat_in_thread
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.console import open_progress_view
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.text import shell_command

if TYPE_CHECKING:
    from ray_gossip.host.worker import Worker

_BEAT_S = 1.0
_LAST_RECORDS_S = 2.0  # the longest wait for the last records to reach a driver


def run_peer(config: Config, options: Namespace, *, stream: TextIO) -> dict[str, Any]:
    """Starts a swarm or joins the one at --initial_peer, trains while showing its progress on `stream`, and leaves.

    Args:
        options: those of `ray-gossip peer`. Without --secret_file, it takes the secret from the environment, looks it
            up by the address of a peer of this user on this machine, or creates one for a new swarm.

    Returns:
        The contents of `summary.json`, which describes this peer only.

    Raises:
        UserError: the peer cannot start. Nothing was started.
        SwarmError: the peer cannot listen, finds no swarm, or cannot go on.
        KeyboardInterrupt: after the peer has left the swarm and saved its model.
    """
    started_at = time.time()
    config = single_peer_config(config)
    _check_options(config, options)
    initial_peers, secret_file = options.initial_peer, options.secret_file
    secret = secret_for_swarm(config.swarm, secret_file, initial_peers=initial_peers)
    raise_first_fatal_finding(check_standalone_peer(config, options.run_dir or Path("runs") / new_run_id()))

    import torch  # only after the checks that need no heavy library

    from ray_gossip.data import download_if_missing
    from ray_gossip.host.worker import Worker, WorkerSpec
    from ray_gossip.swarm.access.identity import InitialPeer, ListenOptions

    torch.set_num_threads(max(1, int(config.swarm.cpus_per_peer)))  # as Ray does, since peers may share this machine
    download_if_missing(config.data, show=lambda line: print(line, file=stream, flush=True))
    role = None if initial_peers else InitialPeer(run_id=new_run_id(), peer_index=0, has_driver=False)
    if secret is None and role is not None and not config.swarm.open:
        secret = Secret.generate()
        secret_file = store_secret(secret, run_id=role.run_id)
    hosts = tuple(options.host_maddr) or ListenOptions.default_host_maddrs(
        initial_peers, announced=options.announce_maddr, interface=config.swarm.interface
    )
    worker = Worker(
        WorkerSpec(config, role),
        listen=ListenOptions(hosts, tuple(options.announce_maddr), options.identity_path, secret),
        initial_peers=lambda: initial_peers,
        node=machine_id(),
    )
    summary: dict[str, Any] | None = None
    run_id = worker.session.identity.swarm_settings.run_id
    index = worker.session.peer_index
    run_dir = options.run_dir or _unused_folder_path(Path("runs") / f"{run_id}-peer-{index:02d}")
    observer = Observer(config, peers=[index])
    commit = describe_commit(config.module_path)
    try:
        hint = f"other users and machines also need {OPTION} with a copy of {secret_file}" if secret_file else ""
        _print_addresses(worker, options.config, stream, hint=OPEN if secret is None else hint)
        with (
            open_progress_view(stream, elapsed_s=time.time() - started_at) as view,
            RunLog(run_dir, observer, run_id=run_id, started_at=started_at, commit=commit) as log,
            # Shows `status` that this process is alive, even during a long evaluation or the wait for slower peers.
            repeat_in_thread(log.heartbeat, name="beat", every_s=_BEAT_S),
        ):

            def write(records: Iterable[Record]) -> None:
                own = [record for record in records if record.peer_index == index]
                _send_records_to_driver(worker, own)
                for record in own:
                    log.write(record)
                view.update(observer.state)

            try:
                for notice in setting_notices(config):
                    log.write(notice)
                for records in worker.run(num_initial_peers=1):
                    write(records)
                summary = log.write_summary(model=_save_model(worker, log))
            except BaseException as error:
                has_model = _stop_worker_and_decide_whether_to_save(worker, error, write)
                model = None
                try:
                    model = _save_model(worker, log) if has_model else None
                finally:
                    summary = log.write_summary(model=model)
                raise
    finally:
        worker.shutdown()
        if summary is not None:
            print_summary(summary, run_dir, stream=stream, silence=config.silence)
    return summary


def _save_model(worker: Worker, log: RunLog) -> Path:
    finished = worker.finish_model()
    chunks = worker.serialized_model_chunks()  # it may refuse, so nothing is written before
    log.describe_model(finished)
    return log.save_file("model.pt", chunks)


def single_peer_config(config: Config) -> Config:
    """Returns the config for a single peer, without the settings that need a driver."""
    own = config.swarm.model_copy(update={"num_peers": 1, "min_peers": None})
    return config.model_copy(update={"swarm": own, "faults": FaultsConfig()})


def _check_options(config: Config, options: Namespace) -> None:
    if config.train.loop is not None:
        raise ConfigError("train.loop needs a driver, `ray-gossip train`; or join(initial_peers=[...]) in a script")
    for name in ("host_maddr", "announce_maddr", "initial_peer"):
        for address in getattr(options, name):
            check_multiaddr(f"--{name}", address, names_peer=name == "initial_peer")
    for address in options.host_maddr:
        check_address_free("--host_maddr", address)
    if options.identity_path is not None:
        check_identity_file("--identity_path", options.identity_path)
    if config.engine != "gossip":
        raise ConfigError(f"engine={config.engine} cannot be joined by single peers: give engine=gossip")


def _stop_worker_and_decide_whether_to_save(
    worker: Worker, error: BaseException, write: Callable[[Iterable[Record]], None]
) -> bool:
    """Ends the loop after an error or Ctrl-C, and returns whether its model is worth saving."""
    session = worker.session
    worker.stop()
    has_begun = session.peer is not None and session.peer.has_begun
    if has_begun and session.last_step is None:  # else it may wait for other peers for long
        for records in worker.stream_records(within_s=worker.config.swarm.stop_s / 2):
            write(records)
    write([PeerLeft(peer_index=session.peer_index, wall_time=time.time(), local_step=worker.local_step)])
    if session.device.type != "cpu" and worker.rank_failed_at < math.inf:
        return False  # a copy from the GPU would wait behind a collective that never ends
    return has_begun and isinstance(error, (KeyboardInterrupt, SwarmError)) and not isinstance(error, DivergedError)


def _send_records_to_driver(worker: Worker, records: Sequence[Record]) -> None:
    """Sends the records to the swarm's driver, if there is one. It knows the averaged tensors from its own peers."""
    swarm_client = worker.joined_peer.swarm_client
    assert swarm_client is not None
    is_last = any(isinstance(record, (PeerFinished, PeerLeft)) for record in records)
    records = [each for each in records if not isinstance(each, (BatchPreview, Confusion))]  # too large to relay
    shortened = [replace(record, averaged=()) if isinstance(record, PeerStarted) else record for record in records]
    swarm_client.engine.send_to_driver(shortened, wait_s=_LAST_RECORDS_S if is_last else 0.0)


def _unused_folder_path(folder: Path) -> Path:
    """Returns this folder, or a numbered one if it exists: a peer that comes back gets its old index."""
    names = itertools.chain([folder], (folder.with_name(f"{folder.name}-{number}") for number in itertools.count(2)))
    return next(each for each in names if not each.exists())


def _print_addresses(worker: Worker, config_arguments: Sequence[str], stream: TextIO, *, hint: str) -> None:
    addresses = sorted(worker.multiaddrs(), key=_is_loopback)
    identity = worker.session.identity
    masked = map(mask_secrets_in_cli_argument, config_arguments)
    lines = [
        f"peer {identity.peer_index} of run {identity.swarm_settings.run_id} listens on",
        *(f"  {each}" for each in addresses),
        "others join it with",
        f"  {shell_command(['ray-gossip', 'peer', *masked, '--initial_peer', *addresses[:1]])}",
        *([hint] if hint else []),
    ]
    stream.write("\n".join(map(to_masked_printable_line, lines)) + "\n\n")
    stream.flush()


def _is_loopback(address: str) -> bool:
    _, protocol, host, *_ = address.split("/")
    return protocol in ("ip4", "ip6") and ipaddress.ip_address(host).is_loopback
