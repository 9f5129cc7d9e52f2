"""Runs the real batch queues, samplers and `WorkSharing` of many peers on a simulated clock and network."""

import heapq
import math
import random
import threading
from collections import Counter
from functools import partial
from itertools import count, islice

from ray_gossip.events.notifier import Notifier
from ray_gossip.loop.work.batch_queue import BatchQueue, batch_layout
from ray_gossip.loop.work.notes import TICK_S
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.sampler import PeerSampler, sampler_layout
from ray_gossip.loop.work.share import Share
from ray_gossip.loop.work.work_sharing import WorkSharing
from ray_gossip.swarm.protocol.members import Member, MembershipView

DETECTED_S = 12.0  # a dead peer stays in the member list for this long
LONGEST_RUN_S = 3600.0


class Peer:
    def __init__(self, world, member, *, is_first_start):
        self.world = world
        self.member = member
        self.view = world.view
        self.view_number = world.view_number
        self.seen = []  # time, epoch and sample
        self.is_alive = True
        self.should_leave = False
        self.loop_hangs_until = self.process_hangs_until = 0.0
        self.ended_at = None
        self.sharing = WorkSharing(
            member,
            num_initial_peers=world.num_initial_peers if world.owns_equally else 1,
            is_first_start=is_first_start,
            view=lambda: self.view,
            send=partial(world.send, self),
            wait=self.sleep,
            clock=lambda: world.now,
        )
        self.sampler = PeerSampler(Share(world.layout, self.sharing), num_peers=world.num_initial_peers)
        self.queue = None
        self.notices = []
        self.notifier = Notifier(lambda notice: self.notices.append(notice.text))
        self.work = PeerWork(self.sharing, notifier=self.notifier)
        world.at(world.now + world.random.uniform(0, TICK_S), self._tick)

    def train(self, *, num_epochs, step_s, batch_size=1):
        """Trains as a loop does, and then stays a member, as a peer does that waits for the final round."""
        for epoch in self.sampler.epochs(num_epochs):
            samples = iter(self.sampler)
            while batch := list(islice(samples, batch_size)):
                self.sleep(step_s * self.world.random.uniform(0.8, 1.2))
                self.seen += [(self.world.now, epoch, sample) for sample in batch]
                self.sampler.count_step()
                if self.should_leave:
                    return self.leave()
        self.ended_at = self.world.now
        return self.stop()

    def make_queue(self, batch_size):
        layout = self.world.layout
        options = {"step_size": batch_size, "num_peers": self.world.num_initial_peers}
        layout = batch_layout(layout.num_samples, seed=layout.seed, shuffle=True, **options)
        self.queue = BatchQueue(Share(layout, self.sharing), batch_size=batch_size)
        return self.queue

    def train_on_batches(self, *, num_samples, step_s, depth=1, before_step=lambda: None):
        """Does the same as a loop over a loader, which loads `depth` batches ahead."""
        self.queue.begin(num_samples)
        while (epoch := self.queue.next_epoch()) is not None:
            loaded = []
            while (delivery := self.queue.next_batch(depth)) is not None:
                batch, *loaded = (loaded + delivery.upcoming)[delivery.num_lost :]
                self.sleep(step_s * self.world.random.uniform(0.8, 1.2))
                before_step()
                self.seen += [(self.world.now, epoch, sample) for sample in batch]
                self.queue.count_step()
                if self.should_leave:
                    return self.leave()
        self.ended_at = self.world.now
        return self.stop()

    def stop(self):
        self.sharing.stop()

    def hang(self, seconds, *, is_whole_process):
        """Stops the loop wherever it is, and perhaps the thread that answers notes. The peer stays a member."""
        self.loop_hangs_until = self.world.now + seconds
        self.process_hangs_until = self.loop_hangs_until if is_whole_process else 0.0

    @property
    def answers(self):
        return self.is_alive and self.world.now >= self.process_hangs_until

    def leave(self):
        self.stop()
        self.is_alive = False
        self.world.change_member(self.member._replace(status="left"))

    def kill(self):
        self.is_alive = False
        self.world.at(self.world.now + DETECTED_S, partial(self.world.remove_member, self.member))

    def sleep(self, seconds):
        self.world.sleep(seconds)
        while self.is_alive and self.world.now < self.loop_hangs_until < math.inf:
            self.world.sleep(self.loop_hangs_until - self.world.now)
        if not self.is_alive or self.loop_hangs_until == math.inf:
            raise SystemExit

    def _tick(self):
        if self.answers:
            self.sharing.tick()
        if self.is_alive:
            self.world.at(self.world.now + TICK_S, self._tick)


