import pytest

from ray_gossip.swarm.gradients.step_state import StepState, parse_step_state
from ray_gossip.swarm.protocol.messages import to_wire

STATE = StepState(False, 0, 1, 8, b"", to_wire({"Adam.1": [{"lr": 0.1, "betas": (0.9, 0.99), "decay": 0}]}), ())


@pytest.mark.parametrize(
    "change", [{"wanted_bits": 3}, {"hyperparameters": b"\xc1"}, {"hyperparameters": to_wire([1])}]
)
def test_malformed_state_is_none(change):
    assert parse_step_state(to_wire(STATE)) == STATE
    assert parse_step_state(to_wire(STATE._replace(**change))) is None
