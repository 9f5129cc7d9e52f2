"""A seeded search over simulated swarms whose peers hang in any state, die, leave, join and resume."""

import math
import random
from collections import Counter
from functools import partial

import pytest

from ray_gossip.builtin.optimizer import lr_factor
from ray_gossip.checkpoints.position import merge_positions
from ray_gossip.errors import SwarmError
from tests.unit.loop.work.simulated_sharing import World

NUM_EPOCHS, BATCH_SIZE = 4, 4
NEWS_S = 3.0  # the documented bound: what a lost peer has trained on in this time may be repeated


class Attempt:
    """One attempt of a run, from its start or from a checkpoint. Its first peer comes back from every hang."""

    def __init__(self, drawn, *, seed, num_samples, uses_loader, position):
        self.drawn = drawn
        self.uses_loader = uses_loader
        self.position = position
        network = {"loss": drawn.choice([0, 0.1]), "delay_s": drawn.choice([0, 1.5]), "lag_s": drawn.choice([0, 1])}
        self.world = world = World(drawn.randint(2, 5), num_samples, seed=seed, is_first_start=not position, **network)
        self.disturbed_at = []  # peer, time, and since when no other peer may have heard of its work
        self.saves = []  # peer, time and state
        for peer in list(world.peers):
            self.start(peer, at=drawn.uniform(0, 2))
            for _ in range(drawn.choice([0, 1, 1, 2])):
                world.at(drawn.choice([0, 1, 1, 1]) * drawn.uniform(0, 45), partial(self.disturb, peer))
        for index in range(len(world.peers), len(world.peers) + drawn.randint(0, 2)):
            world.at(drawn.uniform(0, 50), lambda index=index: self.start(world.join(index)))
        began_at = drawn.uniform(5, 40)
        for peer in world.peers:
            world.at(began_at + drawn.uniform(0, 5), partial(self.save, peer))

    def start(self, peer, at=0.0):
        world = self.world
        source = peer.make_queue(BATCH_SIZE) if self.uses_loader else peer.sampler
        if self.position and peer.member.peer_index < world.num_initial_peers:
            source.load_state_dict(self.position)
        num_samples = world.layout.num_samples
        step_s = 10 * world.num_initial_peers * BATCH_SIZE / num_samples * self.drawn.choice([1, 1, 1, 3, 10])
        if self.uses_loader:
            depth = self.drawn.choice([1, 5])
            loop = partial(peer.train_on_batches, num_samples=NUM_EPOCHS * num_samples, step_s=step_s, depth=depth)
        else:
            loop = partial(peer.train, num_epochs=NUM_EPOCHS, step_s=step_s, batch_size=BATCH_SIZE)
        world.start(lambda: (peer.sleep(0), loop()), at=at)

    def disturb(self, peer):
        kind = self.drawn.choice(
            ["hang"] if peer is self.world.peers[0] else ["hang", "hang", "stuck", "kill", "leave"]
        )
        if not peer.is_alive or peer.loop_hangs_until > self.world.now:
            return
        if kind == "leave":
            peer.should_leave = True
            return
        is_heard = any(other.answers and other.seen for other in self.world.peers if other is not peer)
        self.disturbed_at.append((peer, self.world.now, self.world.now - NEWS_S if is_heard else 0.0))
        if kind == "kill":
            peer.kill()
        else:
            seconds = math.inf if kind == "stuck" else self.drawn.uniform(5, 100)
            peer.hang(seconds, is_whole_process=self.drawn.random() < 0.5)

    def save(self, peer):
        if peer.is_alive and peer.loop_hangs_until <= self.world.now:
            state = peer.queue.state_dict() if self.uses_loader else peer.sampler.state_dict(seen=len(peer.seen))
            self.saves.append((peer, self.world.now, state))

    def samples(self, is_counted=lambda peer, at: True):
        return Counter(sample for peer in self.world.peers for at, _, sample in peer.seen if is_counted(peer, at))

    def allowed_repeats(self):
        """For each fault: what the peer had trained on just before, the batch in its hands, and its next ones."""
        total = 0
        for peer, at, unheard_since in self.disturbed_at:
            woke_at = next((when for when, _, _ in peer.seen if when > at), math.inf)
            total += BATCH_SIZE + sum(unheard_since < when <= woke_at + NEWS_S for when, _, _ in peer.seen)
            if not unheard_since:  # no peer is left to tell a joining one what the others have done
                total += sum(when <= at for other in self.world.peers if other is not peer for when, _, _ in other.seen)
        return total


