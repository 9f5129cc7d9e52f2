"""The training side of catching up: it gives this peer's references away, and applies what the peer has missed."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence

from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.schedule import axis_of_round
from ray_gossip.state.tensors.device import CPU
from ray_gossip.state.tensors.tensor_memory import is_finite
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.quantization import compute_reference_id
from ray_gossip.swarm.codec.reference import BasisSource, Reference
from ray_gossip.swarm.codec.round_result import MissedRound
from ray_gossip.swarm.gossip.exchange import StateExchange
from ray_gossip.swarm.joining.snapshot import SharedReference
from ray_gossip.swarm.link.commands import Commands
from ray_gossip.swarm.link.ipc import ModelRequest, StateTransfer
from ray_gossip.swarm.link.network_client import CallInterruptedError, NetworkClient
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.protocol.members import NO_VERSION, ReferenceVersion
from ray_gossip.swarm.protocol.messages import ModelOrigin
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE

_POLL_S = 0.05


class ReferenceSharing:
    """Runs in the training thread of rank 0."""

    def __init__(
        self, gossip: GossipConfig, network: NetworkClient, planner: RoundPlanner, exchange: StateExchange, pacer: Pacer
    ) -> None:
        self._gossip = gossip
        self._network = network
        self._planner = planner
        self._exchange = exchange
        self._pacer = pacer
        self._downloaded_id, self._donors = NO_REFERENCE, tuple[str, ...]()
        self._missed_axis: int | None = None  # of the latest missed mean, until `take_missed_mean`

    # ---- for other peers ------------------------------------------------------------------------------------------

    def share(self, request: ModelRequest, local_step: int, state: Tensor) -> SharedReference | None:
        """Writes a reference over the parameters of a copy of the state, if the other peer can use one."""
        planner, axis = self._planner, request.axis or 0
        if request.is_whole:
            if axis >= planner.num_axes or self._gossip.outer != "none":  # a model needs the outer step
                return None
            if not request.is_reference_in_use:
                self._renew_if_alone(axis, local_step, state)
                if self._close_reference(axis, local_step) is None:
                    return None

        if (reference := planner.complete_reference(axis)) is None:
            return None
        self._exchange.read_reference(axis, out=state)
        return ModelOrigin(reference.worth, reference.id, reference.round), reference.basis

    def write_final_reference(self, local_step: int) -> tuple[ReferenceVersion, BasisSource]:
        """Puts the reference into the place of the final mean, if all peers are one group."""
        reference = self._close_reference(0, local_step) if self._planner.num_axes == 1 else None
        if reference is None or reference.round < 0:  # no round has moved it
            return NO_VERSION, BasisSource()
        self._exchange.read_reference(0, out=self._network.memory.mean)
        return ReferenceVersion(reference.round, reference.id), reference.basis.to(CPU)

    def _close_reference(self, axis: int, local_step: int) -> Reference | None:
        """Returns the reference, unless it would be outdated beside this peer's model."""
        reference = self._planner.complete_reference(axis)
        if reference is None:
            return None
        worth = reference.worth._replace(max_lag=self._pacer.max_lag)
        return None if worth.is_outdated_by(self._pacer.lag.worth(local_step)) else reference

    def _renew_if_alone(self, axis: int, local_step: int, state: Tensor) -> None:
        """Makes the parameters the reference, if no groupmate keeps that up to date."""
        is_alone = len(self._network.view.training) <= 1 or self._planner.was_alone(axis)
        if is_alone and is_finite(state):
            reference_id = compute_reference_id(state[: self._planner.num_parameters])
            self._exchange.set_reference(
                axis, Reference(reference_id, worth=self._pacer.lag.worth(local_step)), state=state
            )

    # ---- for this peer --------------------------------------------------------------------------------------------

    def record_download(self, model: StateTransfer) -> None:
        origin = model.origin
        self._downloaded_id, self._donors = origin.reference_id, model.donors
        if origin.reference_id != NO_REFERENCE:
            basis = BasisSource.unpack(model.basis)
            reference = Reference(origin.reference_id, round=origin.round, worth=origin.worth, basis=basis)
            self._exchange.set_reference(0, reference, state=model.state)

    def catch_up_after_download(self, local_step: int) -> None:
        """Replays the answers since the model was copied, if it is a reference. The network process then follows on."""
        network, is_current = self._network, False
        if self._downloaded_id == NO_REFERENCE:
            return

        with contextlib.suppress(CallInterruptedError):  # then its first round makes the peer catch up
            network.wait(network.call(Commands.follow_download, reference_id=self._downloaded_id, donors=self._donors))
            while not is_current:
                time.sleep(_POLL_S)
                is_current = network.wait(network.call(Commands.has_caught_up))
                self.apply_missed(network.wait(network.call(Commands.take_missed_rounds, is_ready=False)))
        self.take_missed_mean(local_step, is_outdated=True)
        self._exchange.leave_device()

    def apply_missed(self, missed: Sequence[MissedRound]) -> None:
        if not missed:
            return

        self._pacer.record_missed_rounds(missed)
        self._exchange.apply_missed(missed)
        if axes := [each.axis for each in missed if each.result.outcome == "averaged"]:
            self._missed_axis = axes[-1]

    def take_missed_mean(self, local_step: int, *, is_outdated: bool) -> bool:
        """Replaces an outdated model by the latest missed mean, if there is one. Returns whether it has."""
        axis, self._missed_axis = self._missed_axis, None
        return is_outdated and axis is not None and self._take_reference(axis, local_step)

    def take_mean_of_round(self, round: int, local_step: int) -> None:
        """Replaces an outdated model by the reference that its own round has just moved."""
        self._take_reference(axis_of_round(self._gossip, round, self._planner.num_axes), local_step)

    def _take_reference(self, axis: int, local_step: int) -> bool:
        if (reference := self._planner.complete_reference(axis)) is None:
            return False
        self._exchange.take_latest_mean(axis)
        self._pacer.lag.record_taken_reference(reference.worth, local_step)
        return True
