"""A peer restarts its averaging or its network process while it trains."""

import pytest

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training

pytestmark = pytest.mark.thorough


@simulated
def test_round_in_flight_does_not_change_the_weights_of_a_new_generation():
    def rewind_within_a_round(trainer):
        for _ in range(11):  # the round of step 10 is due at step 13
            trainer.step()
        trainer.weights.zero_()
        trainer.peer.start_generation(1)
        for _ in range(5):
            trainer.peer.step()
        trainer.rewound = trainer.weights.clone()

    training = Training([0.1, 0.1], script=rewind_within_a_round, steps=10, delay=3, compression="none")
    training.wait_until_all_end(within_s=60)
    assert not any(each.rewound.any() for each in training.trainers)


@simulated
def test_peer_shares_its_model_after_its_network_process_was_restarted():
    training = Training([0.1])
    training.run(5)
    training.trainers[0].machine.kill_network_process()
    training.run(20)

    joiner = training.add(0.1)
    training.run(10)
    assert float(joiner.weights.mean()) > 250