@pytest.mark.thorough
@pytest.mark.parametrize("uses_loader", [True, False], ids=["loader", "sampler"])
@pytest.mark.search
def test_no_run_ends_with_work_missing_and_repeats_are_bounded(seed, uses_loader):
    drawn = random.Random(seed)
    num_samples = BATCH_SIZE * drawn.randint(30, 80)
    wanted = Counter(dict.fromkeys(range(num_samples), NUM_EPOCHS))
    in_checkpoint, position, allowed = Counter(), None, 0
    for _ in range(2):
        attempt = Attempt(drawn, seed=seed, num_samples=num_samples, uses_loader=uses_loader, position=position)
        attempt.world.run()
        assert attempt.world.peers[0].ended_at is not None
        ended_at = min(peer.ended_at for peer in attempt.world.peers if peer.ended_at is not None)
        assert not wanted - in_checkpoint - attempt.samples(lambda _, at: at <= ended_at)  # noqa: B023
        allowed += attempt.allowed_repeats()
        assert (in_checkpoint + attempt.samples() - wanted).total() <= allowed
        if not attempt.saves:
            break
        # A peer's model holds what it has trained on itself, and what any peer had trained on before the first save.
        saved_at = {peer: at for peer, at, _ in attempt.saves}
        first_at = min(saved_at.values())
        in_checkpoint += attempt.samples(lambda peer, at: at <= saved_at.get(peer, first_at))  # noqa: B023
        allowed += attempt.samples(lambda peer, at: peer not in saved_at and first_at - NEWS_S < at <= first_at).total()  # noqa: B023
        position = merge_positions([state for *_, state in attempt.saves])
        position = position if position["position"] else None


def test_peer_that_resumes_later_trains_on_its_part_of_an_epoch_in_that_epoch():
    saving = World(1, 400).peers[0].make_queue(BATCH_SIZE)
    saving.begin(1200, num_done=400)
    world = World(2, 400, is_first_start=False)

    def resume(peer):
        peer.make_queue(BATCH_SIZE).load_state_dict(saving.state_dict())
        peer.train_on_batches(num_samples=1200, step_s=0.02)

    for peer, at in zip(world.peers, [0.0, 0.8], strict=True):
        world.start(partial(resume, peer), at=at)
    world.run()
    assert world.count_seen() == world.every_sample_once(3) - world.every_sample_once(1)


@pytest.mark.thorough
def test_swarm_that_stands_still_raises_error_that_names_missing_work():
    world = World(2, 100)
    waiting, holding = world.peers
    holding.make_queue(10).begin(100)
    holding.queue.next_epoch()

    def hold_block():
        holding.sharing.keep_pieces(holding.queue.share.ledger)
        world.at(world.now + 5, hold_block)

    hold_block()
    waiting.make_queue(10)
    with pytest.raises(SwarmError, match="10 of 100 samples are not trained on"):
        waiting.train_on_batches(num_samples=100, step_s=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("num_peers", "step_s", "slowness"), [(16, 0.1, 1), pytest.param(128, 0.5, 3, marks=pytest.mark.slow)]
)
def test_warm_up_has_rate_of_one_process_at_every_step(num_peers, step_s, slowness):
    """One process has the rate of the samples that all peers have trained on. Every seventh peer may be slower."""
    world, errors = World(num_peers, 10**9), []
    num_samples = 130 * num_peers * BATCH_SIZE
    rate = partial(lr_factor, schedule="constant", local_steps=130, warmup_steps=100)

    def compare(peer):
        exact = sum(len(each.seen) for each in world.peers) / num_samples
        errors.append(rate(130 * peer.queue.share.progress) - rate(130 * exact))

    for index, peer in enumerate(world.peers):
        peer.make_queue(BATCH_SIZE)
        options = {"step_s": step_s * (slowness if index % 7 == 6 else 1), "before_step": partial(compare, peer)}
        world.start(partial(peer.train_on_batches, num_samples=num_samples, **options))
    world.run()
    print(f"the rate differs by {min(errors):.3f} to {max(errors):.3f} of its peak")
    assert len(errors) == 130 * num_peers
    assert max(map(abs, errors)) <= 0.05
