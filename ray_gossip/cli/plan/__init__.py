"""`ray-gossip plan`: predicts the effect of the gossip settings without starting anything.

costs.py         what a round costs on this machine
prediction.py    the prediction for one group size
measurement.py   the same quantities, measured in a run
report.py        the table, the advice and the plot
"""

from ray_gossip.cli.plan.prediction import Conditions, Prediction, build_averaged_state, describe_peer, predict
from ray_gossip.cli.plan.report import check_can_predict, compare_run_with_plan, print_plan

__all__ = [
    "Conditions",
    "Prediction",
    "build_averaged_state",
    "check_can_predict",
    "compare_run_with_plan",
    "describe_peer",
    "predict",
    "print_plan",
]
