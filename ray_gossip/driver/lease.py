"""The lease of a run whose peers outlive their driver. It decides who drives them, and ends them if nobody does.

A small detached actor keeps the lease, and the driver renews it every second. Another driver gets it when the holder's
process has ended, or after `_EXPIRY_S` without a renewal. The holder relies on a renewal for only half of that time,
and asks again before it changes anything later. So a driver that was suspended and replaced does no harm.

The actor also keeps what must outlive the first driver: the user's pickled functions, and copies of their Ray objects.

The names of a run's actors and placement groups begin with its run id, which is how all of them are found.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import ray
from ray import cloudpickle
from ray.util.placement_group import PlacementGroup, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.schema import Config
from ray_gossip.driver.checkpoint_relay import relay_name
from ray_gossip.driver.cluster import DETACHED
from ray_gossip.driver.last_checkpoint import last_checkpoint_s, save_last_checkpoint
from ray_gossip.driver.ray_objects import check_node_can_hold_copies, count_object_bytes, pickle_with_objects
from ray_gossip.errors import ConfigError, ResourceError, SwarmError, last_traceback_line
from ray_gossip.events.records import Notice
from ray_gossip.system import storage
from ray_gossip.system.linux import machine_id, pid_namespace
from ray_gossip.system.screen import failsafe_stream
from ray_gossip.system.waiting import SLOW_BYTES_PER_S, wait_while_awake
from ray_gossip.telemetry.lease_file import lease_name

_RENEW_S = 1.0
_EXPIRY_S = 10.0

_Driver = tuple[str, int, int, str]  # its machine's id, pid namespace, pid and host name


# Ray ignores the preferred node of an actor without resources. The driver would then stall when a worker node dies.
@ray.remote(num_cpus=0, memory=2**20, max_restarts=-1, max_task_retries=-1)
class LeaseActor:
    """Keeps a lease. If Ray restarts it, the next renewal tells it the holder again."""

    def __init__(self, handover: dict[str, Any], config: Config) -> None:
        self._handover = handover
        self._config = config
        self._grace_s = config.swarm.driver_grace_s
        self._pickled_factories: bytes | None = None
        self._objects: list[Any] = []
        self._number = 0  # of the holder; a later driver has a higher one
        self._holder: _Driver | None = None
        self._renewed_at = time.monotonic()
        self._lock = threading.Lock()
        threading.Thread(target=self._end_run_when_abandoned, daemon=True).start()

    def renew(self, number: int, driver: _Driver, *, is_stopping: bool = False) -> bool:
        """Returns False if a later driver has the lease. After `is_stopping`, there is no grace period."""
        with self._lock:
            if number >= self._number:
                self._number = number
                self._holder = driver
                self._renewed_at = time.monotonic()
                self._grace_s = 0.0 if is_stopping else self._grace_s
            return number == self._number

    def acquire(self, driver: _Driver) -> tuple[int, dict[str, Any]] | None:
        """Returns the new holder's number and the handover, or None if the lease has not expired."""
        if not self._has_expired():
            return None
        self.renew(max(self._number + 1, time.time_ns()), driver)  # the clock also outlasts a restart of this actor
        return self._number, self._handover

    def last_renewal(self) -> tuple[float, _Driver | None]:
        return self._renewed_at, self._holder

    def copy_object(self, value: Any) -> Any:
        """Returns a reference to a copy that lives as long as the run."""
        self._objects.append(ray.put(value))
        return self._objects[-1]

    def keep_factories(self, pickled: bytes) -> None:
        self._pickled_factories = pickled

    def kept_factories(self) -> bytes | None:
        return self._pickled_factories

    def _has_holder_ended(self) -> bool:
        """Returns False if that is not known, because the holder is on another machine."""
        holder = self._holder
        return holder is not None and holder[:2] == _this_process()[:2] and not psutil.pid_exists(holder[2])

    def _has_expired(self) -> bool:
        return self._has_holder_ended() or time.monotonic() - self._renewed_at > _EXPIRY_S

    def _end_run_when_abandoned(self) -> None:
        run_id = self._handover["run_id"]
        while True:
            time.sleep(_RENEW_S)
            with self._lock, contextlib.suppress(ray.exceptions.RayError):  # a busy GCS is asked again
                is_grace_over = self._has_expired() and time.monotonic() - self._renewed_at > self._grace_s
                if is_grace_over and self._grace_s:  # a new driver waits for the lock, and then resumes
                    self._save_last_checkpoint()
                if is_grace_over or (self._has_holder_ended() and not find_actors(f"{run_id}/peer-")):
                    _remove_run(run_id)

    def _save_last_checkpoint(self) -> None:
        run_id, place, step = (self._handover[name] for name in ("run_id", "checkpoints", "resumed_step"))
        if place is None:
            return
        log = logging.getLogger(__name__)
        actors = [*find_actors(f"{run_id}/peer-").values()]
        try:
            for notice in save_last_checkpoint(self._config, actors, place=place, run_id=run_id, resumed_step=step):
                log.warning(notice.text)
        except Exception as error:  # the GPUs must be freed in any case
            log.warning("the peers end without a last checkpoint: %s", last_traceback_line(error))


