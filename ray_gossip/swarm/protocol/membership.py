"""Tracks the members of a swarm at a constant cost for each peer.

Every peer keeps the record of every member, and three mechanisms keep these tables equal:

- **News.** A peer passes each record that is new to it to its neighbours in a tree, so each peer receives it once.
- **Repair.** Each message carries a digest of the sender's table. A peer whose table differs while no news is on its
  way asks for the part that differs.
- **Failure detection.** A member that owes an answer is pinged, directly and through others, and then declared dead. It
  refutes that with a higher version of its record. Rounds ask groupmates; without them, a peer pings its successor.
  If a groupmate keeps answering only through others, the peer reports a *broken link* in its own record.

    alive ──silent for DEAD_S──► dead ──refutes──► alive ──leaves──► left

References:
    Das, Gupta and Motivala, SWIM: Scalable weakly-consistent infection-style process group membership protocol, 2002.
    Dadgar, Phillips and Currey, Lifeguard: Local health awareness for more accurate failure detection, 2018.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
import math
import random
import struct
import threading
import zlib
from collections.abc import Callable, Iterable
from typing import Any

from ray_gossip.swarm.protocol.members import (
    MAX_BROKEN_LINKS,
    Member,
    MembershipView,
    PartialMean,
    SwarmProgress,
    member_order,
    split_by_links,
)
from ray_gossip.swarm.protocol.messages import (
    MAX_RECORDS,
    NUM_BUCKETS,
    Message,
    Packet,
    Ping,
    Records,
    SyncRequest,
)
from ray_gossip.swarm.protocol.tree import tree_neighbours

DEAD_S = 10.0  # of silence; a network process restarts in less
PING_S = 2.0  # a peer pings its successor if it has not heard from it for this long
_SILENT_S = 2.0  # counted in ticks, so at least a second. Groups then meet without that member until it is heard from
_WATCHED_S = 5.0  # for this long after a round began, a peer needs no pings: the round would notice a death
_MAX_SUCCESSORS = 16
_MAX_PINGS = 4  # of suspects in one tick, or an overloaded machine would drown in them
_LATENCY_HALF_LIFE_S = 10.0
_TICK_S = 1.0
_NUM_SEEDS = 3
_INDIRECT_PINGS = 3  # members that ping a silent one for this peer, in case only the link between the two is broken
_INDIRECT_AT_S = (4.0, 7.0)  # of silence
_BROKEN_LINK_S = 3.0  # in which a member has answered only through others; that is about 8 s after the link broke
_PING_DEAD_S = 5.0  # how often a peer may ping one dead member, which may be beyond a partition
_PINGS_PER_DEAD = 4  # in that time, by the whole swarm
_MAX_PARTITION_S = 24 * 3600.0
_NEWS_ARITY = 4
_NEWS_S = 0.1  # between two batches of news
_QUIET_S = 0.3  # after this time without news, differing digests mean that a record was lost
MAX_NEWS_DELAY_S = 3.0  # news takes no longer than this to reach everybody
_REPAIR_S = 1.0  # between two repairs
_MAX_CHECKED_DEATHS = 8  # in one repair; after a partition, the other side holds all of this one dead
_MAX_RECORDS_KEPT = 20_000
_MAX_VISITORS = 16
_MAX_GONE = 1000  # records of members that are dead or have left
_RECENT_S = 120.0  # for this long, a dead member counts as vanished
_MIN_VANISHED = 2  # a peer that has lost all others, and at least this many, is probably the one that is cut off

_BUCKETS = struct.Struct(f"!{NUM_BUCKETS}I")


class Membership:
    """One peer's table of members. It also addresses all messages of that peer, since each carries the digest.

    Args:
        own: this peer's record. The others learn of it through `join`.
        clock: returns seconds.
    """

    def __init__(self, own: Member, *, clock: Callable[[], float], rng: random.Random) -> None:
        self.own = own
        self.clock = clock
        self._rng = rng
        self.lock = threading.RLock()  # `view` and changes of this peer's record take it themselves
        self.has_joined = False
        self.num_syncs = 0  # answers to `sync_with`
        self.is_replaced = False  # the swarm considered this peer dead, and another one has its index
        self.progress = SwarmProgress()
        self.local_step = 0  # at which this peer began its latest round
        self.local_steps: dict[str, int] = {}  # the same for other peers, as of their latest message
        self.announces_rounds = True  # unnecessary while all members are groupmates
        self.is_left_out = False  # its latest round has found no group
        self.groupmates = set[str]()  # of any round so far. A broken link to another member does no harm until the end

        # What the host must do.
        self.outbox: list[tuple[str, Packet]] = []
        self.disconnects: list[str] = []  # peers whose connection is to be closed

        self._records: dict[str, Member] = {}
        self._sorted: list[Member] = []  # without the dead
        self._by_peer_index: dict[int, Member] = {}  # the highest incarnation of each index
        self._buckets = [0] * NUM_BUCKETS  # a digest of the living members in each bucket
        self._ids_by_bucket: list[dict[str, None]] = [{} for _ in range(NUM_BUCKETS)]
        self._digest = 0
        self._view: MembershipView | None = None
        self._neighbours: list[Member] | None = None
        self._gone_at: dict[str, float] = {}  # members that are dead or have left, oldest first

        self._visitors: dict[str, None] = {}  # peers that have called but are no members, as during their download
        self._news: dict[str, str] = {}  # the members whose record is to be passed on, and who sent it
        self._known_rounds: dict[str, int] = {}  # the latest round that each peer has told, or has been told
        self._announced_round = -1
        self._news_sent_at = self._changed_at = self._synced_at = self._round_began_at = -math.inf
        self._differing: dict[str, int] = {}  # members with another digest, and that digest
        self._differs_since = math.inf
        self._recent_digests: dict[int, float] = {}  # this peer's, and until when it had them
        self._previous_neighbour_ids = set[str]()  # the neighbours at the last news

        self._latency = (0.0, clock())  # the highest recent one, and its time
        self._heard_at: dict[str, float] = {}
        self._silent_s: dict[str, float] = {}  # members that owe an answer
        self._unreachable = set[str]()  # those of them to which a packet has failed at once
        self._relayed_since: dict[str, float] = {}  # those of them that have answered through others
        self._exited = set[str]()  # members whose machines have refused a connection, so that their process has ended
        self._out_of_contact_at = -math.inf  # when this peer last woke, or lost a silent member that had not exited
        self._tick_at = self._pinged_dead_at = clock() + _TICK_S

    # ---- the view -------------------------------------------------------------------------------------------------

    @property
    def view(self) -> MembershipView:
        """The members now. It is the same object until one of them changes."""
        if (view := self._view) is None:
            with self.lock:
                view = self._view = self._view or MembershipView(tuple(self._sorted))
        return view

    def record_of(self, peer_id: str) -> Member | None:
        return self._records.get(peer_id)

    def is_present(self, peer_id: str) -> bool:
        return peer_id in self._records and self._records[peer_id].status == "alive"

    @property
    def vanished(self) -> list[Member]:
        """The members that were declared dead recently, and have not been replaced."""
        since = self.clock() - _RECENT_S
        gone = [self._records[peer_id] for peer_id, gone_at in self._gone_at.items() if gone_at > since]
        return sorted((member for member in gone if member.status == "dead"), key=member_order)

    @property
    def is_isolated(self) -> bool:
        """Whether all other members, at least two, vanished recently."""
        return len(self.view.present) <= 1 and len(self.vanished) >= _MIN_VANISHED

    @property
    def is_seed(self) -> bool:
        """Whether this peer is one of the first members, through which others find the swarm."""
        return self.own in self.view.present[:_NUM_SEEDS]

    def sample_of_others(self, size: int) -> list[Member]:
        """Returns up to `size` random present members, without this peer."""
        present = self.view.present
        sample = self._rng.sample(present, min(size + 1, len(present)))
        return [member for member in sample if member.peer_id != self.own.peer_id][:size]

    def silent_s(self, peer_id: str) -> float:
        """Returns for how long a member has owed an answer."""
        return self._silent_s.get(peer_id, 0.0)

    def is_silent(self, peer_id: str) -> bool:
        return self._silent_s.get(peer_id, 0.0) >= _SILENT_S

    def is_unreachable(self, peer_id: str) -> bool:
        return peer_id in self._unreachable

    def has_exited(self, peer_id: str) -> bool:
        """Returns whether a member is known to be gone. Any other dead one may only be beyond a partition."""
        return peer_id in self._exited

    @property
    def was_out_of_contact(self) -> bool:
        """Whether this peer may have been asleep or cut off recently, so that vanished members may have gone on."""
        return self.clock() <= self._out_of_contact_at + _RECENT_S + 2 * DEAD_S

    def owes_answer(self, peer_id: str) -> bool:
        return peer_id in self._silent_s

    @property
    def latency_s(self) -> float:
        """How long recent packets have taken. While that is long, this peer asks less often and accuses later."""
        seconds, at = self._latency
        return float(seconds * 0.5 ** ((self.clock() - at) / _LATENCY_HALF_LIFE_S))

    def record_latency(self, seconds: float) -> None:
        if seconds > self.latency_s:
            self._latency = (seconds, self.clock())

    # ---- what this peer does --------------------------------------------------------------------------------------

    def join(self, *, known: Iterable[Member] = (), **fields: Any) -> None:
        """Makes this peer a member, with new values for these fields of its record.

        Args:
            known: the members that this peer's previous network process knew.
        """
        for member in known:
            if member.peer_id == self.own.peer_id:
                fields["slot"] = member.slot
            elif member.peer_id not in self._records:
                self._store(member)
        self.has_joined = True
        self._tick_at = max(self._tick_at, self.clock())  # or a long download would look like a suspension
        self.update(**fields)
        for member in self.sample_of_others(1):  # a peer that is no member yet gets no news
            self.sync_with(member.peer_id)

    def update(self, **fields: Any) -> None:
        """Changes this peer's record."""
        with self.lock:
            self.own = self.own._replace(**{"version": self.own.version + 1, **fields})
            if self.has_joined:
                self._store(self.own, source=self.own.peer_id)

    def leave(self, *, mean: PartialMean | None = None, has_result: bool = False) -> None:
        """Announces the departure at once, because the process may be about to end.

        Args:
            mean: that of the final average, if this peer has applied it.
            has_result: see `Member`.
        """
        if not self.own.left:
            self.update(status="left", mean=mean, has_result=has_result)
            self._send_news()
            for peer_id in self._visitors if mean is not None else ():  # or they would take the end for a crash
                if peer_id not in self._records:
                    self.send(peer_id, Records((self.own,)))

    def record_progress(self, *, round: int = -1, local_step: int = 0) -> None:
        """Records that this peer has begun a round, which calls all others to it, or has reached a local step."""
        self.local_step = max(self.local_step, local_step)
        self._merge_progress(SwarmProgress(round, local_step))

    def sync_with(self, peer_id: str) -> None:
        """Asks a peer for the records that this one lacks. This is also how a peer enters a swarm."""
        self._synced_at = self.clock()
        self.send(peer_id, SyncRequest(_BUCKETS.pack(*self._buckets), self.own if self.has_joined else None))

    def ping(self, peer_id: str) -> None:
        self.send(peer_id, Ping(self.own.peer_id, peer_id))
        self.expect_answer(peer_id)

    def expect_answer(self, peer_id: str) -> None:
        """Suspects a member until it is heard from."""
        if self.is_present(peer_id):
            self._silent_s.setdefault(peer_id, 0.0)

    def record_silence(self, peer_id: str) -> None:
        """Records that a round has waited for a member in vain, so that the next ones do not."""
        if self.is_present(peer_id):
            self._silent_s[peer_id] = max(self.silent_s(peer_id), _SILENT_S)

    def record_unreachable(self, peer_id: str) -> None:
        """Records that a member's machine has refused a packet, or that there is no route to it."""
        if self.is_present(peer_id):
            self.expect_answer(peer_id)
            self._unreachable.add(peer_id)

    def record_exit(self, peer_id: str) -> None:
        if peer_id in self._records:
            self._exited.add(peer_id)

    def send(self, peer_id: str, message: Message) -> None:
        if peer_id in self._records:
            self._known_rounds[peer_id] = self.progress.latest_round
        self.outbox.append((peer_id, self.to_packet(message)))

    def to_packet(self, message: Message) -> Packet:
        return Packet(self._digest, self.progress, self.local_step, message)

    # ---- messages -------------------------------------------------------------------------------------------------

    def receive(self, sender: str, packet: Packet) -> None:
        """Handles the messages about membership, and what any packet says of its sender."""
        if self.is_present(sender):
            self._record_sign_of_life(sender)
        match packet.message:
            case Records(members, is_repair):
                self._receive_records(sender, members, is_repair=is_repair)
            case SyncRequest(buckets, member):
                self._receive_records(sender, [member] if member else [], is_repair=False)
                self._send_differing_records(sender, buckets)
            case Ping() as ping:
                self._receive_ping(sender, ping)
        record = self._records.get(sender)
        if record is None:
            self._visitors = dict.fromkeys([*self._visitors, sender][-_MAX_VISITORS:])
            return
        if record.status == "dead":  # it refutes that when it learns of it; until then, it calls nobody to a round
            if not isinstance(packet.message, Records):  # or two peers could accuse each other forever
                self.send(sender, Records((record,)))
            return
        self.local_steps[sender] = packet.local_step
        self._known_rounds[sender] = max(self._known_rounds.get(sender, -1), packet.progress.latest_round)
        self._merge_progress(packet.progress)
        if packet.digest == self._digest or record.left:
            self._differing.pop(sender, None)
        else:
            self._differing[sender] = packet.digest
            self._differs_since = min(self._differs_since, self.clock())

    def receive_header(self, sender: str, packet: Packet) -> None:
        """Handles a header like `receive`, with a shortcut for the usual case that it holds no news."""
        if packet.progress == self.progress and packet.digest == self._digest and sender in self._heard_at:
            self._known_rounds[sender] = packet.progress.latest_round
            self._record_sign_of_life(sender)
        else:
            self.receive(sender, packet)

    def _receive_ping(self, sender: str, ping: Ping) -> None:
        own = self.own.peer_id
        if own not in (ping.origin, ping.target):
            recipient = ping.origin if ping.is_answer else ping.target
            if recipient in self._records:
                self.send(recipient, ping)
        elif ping.is_answer:
            if ping.target in self._silent_s:  # a direct answer has ended the silence already
                self._record_relayed_answer(ping.target)
        else:
            self.send(sender, Records((self.own,)) if self.own.left else ping._replace(is_answer=True))

    def _record_relayed_answer(self, peer_id: str) -> None:
        """Keeps a member alive that has answered through another. One that this peer needs stays silent."""
        if peer_id not in self.groupmates and self.own.mean is None:
            del self._silent_s[peer_id]
            return

        self._silent_s[peer_id] = _SILENT_S
        since = self._relayed_since.setdefault(peer_id, self.clock())
        if self.clock() >= since + _BROKEN_LINK_S and peer_id not in self.own.broken_links and not self.own.left:
            others = [*filter(self.is_present, self.own.broken_links)]
            if len(others) < MAX_BROKEN_LINKS:
                was_left_out = self.own.was_left_out if others else self.is_left_out
                self.update(broken_links=(*others, peer_id), was_left_out=was_left_out)

    def _send_differing_records(self, peer_id: str, buckets: bytes) -> None:
        theirs = _BUCKETS.unpack(buckets)
        is_joining = not any(theirs)
        # Members that have left are in no digest. A joining peer learns of them because its buckets are empty.
        wanted = {at for at, bucket in enumerate(theirs) if bucket != self._buckets[at] or is_joining}
        records = [self._records[each] for at in sorted(wanted) for each in self._ids_by_bucket[at]]
        since = self.clock() - DEAD_S / 2
        recent = [member for member in records if member.status == "dead" and self._gone_at[member.peer_id] > since]
        if recent:  # they count as news, which the tree may have lost in the dead themselves
            self._send_records(peer_id, recent)
        self._send_records(peer_id, records, is_repair=True)

    def _send_records(self, peer_id: str, records: list[Member], *, is_repair: bool = False) -> None:
        # Of a dead member, the receiver keeps the record that it has.
        records = [_strip_details(each) if each.status == "dead" else each for each in records]
        for start in range(0, max(1, len(records)), MAX_RECORDS):
            self.send(peer_id, Records(tuple(records[start : start + MAX_RECORDS]), is_repair))

    def _receive_records(self, sender: str, members: Iterable[Member], *, is_repair: bool) -> None:
        is_first_list = is_repair and self._records.keys() <= {self.own.peer_id}  # news to nobody else
        self.num_syncs += is_repair
        unconfirmed: list[Member] = []
        for member in members:
            known = self._records.get(member.peer_id)
            if member.peer_id == self.own.peer_id:
                self._refute(member, sender)
            elif not self._is_newer(member, known):
                continue
            elif member.status == "dead" and self.is_present(member.peer_id) and self._doubts_death(member, is_repair):
                unconfirmed.append(member)
            elif known is not None and member.status == "dead":
                self._store(known._replace(version=member.version, status="dead"), source=sender)
            else:
                self._store(member, source=None if is_first_list else sender)
        for member in self._rng.sample(unconfirmed, min(_MAX_CHECKED_DEATHS, len(unconfirmed))):
            self.send(member.peer_id, Records((member,)))
            self.expect_answer(member.peer_id)

    def _is_newer(self, member: Member, known: Member | None) -> bool:
        if known is None:
            is_replaced = member.incarnation < self._by_peer_index.get(member.peer_index, member).incarnation
            return member.status != "dead" and not is_replaced and len(self._records) < _MAX_RECORDS_KEPT
        return (member.version, member.status != "alive") > (known.version, known.status != "alive")

    def _doubts_death(self, dead: Member, is_repair: bool) -> bool:
        """Returns whether to verify a reported death. One that comes in a repair may stem from a healed partition."""
        if is_repair and self.has_joined:  # a peer that has not joined detects no failures, so it could not verify it
            return True
        return self.clock() - self._heard_at.get(dead.peer_id, -math.inf) < DEAD_S / 2

    def _refute(self, claimed: Member, sender: str) -> None:
        """Overrides a record of this peer that declares it dead, or stems from its previous network process."""
        if claimed != self.own and claimed.version >= self.own.version:
            self.update(version=claimed.version + 1)
        if claimed.status == "dead" and self.has_joined:
            self.send(sender, Records((self.own,)))

    def _merge_progress(self, progress: SwarmProgress) -> None:
        if progress.latest_round > self.progress.latest_round:
            self._round_began_at = self.clock()
        if progress != self.progress:
            self.progress = SwarmProgress(*map(max, self.progress, progress))

    def _record_sign_of_life(self, peer_id: str) -> None:
        self._heard_at[peer_id] = self.clock()
        self._unreachable.discard(peer_id)
        self._exited.discard(peer_id)
        self._silent_s.pop(peer_id, None)
        self._relayed_since.pop(peer_id, None)
        if peer_id in self.own.broken_links and not self.own.left:
            self.update(broken_links=tuple(each for each in self.own.broken_links if each != peer_id))

    # ---- the table ------------------------------------------------------------------------------------------------

    def _store(self, member: Member, *, source: str | None = None) -> None:
        """Stores a record. With a `source`, it is news for the neighbours other than that peer."""
        if member.peer_index == self.own.peer_index and member.incarnation > self.own.incarnation:
            self.is_replaced = True
            return
        self._remember_digest()
        if self._records.get(member.peer_id, member).peer_index != member.peer_index:  # it is back with a new claim
            self._forget(member.peer_id)
        predecessor = self._by_peer_index.get(member.peer_index, member)
        if predecessor.incarnation < member.incarnation and predecessor.peer_id != member.peer_id:
            self._forget(predecessor.peer_id)
            self.disconnects.append(predecessor.peer_id)
        self._replace_in_view(self._records.get(member.peer_id), member)
        self._records[member.peer_id] = self._by_peer_index[member.peer_index] = member
        self._ids_by_bucket[_bucket_of(member.peer_id)][member.peer_id] = None
        has_tried_in_vain = self.silent_s(member.peer_id) >= DEAD_S / 2 and not self.has_exited(member.peer_id)
        if member.status == "dead" and has_tried_in_vain:
            self._out_of_contact_at = self.clock()
        if member.status != "alive" or member.peer_id not in self._relayed_since:  # else the link is still in doubt
            self._silent_s.pop(member.peer_id, None)
            self._relayed_since.pop(member.peer_id, None)
        self._unreachable.discard(member.peer_id)
        self._gone_at.pop(member.peer_id, None)
        if source is not None:
            self._news[member.peer_id] = source
        if member.status == "dead":
            self.disconnects.append(member.peer_id)
        if member.status != "alive":
            self._gone_at[member.peer_id] = self.clock()
            if len(self._gone_at) > _MAX_GONE:
                self._forget(next(iter(self._gone_at)))

    def _remember_digest(self) -> None:
        now = self.clock()
        if now > self._changed_at + 0.001:  # not within a batch of records
            since = now - MAX_NEWS_DELAY_S
            self._recent_digests = {digest: until for digest, until in self._recent_digests.items() if until > since}
            self._recent_digests[self._digest] = now

    def _forget(self, peer_id: str) -> None:
        member = self._records.pop(peer_id)
        self.groupmates.discard(peer_id)
        self._relayed_since.pop(peer_id, None)
        self._unreachable.discard(peer_id)
        self._exited.discard(peer_id)
        self._replace_in_view(member, None)
        del self._ids_by_bucket[_bucket_of(peer_id)][peer_id]
        if self._by_peer_index.get(member.peer_index) is member:
            del self._by_peer_index[member.peer_index]
        for table in (self._gone_at, self._news, self._known_rounds, self._heard_at, self._silent_s, self.local_steps):
            table.pop(peer_id, None)

    def _replace_in_view(self, old: Member | None, new: Member | None) -> None:
        if old is not None and old.status != "dead":
            del self._sorted[bisect.bisect_left(self._sorted, member_order(old), key=member_order)]
        if new is not None and new.status != "dead":
            bisect.insort(self._sorted, new, key=member_order)
        for member in (old, new):
            if member is not None and member.status == "alive":
                fingerprint = _fingerprint(member.peer_id, member.version)
                self._buckets[_bucket_of(member.peer_id)] ^= fingerprint
                self._digest ^= fingerprint
        self._view = self._neighbours = None
        self._changed_at = self.clock()

    # ---- time -----------------------------------------------------------------------------------------------------

    def advance(self) -> float:
        """Does what is due, and returns the time at which to call this again."""
        now = self.clock()
        if not self.has_joined or self.own.left:
            return math.inf
        if now >= self._tick_at + DEAD_S:  # this peer was suspended
            self._out_of_contact_at = now
        if now >= self._tick_at:  # ticks count, not seconds: a peer that was suspended has not listened meanwhile
            self._detect_failures()
            self._tick_at = now + _TICK_S + self.latency_s
        if now >= self.news_due_at:
            self._send_news()
        if now >= self._repair_due_at:
            self._repair()
        return min(self._tick_at, self.news_due_at, self._repair_due_at)

    @property
    def news_due_at(self) -> float:
        has_news = self._news or (self.announces_rounds and self.progress.latest_round > self._announced_round)
        return self._news_sent_at + _NEWS_S + self.latency_s / 2 if has_news else math.inf

    @property
    def _repair_due_at(self) -> float:
        quiet_at = max(self._differs_since, self._changed_at) + _QUIET_S
        return max(self._synced_at + _REPAIR_S, min(quiet_at, self._differs_since + MAX_NEWS_DELAY_S)) + self.latency_s

    def _send_news(self) -> None:
        if self._neighbours is None:
            self._neighbours = self._find_neighbours() if self.has_joined else []
        self._announced_round = self.progress.latest_round
        self._news_sent_at = self.clock()
        for neighbour in self._neighbours:
            peer_id = neighbour.peer_id
            records = [self._records[subject] for subject, source in self._news.items() if source != peer_id]
            lacks_round = self.announces_rounds and self._known_rounds.get(peer_id, -1) < self._announced_round
            is_new = peer_id not in self._previous_neighbour_ids  # it may have missed earlier news
            if records or lacks_round or is_new:
                self._send_records(peer_id, records)
        self._previous_neighbour_ids = {neighbour.peer_id for neighbour in self._neighbours}
        self._news = {}

    def _find_neighbours(self) -> list[Member]:
        """Returns those in the tree. It avoids broken links, because an unlinked member is a leaf of its contact."""
        own = self.own
        members = sorted((*self.view.present, own), key=member_order) if own.left else self.view.present
        linked, contacts = split_by_links(members)
        if own.peer_id in contacts:
            contact = contacts[own.peer_id]
            return [] if contact is None else [contact]
        leaves = [self._records[peer_id] for peer_id, contact in contacts.items() if contact == own]
        return tree_neighbours(own, linked, arity=_NEWS_ARITY) + leaves

    def _repair(self) -> None:
        """Syncs with a member whose digest this peer has not had recently. The others were only ahead or behind."""
        since = self._differs_since - MAX_NEWS_DELAY_S
        explained = {self._digest, *(digest for digest, until in self._recent_digests.items() if until > since)}
        if candidates := [peer_id for peer_id, digest in self._differing.items() if digest not in explained]:
            self.sync_with(self._rng.choice(candidates))
        self._differing = {}
        self._differs_since = math.inf

    def _detect_failures(self) -> None:
        for peer_id in self.own.broken_links:  # only a direct answer shows that the link is back
            self.expect_answer(peer_id)
        for peer_id, silent_s in list(self._silent_s.items()):
            self._silent_s[peer_id] = silent_s + _TICK_S
            is_awaited = silent_s < self._records[peer_id].max_silence_s and peer_id not in self._exited
            if silent_s >= DEAD_S and not is_awaited:
                self._store(self._records[peer_id]._replace(status="dead"), source=self.own.peer_id)
        # The first request may have been sent just before this tick.
        suspects = [peer_id for peer_id, silent_s in self._silent_s.items() if silent_s > _TICK_S]
        for peer_id in self._rng.sample(suspects, min(_MAX_PINGS, len(suspects))):
            self.ping(peer_id)
            if self._silent_s[peer_id] in _INDIRECT_AT_S:
                for relay in self.sample_of_others(_INDIRECT_PINGS):
                    self.send(relay.peer_id, Ping(self.own.peer_id, peer_id))
        self._ping_successors()
        self._ping_a_dead_member()

    def _ping_successors(self) -> None:
        """Pings the next member, unless rounds watch it. Each suspect adds two more, as neighbours die together."""
        now = self.clock()
        present = self.view.present
        position = bisect.bisect(present, member_order(self.own), key=member_order)
        has_suspects = any(map(self.is_silent, self._silent_s))  # whole groups may have died, which no round watches
        has_rounds = now - self._round_began_at < _WATCHED_S and not has_suspects
        num_wanted = 1
        for offset in range(len(present) - 1):
            if offset == min(num_wanted, _MAX_SUCCESSORS):
                return
            member = present[(position + offset) % len(present)]
            is_absent = member.is_done or member.is_sitting_out or member.peer_id in self.view.unlinked
            is_watched = has_rounds and not is_absent
            if member.peer_id in self._silent_s:
                num_wanted += 2 * (self._silent_s[member.peer_id] > _TICK_S)
            elif now - self._heard_at.get(member.peer_id, -math.inf) >= PING_S and not is_watched:
                self.ping(member.peer_id)

    def _ping_a_dead_member(self) -> None:
        now = self.clock()
        if now - self._pinged_dead_at >= _PING_DEAD_S:
            self._pinged_dead_at = now
            recent = [self._records[peer_id] for peer_id, at in self._gone_at.items() if now - at < _MAX_PARTITION_S]
            dead = [member for member in recent if member.status == "dead"]
            if self._rng.random() * len(self.view.present) < _PINGS_PER_DEAD * len(dead):
                member = self._rng.choice(dead)
                self.send(member.peer_id, Records((member, self.own)))


def _strip_details(member: Member) -> Member:
    return Member(member.peer_id, member.peer_index, member.incarnation, member.version, member.status)


@functools.lru_cache(2**14)
def _fingerprint(peer_id: str, version: int) -> int:
    """Returns 32 random bits. No CRC, which is linear: equal changes of two versions would cancel in the digest."""
    return int.from_bytes(hashlib.blake2b(f"{peer_id} {version}".encode(), digest_size=4).digest(), "big")


def _bucket_of(peer_id: str) -> int:
    return zlib.crc32(peer_id.encode()) % NUM_BUCKETS
