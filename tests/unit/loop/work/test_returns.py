"""Work returns to the queue if no model holds its training. A peer's clock here is the number of its steps."""

from functools import partial

import pytest

from ray_gossip.checkpoints.position import merge_positions
from ray_gossip.swarm.pacing.training_time import HeldTraining
from tests.unit.loop.work.simulated_sharing import World

NUM_SAMPLES, STEP_S, UNSHARED = 1200, 0.1, 10
unreliable = pytest.mark.parametrize("network", [{}, {"loss": 0.2, "delay_s": 1.0, "lag_s": 1.0}])


def start(world, *, drops=None):
    """Rounds carry all but the latest steps. `drops` maps a peer and a step to the first step that it then drops."""

    def follow_model(peer):
        step = len(peer.seen)
        dropped_from = (drops or {}).get((peer.member.peer_index, step))
        peer.sharing.follow_model(HeldTraining(step, max(0, step - UNSHARED + 1), dropped_from))

    for peer in world.peers:
        peer.make_queue(1)
        train = partial(peer.train_on_batches, num_samples=NUM_SAMPLES, step_s=STEP_S)
        world.start(partial(train, before_step=partial(follow_model, peer)))


def samples(steps):
    return {sample for _, _, sample in steps}


@unreliable
@pytest.mark.search
def test_blocks_that_two_peers_drop_at_once_are_done_again(seed, network):
    world = World(4, NUM_SAMPLES, seed=seed, **network)
    start(world, drops={(0, 100): 40, (1, 100): 70, (1, 103): 100})
    world.run()

    first, second, *others = world.peers
    kept = [first.seen[:40], first.seen[100:], second.seen[:70], second.seen[103:], *(each.seen for each in others)]
    assert set().union(*map(samples, kept)) == {*range(NUM_SAMPLES)}
    assert sum(map(len, kept)) < 1.02 * NUM_SAMPLES


@pytest.mark.parametrize("how", ["kill", "leave", "finish"])
def test_unshared_blocks_of_a_peer_that_trains_no_more_are_done_again(how):
    world = World(3, NUM_SAMPLES)
    lost, *others = world.peers
    start(world)
    if how == "kill":
        world.at(10.0, lost.kill)
    elif how == "leave":
        world.at(10.0, partial(setattr, lost, "should_leave", True))
    else:  # it waits for the final average
        lost.leave = lambda: (lost.stop(), world.change_member(lost.member._replace(is_done=True)))
        world.at(10.0, partial(setattr, lost, "should_leave", True))
    world.run()

    kept = [lost.seen[:-UNSHARED], *(each.seen for each in others)]
    assert set().union(*map(samples, kept)) == {*range(NUM_SAMPLES)}
    assert sum(map(len, kept)) < 1.02 * NUM_SAMPLES


@unreliable
def test_nothing_returns_without_a_fault(network):
    world = World(4, NUM_SAMPLES, **network)
    start(world)
    world.run()

    assert world.count_seen() == world.every_sample_once(1)


def test_saved_position_lacks_dropped_blocks_and_progress_does_not_fall():
    world = World(1, 100)
    (peer,) = world.peers
    queue = peer.make_queue(1)
    queue.begin(100)
    queue.next_epoch()
    for step in range(50):
        peer.sharing.follow_model(HeldTraining(step, step))
        queue.next_batch()
        queue.count_step()
    assert queue.share.progress == 0.5

    peer.sharing.follow_model(HeldTraining(50, 50, dropped_from_ms=20))
    assert (queue.share.counts.done, queue.share.progress) == (20, 0.5)

    resumed = World(1, 100).peers[0].make_queue(1)
    resumed.load_state_dict(queue.state_dict())
    assert resumed.share.first_open_sample == 20


def test_unshared_blocks_of_a_saved_peer_return_if_a_resumed_one_drops_its_model():
    (peer,) = World(1, 100).peers
    queue = peer.make_queue(1)
    queue.begin(100)
    queue.next_epoch()
    for step in range(50):
        peer.sharing.follow_model(HeldTraining(step, min(step, 30)))
        queue.next_batch()
        queue.count_step()

    (resumed,) = World(1, 100).peers
    resumed.sharing.follow_model(HeldTraining(0, 0))
    resumed.make_queue(1).load_state_dict(merge_positions([queue.state_dict()]))
    assert resumed.queue.share.first_open_sample == 50

    resumed.sharing.follow_model(HeldTraining(0, 0, dropped_from_ms=0))
    assert resumed.queue.share.first_open_sample == 30