class Lease:
    """A driver's side of the lease. Use it as a context manager: leaving it removes the run from the cluster.

    Attributes:
        handover: what the first driver has left for later ones. It has only built-in types, so that another version
            can read it.
        notices: what will not outlive this driver.
    """

    def __init__(self, actor: Any, number: int, handover: dict[str, Any], *, answer_s: float) -> None:
        self.handover = handover
        self.notices: list[Notice] = []
        self._actor = actor
        self._answer_s = answer_s
        self._number = number
        self._renewed_at = time.monotonic()
        self._is_stopping = False
        self._released = threading.Event()
        self._thread = threading.Thread(target=self._renew_regularly, name="lease", daemon=True)

    @classmethod
    def create(cls, run_dir: Path, config: Config, **handover: Any) -> Lease:
        handover["source_digest"] = source_digest()
        handover["script_digest"] = _script_digest()
        near_driver = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
        name = f"{handover['run_id']}/{lease_name(run_dir)}"
        actor_class = LeaseActor.options(name=name, scheduling_strategy=near_driver, **DETACHED)  # type: ignore[attr-defined]
        return cls(actor_class.remote(handover, config), 0, handover, answer_s=_answer_s(config))

    @classmethod
    def acquire(cls, run_dir: Path, config: Config) -> Lease | None:
        """Returns the lease of the run in this folder, or None if the cluster has none.

        Raises:
            ConfigError: the run's driver is alive.
            SwarmError: the lease's actor does not answer.
        """
        answer_s = _answer_s(config)
        for actor in find_actors(f"/{lease_name(run_dir)}").values():
            with contextlib.suppress(ray.exceptions.RayActorError):  # its grace period has just ended
                first_seen_at, _ = _get_answer(actor.last_renewal.remote(), within_s=answer_s)
                while (granted := _get_answer(actor.acquire.remote(_this_process()), within_s=answer_s)) is None:
                    renewed_at, holder = _get_answer(actor.last_renewal.remote(), within_s=answer_s)
                    if holder is not None and renewed_at > first_seen_at + _RENEW_S:
                        raise ConfigError(
                            f"{run_dir} is in use by process {holder[2]} on {holder[3]}; wait until that run ends, or "
                            "stop it with Ctrl-C, kill or ray job stop"
                        )
                    time.sleep(_RENEW_S / 4)
                return cls(actor, *granted, answer_s=answer_s)
        return None

    def __enter__(self) -> Lease:
        storage.write_guards.append(self._renew_if_overdue)
        self._thread.start()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        storage.write_guards.remove(self._renew_if_overdue)
        self._renew_if_overdue()
        self._released.set()
        has_takeover_failed = self._number > 0 and error_type is not None and not self._is_stopping
        if not has_takeover_failed:  # otherwise the peers have saved nothing, so they wait for another attempt
            _remove_run(self.handover["run_id"])
        self._thread.join()

    def pickle_factories(self, factories: Factories) -> bytes:
        """Returns the functions of the run's first driver, so that all peers run one version of them."""
        is_other_version = self._number > 0 and self.handover["source_digest"] != source_digest()
        if factories is NAMED or is_other_version:  # whose peers are only stopped
            return cloudpickle.dumps(factories)
        kept: bytes | None = _get_answer(self._actor.kept_factories.remote(), within_s=self._answer_s)
        if kept is not None:
            return kept

        pickled, references = pickle_with_objects(factories, copies={})
        if references:
            try:
                check_node_can_hold_copies(references)
                # One at a time, so that renewals get through.
                with self._allowing_transfer(count_object_bytes(references)):
                    copies = {
                        each: _get_answer(self._actor.copy_object.remote(each), within_s=self._answer_s)
                        for each in references
                    }
            except (ResourceError, ray.exceptions.RayError) as error:
                why = last_traceback_line(error)
                text = f"the Ray objects in train_loop_config are lost if this driver is killed: {why}"
                self.notices.append(Notice.create(text, code="driver_objects"))
                return pickled
            pickled, _ = pickle_with_objects(factories, copies=copies)
        with self._allowing_transfer(len(pickled)):
            _get_answer(self._actor.keep_factories.remote(pickled), within_s=self._answer_s)
        return pickled

    def may_script_differ(self) -> bool:
        """Returns whether this driver's script may differ from the first driver's. That of a notebook is unknown."""
        digest = _script_digest()
        return digest is None or digest != self.handover.get("script_digest", digest)

    def cancel_grace_period(self) -> None:
        """Makes the peers end with this driver from now on."""
        self._is_stopping = True
        self._renew()

    @contextlib.contextmanager
    def _allowing_transfer(self, num_bytes: int) -> Iterator[None]:
        """Extends the deadline of all calls, because renewals queue behind the one that moves these bytes."""
        usual_s = self._answer_s
        self._answer_s += num_bytes / SLOW_BYTES_PER_S
        try:
            yield
        finally:
            self._answer_s = usual_s

    def _renew_regularly(self) -> None:
        while not self._released.wait(_RENEW_S):
            self._renew()

    def _renew_if_overdue(self) -> None:
        while time.monotonic() - self._renewed_at > _EXPIRY_S / 2 and not self._released.is_set():
            self._renew()

    def _renew(self) -> None:
        """Ends this process if the lease is lost. An exception would run cleanups that damage the next driver's run."""
        asked_at = time.monotonic()
        try:
            renewal = self._actor.renew.remote(self._number, _this_process(), is_stopping=self._is_stopping)
            if _get_answer(renewal, within_s=self._answer_s):
                self._renewed_at = asked_at
                return
            why = "it was silent for too long, and another one has taken over"
        except SwarmError as error:  # another driver may have the lease by now, so the peers must stay
            if self._released.is_set():
                return
            why = str(error)
        except ray.exceptions.RayError as error:
            if self._released.is_set():
                return
            _remove_run(self.handover["run_id"])
            why = f"it was silent until its peers had ended, or Ray has lost its lease: {last_traceback_line(error)}"
        print(f"ray-gossip: this driver exits, because {why}", file=failsafe_stream(sys.stderr), flush=True)
        os._exit(1)


