"""Tracks the members of the swarm without a coordinator.

Each peer stores a *declaration*, its `Member` record, in the DHT under `<run_id>.members`. A declaration expires unless
it is renewed, so a dead peer disappears by itself, while a leaving peer announces its departure. A joining peer
declares a first round far enough ahead that all others have seen it by then. Peers with the same view compute the same
groups.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from time import monotonic
from typing import Any

import hivemind
from hivemind.p2p import PeerID
from hivemind.utils import MAX_DHT_TIME_DISCREPANCY_SECONDS, ValueWithExpiration, get_dht_time

from ray_gossip.errors import SwarmError
from ray_gossip.gossip.consensus_control import ConsensusControl
from ray_gossip.gossip.identity import SwarmSettings
from ray_gossip.gossip.members import (
    MAX_ROUNDS_AHEAD,
    MAX_ROUNDS_PER_S,
    REFRESH_S,
    Member,
    MembershipView,
    median_round,
    members_with_plausible_round,
)
from ray_gossip.hive.reconnect import Reconnector
from ray_gossip.hive.swarm_settings import declare_swarm_settings, renew_swarm_settings

MEMBER_TTL_S = 15.0  # a dead peer stays a member this long, or twice as long if declaring took 5 s
REDECLARE_S = 5.0
_SETTINGS_TURNS = 4  # renewals between two stores of the swarm settings, which expire after a minute
_RECENT_S, _SEVERAL = 120.0, 2  # a peer is isolated if all others, at least two, vanished within this time
_LATER_S = 1e-3  # the DHT keeps the declaration that expires last, so a newer one must expire later
_RENEWAL_ATTEMPTS = 3  # attempts to renew a declaration before it expires
_MAX_TTL_S = 8 * MEMBER_TTL_S  # declarations with a longer lifetime are ignored
_MAX_OWN_TTL_S = _MAX_TTL_S - MAX_DHT_TIME_DISCREPANCY_SECONDS  # stays valid for peers whose clock is behind
_AHEAD = 2  # rounds until all peers have seen a new declaration
_REBASE_S = 600.0  # how often the base round of `max_round` moves forward
_SUSPECT_REFRESH_S = 0.5  # replaces REFRESH_S after a round that lacked a member
_READ_S = 1.0  # a round waits this long for a fresh view; the DHT takes 3 s if one of its nodes hangs


def members_dht_key(run_id: str) -> str:
    return f"{run_id}.members"


def parse_declarations(record: ValueWithExpiration[Any] | None) -> Iterator[tuple[Member, float]]:
    """Yields the valid members in a DHT record, each with the DHT time at which its declaration expires."""
    latest = get_dht_time() + _MAX_TTL_S
    values = record.value if record is not None and isinstance(record.value, dict) else {}
    for key, entry in values.items():
        member = Member.from_wire(PeerID(key).to_base58() if isinstance(key, bytes) else "", entry.value)
        if member is not None and entry.expiration_time <= latest:
            yield member, entry.expiration_time


def build_membership_view(
    declared: Iterable[tuple[Member, float]], own: Member, *, max_round: int = MAX_ROUNDS_AHEAD, has_driver: bool = True
) -> MembershipView:
    """Returns the view that results from the declarations and from `own`, which may not have spread yet.

    The declaration of a lost peer is dropped once its replacement has declared itself.

    Args:
        max_round: members that claim a later round are ignored.
        has_driver: only a driver starts replacements, so without one, members that claim to be replacements are
            ignored.
    """
    others = [member for member, _ in declared if member.peer_id != own.peer_id]
    others = members_with_plausible_round(others, max_round=max_round)
    members = [own, *(each for each in others if has_driver or not each.incarnation)]
    latest: dict[int, int] = {}
    for member in members:
        latest[member.peer_index] = max(member.incarnation, latest.get(member.peer_index, 0))
    current = [each for each in members if each.incarnation == latest[each.peer_index] or each is own]
    return MembershipView(tuple(sorted(current, key=lambda member: (member.peer_index, member.peer_id))))


class Membership:
    """Maintains this peer's declaration and its view of the others. Runs in the network process.

    Args:
        control: consensus control, if it is enabled.
    """

    def __init__(
        self, dht: hivemind.DHT, *, swarm_settings: SwarmSettings, own: Member, control: ConsensusControl | None = None
    ) -> None:
        self._dht = dht
        self.swarm_settings = swarm_settings
        self.own = own
        self._control = control
        self._key = members_dht_key(swarm_settings.run_id)
        self._subkey = PeerID.from_base58(own.peer_id).to_bytes()
        self.view = MembershipView()
        # by peer id: the declarations in the view, and their expiry
        self._declared: dict[str, tuple[Member, float]] = {}
        self._unconfirmed_peers = set[str]()  # those taken over from the previous process, until the DHT confirms them
        self._max_round_base: tuple[int, float] | None = None  # the base of `max_round`: a round and its time
        self._next_base = (-1, 0.0)  # the next base
        self._rate_since: tuple[int, float] | None = None  # a round and its time, from which the rate is measured
        self._read_at = float("-inf")
        self.is_view_suspect = False  # a round lacked a member, so the view may be outdated
        self._vanished: dict[str, tuple[Member, float]] = {}  # by peer id, with the time of expiry
        self._reconnector = Reconnector(dht)
        self._declared_at = float("-inf")
        self._store_duration_s = 0.0  # duration of the last store
        self._expires_at = 0.0  # DHT time at which the last declaration expires
        self._accepted_expires_at = 0.0  # the same for the last declaration that the DHT accepted
        self._renew_task: asyncio.Task[None] | None = None
        self._declare_task: asyncio.Task[None] | None = None
        self._read_task: asyncio.Task[MembershipView] | None = None

    async def join(self, from_round: int, *, began_as: str = "") -> MembershipView:
        """Declares this peer, and renews the declaration every few seconds.

        The renewal does not depend on local steps, so a peer stays a member during a long evaluation or save.
        """
        self.own = replace(self.own, from_round=from_round, round=from_round - 1, began_as=began_as)
        self._max_round_base = self._next_base = (from_round, monotonic())
        await self._store_declaration()
        await declare_swarm_settings(self._dht, self.swarm_settings)
        if self._renew_task is None:
            self._renew_task = asyncio.create_task(self._renew_declaration_loop())
        return await self.read_members()

    async def rejoin_after_restart(self, *, called: int, began_as: str, before: Sequence[Member] = ()) -> int:
        """Declares this peer again after its previous network process has died.

        Args:
            called: the latest round to which this peer was called.
            before: the members that the previous process knew.

        Returns:
            The first round in which the peer takes part. That is the next round if its old declaration is still valid.
        """
        expires_at = get_dht_time() + MEMBER_TTL_S
        self._declared = {member.peer_id: (member, expires_at) for member in before}
        self._unconfirmed_peers = set(self._declared)
        view = await self.read_members()
        from_round = max(view.latest_round, called) + _AHEAD
        declared, self._expires_at = self._declared.get(self.own.peer_id, (self.own, 0.0))
        if self._expires_at - get_dht_time() > MAX_DHT_TIME_DISCREPANCY_SECONDS:
            from_round = max(declared.from_round, from_round - _AHEAD + 1)
        await self.join(from_round, began_as=began_as)
        return from_round

    async def leave(self) -> None:
        """Announces the departure."""
        self.own = replace(self.own, left=True)
        if self._renew_task is not None:
            self._renew_task.cancel()
        await self._store_declaration()

    async def update_declaration(self, **fields: Any) -> MembershipView:
        """Declares new values for these fields of `Member`, and returns a fresh view."""
        self.own = replace(self.own, **fields)
        await self._store_declaration()
        return await self.read_members()

    async def reconnect(self, peer_ids: Sequence[str]) -> None:
        """Reconnects to these DHT nodes and stores this peer's declaration again."""
        await self._reconnector.ping_and_wait(peer_ids)
        if self._renew_task is not None:
            await self._store_declaration()

    async def read_members(self) -> MembershipView:
        """Reads the members from the DHT.

        If a node times out, the answer may lack a member or hold an old declaration. So the newest declaration seen of
        each member stays in the view until it expires.
        """
        record = await self._dht.get(self._key, latest=True, return_future=True)
        now = get_dht_time()
        answered = {each[0].peer_id: each for each in parse_declarations(record)}
        if self.own.peer_id in answered:
            self._accepted_expires_at = max(self._accepted_expires_at, answered[self.own.peer_id][1])
        known = self._declared | {
            peer_id: each
            for peer_id, each in answered.items()
            if peer_id in self._unconfirmed_peers or each[1] >= self._declared.get(peer_id, each)[1]
        }
        self._unconfirmed_peers -= answered.keys()
        self._declared = {peer_id: each for peer_id, each in known.items() if each[1] > now}
        expired = known.keys() - self._declared.keys() - {self.own.peer_id}
        vanished = [peer_id for peer_id in expired if not known[peer_id][0].left]
        self._vanished |= {peer_id: (known[peer_id][0], now) for peer_id in vanished}
        self._reconnector.update_vanished_peers(present=self._declared, vanished=vanished)
        self._reconnector.ping_in_background(
            [*(self._declared.keys() - answered.keys() - {self.own.peer_id}), *vanished]
        )
        self._vanished = {
            peer_id: (member, at)
            for peer_id, (member, at) in self._vanished.items()
            if now - at < _RECENT_S and peer_id not in self._declared
        }
        self._advance_max_round_base()
        has_driver = self.swarm_settings.has_driver
        self.view = build_membership_view(
            self._declared.values(), self.own, max_round=self.max_round, has_driver=has_driver
        )
        self._read_at = monotonic()
        self.is_view_suspect = False
        return self.view

    def invalidate_view_if_peer_is_unknown(self, peer_id: str) -> None:
        """Marks the view as outdated if the caller is unknown, so that the next round includes the new member."""
        if peer_id not in self._declared:
            self._read_at = float("-inf")

    @property
    def max_round(self) -> int:
        """The latest round that the swarm can plausibly have reached.

        It is extrapolated by this peer's own clock, at the highest possible rate, from its own round some minutes ago.
        All peers get similar limits, so they can follow any peer that was led ahead. A peer that has not joined yet
        uses the median round of the members.
        """
        if self._max_round_base is None:
            return median_round(member for member, _ in self._declared.values()) + MAX_ROUNDS_AHEAD
        return _extrapolate_max_round(*self._max_round_base)

    def _advance_max_round_base(self) -> None:
        """Moves the base of `max_round` forward, unless that would exclude a member.

        An honest member that was led far ahead is thus followed as soon as this peer's clock allows it.
        """
        is_over = self._max_round_base is not None and monotonic() > self._next_base[1] + _REBASE_S
        if is_over and all(
            member.round <= _extrapolate_max_round(*self._next_base) for member, _ in self._declared.values()
        ):
            self._max_round_base = self._next_base
            self._next_base = (self.own.round, monotonic())

    @property
    def is_isolated(self) -> bool:
        """Whether all other members, at least two, vanished recently. Then this peer is probably the one cut off."""
        return len(self.view.present) <= 1 and len(self._vanished) >= _SEVERAL

    @property
    def vanished_peers(self) -> tuple[str, ...]:
        """The names of members that vanished recently without leaving, unless another peer has their index now."""
        names = {member.name for member, _ in self._vanished.values()}
        return tuple(sorted(names - {member.name for member in self.view.present}))

    @property
    def is_replaced_by_other_peer(self) -> bool:
        """Whether a replacement has taken this peer's index, because this peer was considered dead."""
        return any(
            member.peer_index == self.own.peer_index and member.incarnation > self.own.incarnation
            for member in self.view.members
        )

    @property
    def has_declaration_expired(self) -> bool:
        """Whether the DHT has accepted no declaration for so long that the others leave this peer out."""
        return self._accepted_expires_at < get_dht_time()

    async def view_for_round(self, round: int, *, local_step: int, summary: bytes = b"") -> MembershipView:
        """Returns the view for a round that begins now, or the previous view if the DHT is slow.

        This peer's own progress is declared in the background.

        Args:
            summary: of this peer's parameters, for consensus control, which needs a fresh view in every round.
        """
        if self._renew_task is not None and self._renew_task.done():
            self._renew_task.result()  # raises the error that stopped the renewals
        if self.own.round < self.own.from_round and round > self.max_round:  # only a resumed run starts there
            self._max_round_base = self._next_base = (round, monotonic())
        self.own = replace(self.own, round=round, local_step=local_step, summary=summary)
        self._measure_round_rate()
        age_s = monotonic() - self._read_at
        if self._control is not None or age_s > (_SUSPECT_REFRESH_S if self.is_view_suspect else REFRESH_S):
            if self._declare_task is None or self._declare_task.done():
                self._declare_task = asyncio.create_task(self._store_declaration())
            if self._read_task is None or self._read_task.done():
                self._read_task = asyncio.create_task(self.read_members())
                awaited = {self._read_task, self._declare_task} if self.has_declaration_expired else {self._read_task}
                await asyncio.wait(awaited, timeout=_READ_S)
        if self.is_replaced_by_other_peer:
            raise SwarmError("the swarm considered this peer dead, and has replaced it")
        return self.view

    def _measure_round_rate(self) -> None:
        """Updates this peer's rounds per second, from which a joining peer chooses its first round."""
        round, now = self.own.round, monotonic()
        if self._rate_since is None:
            self._rate_since = (round, now)
        first_round, since = self._rate_since
        if round > first_round and now - since >= REFRESH_S / 2:  # so that a declaration rarely holds an older rate
            self.own = replace(self.own, rounds_per_s=min((round - first_round) / (now - since), MAX_ROUNDS_PER_S))
            self._rate_since = (round, now)

    @property
    def interval_multiplier(self) -> int:
        """The interval multiplier that the swarm's consensus control has chosen."""
        others = (member for member in self.view.present if member.peer_id != self.own.peer_id)
        return MembershipView((*others, self.own)).interval_multiplier

    def update_interval_proposal(self) -> None:
        """Updates this peer's proposal. Call it once per round."""
        if self._control is not None:
            self._control.on_round(self.view.consensus_distance, present=self.interval_multiplier)
            self.own = replace(self.own, stretch=self._control.proposal)

    async def _store_declaration(self) -> None:
        started = monotonic()
        self._expires_at = expires_at = max(get_dht_time() + self._declaration_ttl_s, self._expires_at + _LATER_S)
        was_taken = await self._dht.store(
            self._key,
            subkey=self._subkey,
            value=self.own.to_wire(),
            expiration_time=expires_at,
            return_future=True,
        )
        if was_taken:  # only the last node's answer; `read_members` finds out whether another node stored it
            self._accepted_expires_at = max(self._accepted_expires_at, expires_at)
        self._declared_at = started
        self._store_duration_s = monotonic() - started

    @property
    def _declaration_ttl_s(self) -> float:
        """The lifetime of a declaration. It grows with the time that a store takes, so that slow peers stay members."""
        return min(MEMBER_TTL_S + _RENEWAL_ATTEMPTS * self._store_duration_s, _MAX_OWN_TTL_S)

    async def _renew_declaration_loop(self) -> None:
        for turn in itertools.count(1):
            await asyncio.sleep(REDECLARE_S)
            self._reconnector.ping_some_vanished_peers()
            if monotonic() - self._declared_at > REDECLARE_S / 2:  # otherwise a round has just declared it
                await self._store_declaration()
                await self.read_members()
            if turn % _SETTINGS_TURNS == 0:
                every_s = _SETTINGS_TURNS * REDECLARE_S
                num_members = len(self.view.present)
                await renew_swarm_settings(self._dht, self.swarm_settings, num_members=num_members, every_s=every_s)


def _extrapolate_max_round(round: int, at: float) -> int:
    """Returns the latest round that a swarm can have reached if it was in `round` at the monotonic time `at`."""
    return round + MAX_ROUNDS_AHEAD + int(MAX_ROUNDS_PER_S * (monotonic() - at))