def _make_signal():
    """Returns a lock for which one thread waits until another releases it. Unlike a semaphore, it runs in C."""
    lock = threading.Lock()
    lock.acquire()
    return lock


class World:
    """A discrete-event simulation. Each loop is a thread, and only one runs at a time, until it sleeps.

    Args:
        loss: the share of the notes that are lost.
        delay_s: a tenth of the notes take up to this long, so that others overtake them.
        lag_s: a peer sees a change of the members up to this much later.
        owns_equally: False gives the blocks random owners, as for peers that join by address.
    """

    def __init__(
        self,
        num_peers,
        num_samples,
        *,
        seed=0,
        loss=0.0,
        delay_s=0.0,
        lag_s=0.0,
        is_first_start=True,
        owns_equally=True,
    ):
        self.random = random.Random(seed)
        self.layout = sampler_layout(num_samples, seed=seed, shuffle=True)
        self.num_initial_peers = num_peers
        self.owns_equally = owns_equally
        self.loss = loss
        self.delay_s = delay_s
        self.lag_s = lag_s
        self.now = 0.0
        self.num_notes = Counter()  # sent and received, by peer id
        self.num_bytes = Counter()
        self.view = MembershipView(tuple(Member(peer_id=f"{index}.0", peer_index=index) for index in range(num_peers)))
        self.view_number = 0
        self._events = []
        self._numbers = count()
        self._has_slept = _make_signal()
        self._num_loops = 0
        self._errors = []
        self.peers = [Peer(self, member, is_first_start=is_first_start) for member in self.view.members]
        self._peers_by_id = {peer.member.peer_id: peer for peer in self.peers}

    def at(self, when, action):
        heapq.heappush(self._events, (when, next(self._numbers), action))

    def start(self, loop, *, at=0.0):
        self._num_loops += 1
        thread = threading.Thread(target=self._run_loop, args=[loop], daemon=True)
        self.at(max(at, self.now), partial(self._switch_to, thread.start))

    def run(self):
        """Runs until all loops have ended."""
        while self._num_loops and not self._errors:
            self._run_next_event()
        if self._errors:
            raise self._errors[0]

    def sleep(self, seconds):
        """Lets the others run. The test's own thread may call a sampler too."""
        if threading.current_thread() is threading.main_thread():
            until = self.now + seconds
            while self._events and self._events[0][0] <= until:
                self._run_next_event()
            self.now = until
            return
        turn = _make_signal()
        self.at(self.now + seconds, partial(self._switch_to, turn.release))
        self._has_slept.release()
        turn.acquire()

    def join(self, index, *, incarnation=0):
        member = Member(peer_id=f"{index}.{incarnation}", peer_index=index, incarnation=incarnation)
        self.change_member(member)
        peer = self._peers_by_id[member.peer_id] = Peer(self, member, is_first_start=False)
        self.peers.append(peer)
        return peer

    def change_member(self, member):
        self._set_members([*(each for each in self.view.members if each.peer_index != member.peer_index), member])

    def remove_member(self, member):
        self._set_members([each for each in self.view.members if each != member])

    def send(self, sender, peer_id, payload):
        for each in (sender.member.peer_id, peer_id):
            self.num_notes[each] += 1
            self.num_bytes[each] += len(payload)
        if self.random.random() >= self.loss:
            delay_s = self.random.uniform(0, self.delay_s) if self.random.random() < 0.1 else 0.002
            self.at(self.now + delay_s, partial(self._deliver, sender.member.peer_id, peer_id, payload))

    def count_seen(self):
        return Counter((epoch, sample) for peer in self.peers for _, epoch, sample in peer.seen)

    def every_sample_once(self, num_epochs):
        return Counter((epoch, sample) for epoch in range(num_epochs) for sample in range(self.layout.num_samples))

    def _deliver(self, sender_id, peer_id, payload):
        if (peer := self._peers_by_id[peer_id]).answers:
            peer.sharing.receive(sender_id, payload)

    def _set_members(self, members):
        self.view = MembershipView(tuple(members))
        self.view_number += 1
        for peer in self.peers:
            show = partial(self._show_view, peer, self.view, self.view_number)
            self.at(self.now + self.random.uniform(0, self.lag_s), show)

    def _show_view(self, peer, view, number):
        if number > peer.view_number:
            peer.view = view
            peer.view_number = number

    def _run_next_event(self):
        self.now, _, action = heapq.heappop(self._events)
        assert self.now < LONGEST_RUN_S
        action()

    def _switch_to(self, resume):
        resume()
        self._has_slept.acquire()

    def _run_loop(self, loop):
        try:
            loop()
        except SystemExit:  # it was killed, or hangs for ever
            pass
        except BaseException as error:
            self._errors.append(error)
        self._num_loops -= 1
        self._has_slept.release()
