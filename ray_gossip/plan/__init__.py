"""`ray-gossip plan`: predicts the effect of the gossip settings without starting anything.

expected.py     the prediction for one group size
measured.py     the same quantities, measured in a run
report.py       the table, the advice and the plot
"""

from ray_gossip.plan.expected import Conditions, Expected, expected, state_bytes
from ray_gossip.plan.report import check, compare, plan

__all__ = ["Conditions", "Expected", "check", "compare", "expected", "plan", "state_bytes"]
