"""`join()`: makes a user's training loop a peer of a new swarm, of a running one, or of a driver's."""

from __future__ import annotations

import functools
import gc
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from ray_gossip import models
from ray_gossip.addresses import check_identity, check_multiaddr
from ray_gossip.config import Config, read
from ray_gossip.errors import UserError
from ray_gossip.gossip.engine import GossipEngine
from ray_gossip.gossip.identity import Listen, Place, SwarmSettings
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import StateShape
from ray_gossip.gossip.tokens import OPEN, Secret
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.output import Driver, Screen, say
from ray_gossip.loop.saved import Saved
from ray_gossip.loop.session import Session, current
from ray_gossip.records import Notice
from ray_gossip.resources import machine_id
from ray_gossip.secret_file import given_for, keep
from ray_gossip.training.averaged import ModelState
from ray_gossip.training.named_tensors import unwrapped
from ray_gossip.usage import check_copy

_MANY = 200  # steps in a row
TRAINS_INSTEAD = (
    f"for {_MANY} steps another optimizer has trained its model than the one that was given to join, whose steps alone "
    "are counted: no round begins; join without one, and call peer.step() after each step"
)


class _Watch:
    """What other optimizers do to one peer's model. Keeps neither alive."""

    def __init__(self, peer: LoopPeer, optimizer: Optimizer, tell: Callable[[str], None]) -> None:
        self._given, self._tell = ref(optimizer), tell
        self._trained = {id(parameter) for parameter in peer.model.parameters() if parameter.requires_grad}
        self._local_step = self._num_steps = 0
        self._is_told = False

    def see(self, peer: LoopPeer, optimizer: Optimizer) -> None:
        """This optimizer has taken a step."""
        if peer.local_step != self._local_step or optimizer is self._given():
            self._local_step, self._num_steps = peer.local_step, 0
        elif any(id(parameter) in self._trained for group in optimizer.param_groups for parameter in group["params"]):
            self._num_steps += 1
            if self._num_steps == _MANY and not self._is_told:
                self._is_told = True
                self._tell(TRAINS_INSTEAD)


_watches: WeakKeyDictionary[LoopPeer, _Watch] = WeakKeyDictionary()


def look_for_others(peer: LoopPeer, optimizer: Optimizer, tell: Callable[[str], None]) -> None:
    """Say so once, as with a new optimizer for a second stage, or one that is wrapped by that which was given."""
    _follow_all()
    _watches[peer] = _Watch(peer, optimizer, tell)


@functools.cache
def _follow_all() -> None:
    """Once, for as long as the process lives: torch fails when a hook is taken away while it goes through them."""
    register_optimizer_step_post_hook(_stepped)


def _stepped(optimizer: Optimizer, *_: Any) -> None:
    for peer, watch in list(_watches.items()):
        if peer.has_left:
            _watches.pop(peer, None)
        else:
            watch.see(peer, optimizer)


_joined: WeakKeyDictionary[LoopPeer, int] = WeakKeyDictionary()  # without a driver: in which process each is


