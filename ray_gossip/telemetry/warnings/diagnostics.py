"""Warnings about a run. Each is one line that names the problem, its likely cause and the fix.

One `Detector` finds one problem. To add a warning, write a detector and list it in `DETECTORS`: the terminal,
`events.jsonl`, `summary.json`, TensorBoard and `ray-gossip status` then show it.
"""

from __future__ import annotations

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.records import (
    Notice,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Record,
    RoundReport,
    RunResumed,
)
from ray_gossip.telemetry.state.swarm_state import SwarmState, without_sketches
from ray_gossip.telemetry.warnings.detector import Detector
from ray_gossip.telemetry.warnings.final_model import (
    FinalDisagreementDetector,
    WorseAveragedModelDetector,
)
from ray_gossip.telemetry.warnings.machines import (
    DataWaitDetector,
    LowDiskDetector,
    LowMemoryDetector,
    LowSharedMemoryDetector,
    OpenFileLimitDetector,
)
from ray_gossip.telemetry.warnings.rounds import (
    DriftDetector,
    FailedRoundsDetector,
    IsolatedPeerDetector,
    LateRoundsDetector,
    OutlierDetector,
    StalledStepsDetector,
)
from ray_gossip.telemetry.warnings.training import (
    DifferentInitialModelDetector,
    DivergedPeerDetector,
    HungTrainingDetector,
    SlowestPeerDetector,
)


class Diagnostics:
    """Runs all detectors, and keeps their warnings in `state.warnings`."""

    def __init__(self, state: SwarmState, gossip: GossipConfig) -> None:
        self._notices: list[Notice] = []
        self._detectors = [detector(state, gossip, self._notices) for detector in DETECTORS]

    def observe(self, record: Record) -> list[Notice]:
        """Returns the new warnings that a record leads to. The state must have folded the record before."""
        record = without_sketches(record) if isinstance(record, RoundReport) else record
        for detector in self._detectors:
            if isinstance(record, (PeerStarted, PeerLost, PeerLeft)):
                detector.forget_peer(record.peer_index)
            elif isinstance(record, RunResumed):
                detector.forget_all_peers()
            detector.observe(record)
        return self._pop_pending_notices()

    def check_run_end(self) -> list[Notice]:
        """Returns the new warnings about the end of the run."""
        for detector in self._detectors:
            detector.check_run_end()
        return self._pop_pending_notices()

    def _pop_pending_notices(self) -> list[Notice]:
        notices, self._notices[:] = [*self._notices], []
        return notices


DETECTORS: tuple[type[Detector], ...] = (
    HungTrainingDetector,
    SlowestPeerDetector,
    IsolatedPeerDetector,
    OutlierDetector,
    FailedRoundsDetector,
    LateRoundsDetector,
    StalledStepsDetector,
    DriftDetector,
    DifferentInitialModelDetector,
    DivergedPeerDetector,
    DataWaitDetector,
    LowMemoryDetector,
    LowDiskDetector,
    LowSharedMemoryDetector,
    OpenFileLimitDetector,
    FinalDisagreementDetector,
    WorseAveragedModelDetector,
)
