"""Detects problems of the model with which a run ends."""

from __future__ import annotations

import math

from ray_gossip.events.causes import (
    CHECK_NETWORK,
    Code,
    cause_codes,
)
from ray_gossip.events.records import (
    PeerFinished,
)
from ray_gossip.telemetry.state.swarm_state import PeerState
from ray_gossip.telemetry.state.symptom_tally import format_peers
from ray_gossip.telemetry.warnings.advice import (
    advice_for_final_round,
    can_shorten_interval,
    interval_config_key,
)
from ray_gossip.telemetry.warnings.detector import Detector


class FinalDisagreementDetector(Detector):
    """The peers end with different models."""

    kind = "agreement"

    def check_run_end(self) -> None:
        finished = self.state.finished_initial_peers()
        models = [group for group in self.state.final_models() if group[0].sketch]
        if failed := [end for peer, end in finished if not self._has_completed_final_averaging(peer, end)]:
            first = failed[0]
            peers = format_peers(end.peer_index for end in failed)
            cause = f" ({first.final_cause})" if first.final_cause else ""
            what = f"the final round was {first.final_outcome} for {peers}{cause}"
            fix = advice_for_final_round([end.final_causes for end in failed])
        elif len(models) > 1:
            what = "the swarm split into parts that averaged separately"
            fix = CHECK_NETWORK
        else:
            return
        saved = "the saved model may be that of a single peer"
        if len(models) > 1:
            holders = format_peers(end.peer_index for end in models[0])
            saved = (
                f"the {len(finished)} peers hold {len(models)} different models, and the run saves that of {holders}"
            )
        self.warn(f"no agreement in the end: {what}; {saved}; {fix}", count=len(failed) or 1)

    def _has_completed_final_averaging(self, peer: PeerState, end: PeerFinished) -> bool:
        """A peer that ends alone has agreed with nobody, unless it was the only one."""
        state = self.state
        is_only_one = sum(each.peer_index in state.initial_peers for each in state.live_peers()) <= 1
        is_lone_loop = state.is_user_loop and Code.NO_OTHERS in cause_codes(end.final_causes)
        is_measured = peer.merged_evaluation is not None or is_lone_loop
        return end.final_outcome == "averaged" or (end.final_outcome == "alone" and is_only_one and is_measured)


class WorseAveragedModelDetector(Detector):
    """The averaged model is less accurate than the peers' own."""

    kind = "merged"
    MAX_DROP = 0.03  # of accuracy; healthy short runs dropped by up to 0.021 (ResNet-20 on the digits, 60 steps)

    def check_run_end(self) -> None:
        peers = [peer for peer, _ in self.state.finished_initial_peers()]
        merged = self.state.saved_model_evaluation()
        accuracies = [peer.accuracy for peer in peers if peer.accuracy is not None]
        if merged is None or merged.accuracy is None or len(accuracies) < 2:
            return
        mean = math.fsum(accuracies) / len(accuracies)
        num_samples = min(peer.evaluation.num_samples or math.inf for peer in peers if peer.evaluation)
        sampling_error = math.sqrt(mean * (1 - mean) / num_samples)  # the peers may see only a part of the test split
        if merged.accuracy < mean - self.MAX_DROP - 2 * sampling_error:
            key = interval_config_key(self.gossip) if can_shorten_interval(self.gossip) else "optimizer.lr"
            also = ", or raise train.recalibrate_samples" if merged.batch_norm != "none" else ""
            self.warn(
                f"the averaged model is worse than the peers: accuracy {merged.accuracy:.3f}, their mean {mean:.3f}; "
                f"they are too far apart: lower {key}{also}"
            )