def join(
    model: nn.Module,
    *,
    optimizer: Optimizer | None = None,
    initial_peers: Sequence[str] = (),
    founders: int = 1,
    config: Config | Mapping[str, Any] | Path | str | None = None,
    host_maddrs: Sequence[str] = Listen.host_maddrs,
    announce_maddrs: Sequence[str] = (),
    identity_path: Path | str | None = None,
    secret_file: Path | str | None = None,
    resumed: Mapping[str, Any] | None = None,
) -> LoopPeer:
    """Found a swarm or join one, and say on standard error how others join this peer. In a loop that a driver has
    started (`GossipTrainer(train_loop)`, `train.loop`), take the place in its swarm: then all but model and optimizer
    is given already.

    In any thread, at any time, with the model on any device: the network process is a program of its own. A model has
    one
    peer: where it has joined before, as in a cell of a notebook that is run again, the earlier peer leaves.

    Args:
        model: its parameters that train (float32 or bfloat16) and the running statistics of its layers in training
            mode are averaged, see `ray_gossip/training/averaged.py`: freeze what is to be frozen before. A joining peer
            starts from the swarm's.
        optimizer: whose steps are counted, each as one `step()` of one sample; None: the loop calls `peer.step()`.
        initial_peers: multiaddrs of peers that are there already, under Ray or not, one is enough; none: found a swarm.
        founders: peers that begin together, this one included: waits for them, at most `swarm.start_s`. A peer that
            comes when the swarm runs waits for nobody. 1: begin at once.
        config: its sections `gossip`, `swarm` (only start_s, final_s, open and port_range) and `seed` count, and peers
            must have the same. A Config, a mapping such as {"gossip": {"steps": 10}}, or a YAML file.
        host_maddrs: where to listen, such as /ip4/0.0.0.0/tcp/4011 for peers on other machines. Default: a free port
            of 127.0.0.1, or of the address by which this machine reaches `initial_peers`.
        announce_maddrs: what others are told instead, behind a NAT or in a container.
        identity_path: file with the key of its peer id, made if missing. With a port in `host_maddrs` its address stays
            the same.
        secret_file: holds the secret of the swarm; the peer that founds it names the file. Only needed to join peers of
            another machine or another user. None: it is in the environment (RAY_GOSSIP_SECRET_FILE, or
            RAY_GOSSIP_SECRET itself), or it is found by the address, or who founds a swarm makes one.
        resumed: what `peer.state_dict()` gave before the loop was interrupted: go on from there. Who comes to a swarm
            that runs goes on from that one's model. A driver that resumes a run gives it by itself.

    Raises:
        UserError: the model, the config or an address is none that will do.
        SwarmError: it cannot listen, or finds no swarm, or one that trains another model.
    """
    model, optimizer = unwrapped(model), _own(optimizer)
    if (session := current()) is not None:
        own = {
            "initial_peers": bool(initial_peers),
            "founders": founders != 1,
            "config": config is not None,
            "host_maddrs": tuple(host_maddrs) != Listen.host_maddrs,
            "announce_maddrs": bool(announce_maddrs),
            "identity_path": identity_path is not None,
            "secret_file": secret_file is not None,
            "resumed": resumed is not None,
        }
        return _take_place(session, model, optimizer, given=[name for name, is_given in own.items() if is_given])
    settings = read(config)
    _check(model, optimizer, settings)
    if not isinstance(founders, int) or founders < 1:
        raise UserError(f"founders={founders!r}: it counts this peer, so give 1 or more")
    averaged = ModelState(model)
    saved = Saved(model, optimizer) if resumed is None else Saved.given(model, optimizer, resumed)
    for option, addresses in (
        ("host_maddrs", host_maddrs),
        ("announce_maddrs", announce_maddrs),
        ("initial_peers", initial_peers),
    ):
        if isinstance(addresses, str) or not isinstance(addresses, Sequence):
            raise UserError(f"{option}={addresses}: give a list of addresses, {option}=[...]")
        for address in addresses:
            check_multiaddr(option, address, names_peer=option == "initial_peers")
    place = None if initial_peers else Place(_founded(settings), 0)
    secret = given_for(settings.swarm, secret_file, option="secret_file", initial_peers=initial_peers)
    kept = f"; {OPEN}" if secret is None else ""
    if secret is None and place is not None and not settings.swarm.open:
        secret = Secret.new()
        path = keep(secret, run_id=place.swarm_settings.run_id)
        kept = f"; other users and machines also need a copy of {path}, as secret_file"
    is_told = tuple(host_maddrs) != Listen.host_maddrs
    hosts = tuple(host_maddrs) if is_told else Listen.towards(initial_peers, announced=announce_maddrs)
    if identity_path is not None:
        check_identity("identity_path", identity_path := Path(identity_path))
    earlier = _make_way(model)
    network = Network(
        settings,
        listen=Listen(hosts, tuple(announce_maddrs), identity_path, secret),
        initial_peers=initial_peers,
        place=place,
        shared=("engine", "seed", "gossip."),  # data, model and steps are each loop's own
    )
    try:
        network.open(StateShape.of(averaged), node=machine_id())
        engine = GossipEngine(settings, network, network.identity)
        voice = Screen(settings, network.identity.peer_index)
        peer = LoopPeer(
            model, averaged, engine, network.identity, voice, saved, optimizer=optimizer, seed=settings.seed
        )
        peer.earlier, _joined[peer] = earlier, os.getpid()
    except BaseException:
        network.end()
        raise
    try:
        waits = founders > 1 and not initial_peers
        awaited = f"waits for {founders - 1} more, at most swarm.start_s={settings.swarm.start_s:g} s; "
        how = f"others join with its address as initial_peers: {' '.join(peer.multiaddrs)}{kept}"
        voice.tell(f"this is peer {peer.peer_index}; {awaited if waits else ''}{how}")
        if initial_peers:
            peer.begin_at(engine.enter(founders=founders))
        else:
            peer.begin_at(_found(engine, saved, founders=founders))
    except BaseException:
        peer.leave(agree=False)
        raise
    if optimizer is not None:
        look_for_others(peer, optimizer, voice.tell)
    return peer