def _answer_s(config: Config) -> float:
    """Returns the deadline of a call. Ray may have to start the actor, or the actor may be saving a last checkpoint."""
    return config.swarm.start_s + last_checkpoint_s(config)


def _get_answer(call: Any, *, within_s: float) -> Any:
    """Returns the result of a call of the lease's actor. Raises SwarmError if it is late, or Ray's error."""
    if not wait_while_awake(lambda slice_s: ray.wait([call], timeout=slice_s, fetch_local=False)[0], within_s=within_s):
        raise SwarmError(
            f"the run's lease has not answered for {within_s:.0f} s: kill its process, ray::LeaseActor, which Ray then "
            "restarts, and resume the run; on a slow cluster, raise swarm.start_s"
        )
    return ray.get(call)


def source_digest() -> str:
    """Returns a digest of this package's code. The version number stays the same between two releases."""
    package = Path(__file__).parents[1]
    digest = hashlib.sha256()
    templates = package / "cli" / "templates"  # in a clone they have links, which rglob does not follow
    for path in sorted(each for each in package.rglob("*.py") if templates not in each.parents):
        digest.update(f"{path.relative_to(package)}".encode() + path.read_bytes())
    return digest.hexdigest()


def _script_digest() -> str | None:
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    return hashlib.sha256(script.read_bytes()).hexdigest() if script.is_file() else None


def find_actors(part: str) -> dict[str, Any]:
    """Returns the detached actors whose names contain this text, by name."""
    actors = {}
    listed: list[Any] = ray.util.list_named_actors(all_namespaces=True)
    for each in listed:
        if part in each["name"] and each["namespace"] == DETACHED["namespace"]:
            with contextlib.suppress(ValueError):  # it has just died
                actors[each["name"]] = ray.get_actor(**each)
    return actors


def find_placement_groups(run_id: str) -> dict[str, PlacementGroup]:
    """Returns the placement groups of a run, by name. Ray's own lookup sees only those of this job's namespace."""
    return {
        table["name"]: PlacementGroup(ray.PlacementGroupID(bytes.fromhex(group_id)))
        for group_id, table in placement_group_table().items()
        if table["name"].startswith(f"{run_id}/") and table["state"] != "REMOVED"
    }


def _remove_run(run_id: str) -> None:
    for actor in (find_actors(f"{run_id}/peer-") | find_actors(relay_name(run_id))).values():
        ray.kill(actor)
    for group in find_placement_groups(run_id).values():
        remove_placement_group(group)
    for actor in find_actors(f"{run_id}/").values():  # the lease is last, because it repeats an interrupted removal
        ray.kill(actor)


def _this_process() -> _Driver:
    return machine_id(), pid_namespace(), os.getpid(), socket.gethostname()
