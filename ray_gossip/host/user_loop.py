"""Runs a user's training loop under a driver: `train.loop`, or the function given to `GossipTrainer`."""

from __future__ import annotations

import inspect
import sys
import traceback
from typing import Any

from ray_gossip.config.factory import Factories, bind_loop_arguments, import_callable
from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError, UserError, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.loop.session import Session, StopRequested
from ray_gossip.state.sharded_state import is_sharded
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from ray_gossip.system.screen import failsafe_stream

INSTEAD_OF_RAY_TRAIN = (
    "in a loop that has joined, call peer.report for ray.train.report, peer.rank and peer.world_size for get_context, "
    "peer.resumed for get_checkpoint, peer.shard_of for get_dataset_shard, peer.device for get_device, "
    "peer.sampler for prepare_data_loader, and join for prepare_model"
)


class UserLoop:
    """A function that calls `join`. Creating it imports the function."""

    def __init__(self, config: Config, factories: Factories) -> None:
        self._name = config.train.loop or ""
        self._function = factories.loop or import_callable("train.loop", self._name)
        self._argument = dict(config.train.loop_args) if factories.loop_config is None else factories.loop_config

    def set_up_for_session(self, session: Session) -> None:
        self._session = session

    def run(self) -> None:
        """Calls the function, and runs the final round if the function has not.

        Raises:
            StopRequested: the driver has asked the loop to end.
            UserError: the function has not joined.
            BaseException: whatever the function raises before its final round.
        """
        session = self._session
        try:
            self._call_user_function()
        except StopRequested:
            session.report_progress()
            raise
        except BaseException as error:
            if session.peer is None or session.peer.final is None or session.ranks.rank > 0:
                session.report_progress()
                raise
            print(mask_secrets_for_printing(traceback.format_exc()), end="", file=failsafe_stream(sys.stderr))
            raised = to_masked_printable_line(f"{type(error).__name__}: {error}".rstrip(": "))
            session.notifier.say(
                "late_error", f"its training is done and its model is kept; after that its script raised {raised}"
            )
        if session.peer is None:
            raise UserError("train.loop ended without ray_gossip.join(model): nothing was averaged")
        session.peer.leave()
        session.report_progress()
        if session.peer.final is not None and session.peer.final.vanished_peers:
            session.notifier.say("final_average", session.peer.final.vanished_peers_warning)

    def model_state_dict(self) -> dict[str, Any]:
        """Returns the model's state_dict after the final round, if this peer has kept it, or else as it is now."""
        assert self._session.peer is not None
        if self._session.final_model is None and is_sharded(self._session.peer.model):
            raise SwarmError("its ranks have not gathered its sharded model, because it left without the final round")
        return self._session.final_model or copy_state_to_cpu(self._session.peer.model.state_dict())

    def snapshot(self) -> None:
        """Returns None, because only the function knows when its state is consistent."""

    def _call_user_function(self) -> None:
        try:
            self._function(
                *bind_loop_arguments("train.loop", self._name, inspect.signature(self._function), self._argument)
            )
        except SystemExit as end:  # Ray would take it for the end of the process
            if end.code not in (None, 0):
                raise UserError(f"the loop called sys.exit({end.code!r})") from end
        except Exception as error:
            if is_raised_by_ray_train(error):
                raise UserError(
                    f"{to_masked_printable_line(str(error)).partition('. ')[0]}; {INSTEAD_OF_RAY_TRAIN}"
                ) from error
            raise


def is_raised_by_ray_train(error: Exception) -> bool:
    """Returns whether a function of Ray Train has raised this error, as they do outside of Ray Train's workers."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and str(frames[-1].f_globals.get("__name__")).startswith("ray.train.")