def _make_way(model: nn.Module) -> WeakSet[LoopPeer]:
    """End an earlier peer that trains the same parameters: else both would add to them what their rounds bring. The
    others stay members, which is told. Returns them."""
    trained, others = _trained(model), WeakSet[LoopPeer]()
    if any(peer.has_left for peer in _joined):
        gc.collect()  # models and shared memory of earlier ones, which a steady loop may keep for long
    for peer, process in list(_joined.items()):
        is_member = process == os.getpid() and not peer.has_left
        if trained & _trained(peer.model):
            peer.leave(agree=False)
            if is_member:
                say(f"peer {peer.peer_index} of this process has left, because its model joins again")
        elif is_member:
            others.add(peer)
            say(
                f"peer {peer.peer_index} of this process is still a member, with another model; to end it, unless both "
                "are meant: for each in peer.earlier: each.leave(agree=False)"
            )
    return others


def _trained(model: nn.Module) -> set[int]:
    """Its parameters that train, each by its id."""
    return {id(parameter) for parameter in model.parameters() if parameter.requires_grad}


def _take_place(session: Session, model: nn.Module, optimizer: Optimizer | None, *, given: Sequence[str]) -> LoopPeer:
    """The place of a loop that a driver has started."""
    if given:
        raise UserError(
            f"join({given[0]}=...): this loop was started by a driver, which has a swarm for it: leave it out"
        )
    if session.peer is not None:
        raise UserError(
            "this loop has joined already: in a run of a driver there is one training, so one join, or one Trainer.fit "
            "or Trainer.train; several networks join as one, join(nn.ModuleList([first, second]))"
        )
    _check(model, optimizer, session.config)
    averaged, network, resumed = ModelState(model), session.network, session.resumed
    saved = Saved(model, optimizer) if resumed is None else Saved.of(model, optimizer, resumed)
    saved.check = check_copy  # a checkpoint for which there is no memory is left out
    network.open(StateShape.of(averaged), node=session.node)
    engine = GossipEngine(session.config, network, network.identity)
    peer = LoopPeer(
        model,
        averaged,
        engine,
        network.identity,
        Driver(session),
        saved,
        optimizer=optimizer,
        session=session,
        device=session.device,
        seed=session.config.seed,
    )
    session.peer = peer
    if (own := peer.resumed) is not None:  # it may have nothing left to do
        session.state, session.state_step = (lambda: peer.state_dict(**own)), saved.local_step
    if network.identity.place.incarnation:
        peer.begin_at(engine.join_running())
    else:
        peer.begin_at(_found(engine, saved, founders=session.founders))
    if optimizer is not None:
        look_for_others(peer, optimizer, session.say)
    return peer


def _found(engine: GossipEngine, saved: Saved, *, founders: int) -> int:
    """Begin a swarm, or begin it again where it was interrupted: then each has its own model. Returns the step."""
    if saved.own is None and engine.is_late():
        # it read its data for longer than they waited: a new model would undo some of what they have learned
        local_step = engine.join_running()
        text = f"the others have begun without it: it goes on from theirs, at local step {local_step}"
        engine.notices.append(Notice.now(text))
        return local_step
    if saved.kept is not None:
        engine.network.keep(saved.kept)
        engine.network.first_round = saved.round + 1
    engine.join(founders=founders, local_step=saved.local_step, has_taken_over=saved.own is not None)
    return saved.local_step


def _founded(config: Config) -> SwarmSettings:
    """What a swarm of loops agrees on that begins with this one."""
    return replace(SwarmSettings.of(config, run_id=f"loop-{secrets.token_hex(4)}", has_driver=False), num_peers=1)


def _own(optimizer: Any) -> Any:
    """Of accelerate's, which wraps another and has no hooks: the one whose steps they are."""
    is_wrapped = type(optimizer).__module__.startswith("accelerate.")
    return getattr(optimizer, "optimizer", optimizer) if is_wrapped else optimizer


def _check(model: nn.Module, optimizer: Optimizer | None, config: Config) -> None:
    if config.engine != "gossip" or config.gossip.average_momentum:
        key = "gossip.average_momentum" if config.engine == "gossip" else "engine=hivemind"
        raise UserError(f"{key} needs the optimizer, which a loop of your own keeps to itself: leave it out")
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is {type(model).__name__}, not a torch.nn.Module: give the model itself")
    if optimizer is not None and not isinstance(optimizer, Optimizer):
        raise UserError(f"the optimizer is {type(optimizer).__name__}, not a torch.optim.Optimizer")
    models.check(model, called="the model")
