"""Plans which members store each placement group.

**Rank.** For each group the members stand in an order of their own, by a hash of group and member that is
weighted by capacity (rendezvous hashing). The first ones hold the group, but no two of one zone while another
zone has none. So a member that comes or goes changes only its own share.

| a holder is                          | then                                                              |
|--------------------------------------|-------------------------------------------------------------------|
| silent for less than its patience    | it stays; a majority of the copies is enough to write             |
| silent for longer, leaving           | the next in rank takes its place, if there is one                 |
| removed, or of another cluster       | it is no holder any more, whoever is left                         |
| full, and the group needs room       | the next in rank with room takes its place, if there is one       |
| not the one that the rank names      | the right one comes besides, and it goes once that has everything  |

The patience is 10 s and one more for each GB that members hold: a restart must move nothing. Whoever was
replaced is a **former** holder: its chunks are still read and fetched from there, until it has none left.
A member that is short of space gets no group just for its rank.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from itertools import islice
from math import log
from typing import NamedTuple

from raftos.control.view import View
from raftos.levels import FILES_SINCE
from raftos.rpc.chunks import StoreReport
from raftos.state.command import Command
from raftos.state.domains.files import (
    CHUNK_BYTES,
    GROUPS,
    MAX_PLACED,
    GroupHolders,
    Keeper,
    Place,
    Placing,
    Withdraw,
    copies_of,
)

PATIENCE_MS = 10_000
STARVED_MS = 2_000
GIGABYTE = 10**9
MOST_PLACED = 4 * MAX_PLACED
"""Groups that get other holders in one round because one is missing."""
MOST_MOVING = 64
"""Groups that are exchanged at a time although nobody is missing."""


class Candidate(NamedTuple):
    """A member that can hold replicas."""

    member: str
    zone: str
    capacity_bytes: int


@dataclass(frozen=True)
class Situation:
    """All that placement depends on. Groups are as of `revision`, so they need no comparison of their own."""

    revision: int
    groups: Sequence[GroupHolders] = field(compare=False)
    stores: tuple[Keeper, ...]
    """Of members that were not removed."""
    silent: frozenset[str]
    """Those that have been silent for longer than anybody waits."""
    lacking: frozenset[int]
    """Groups of which a holder lacks chunks."""
    acted: Mapping[str, int] = field(hash=False)
    """By member, the newest revision of a group that it has acted on."""
    former: Mapping[str, frozenset[int]] = field(hash=False)
    """By member, the groups that it has something left of."""
    full: frozenset[str]
    """Members without room for a chunk."""
    cramped: frozenset[str]
    """Members that rebalancing could fill."""
    starved: frozenset[int]
    """Groups with chunks that a full holder cannot take."""


def plan(view: View) -> list[Command]:
    if view.level < FILES_SINCE or not view.stores:
        return []
    stores = tuple(store for store in view.stores if not _is_gone(view, store.member))
    patience_ms = _patience_ms(view)
    sized = {member: report for member, report in view.reports.items() if report.capacity_bytes}
    full = frozenset(member for member, report in sized.items() if report.free_bytes < CHUNK_BYTES)
    situation = Situation(
        max((group.revision for group in view.groups), default=0),
        view.groups,
        stores,
        frozenset(store.member for store in stores if _silent_ms(view, store.member) > patience_ms),
        frozenset(group for report in view.reports.values() for group in report.lacking),
        {member: report.revision for member, report in view.reports.items()},
        {member: frozenset(report.former) for member, report in view.reports.items()},
        full,
        full | _cramped(sized),
        frozenset(
            group
            for member, report in sized.items()
            for group in (*report.rejected, *(_overdue(report) if member in full else ()))
        ),
    )
    return [*_placed(situation), *_withdrawn(view)]


@lru_cache(maxsize=1)
def _placed(situation: Situation) -> tuple[Place, ...]:
    """The groups that get other holders. Mostly nothing has changed since the last round."""
    known = {group.group: group for group in situation.groups}
    groups = [known.get(number) or _unplaced(number) for number in range(GROUPS)]
    round_ = _Round(situation)
    items = list(islice(filter(None, map(round_.repaired, groups)), MOST_PLACED))
    if not items:
        items = list(round_.exchanged(groups))
    return tuple(Place(tuple(items[at : at + MAX_PLACED])) for at in range(0, len(items), MAX_PLACED))


def _overdue(report: StoreReport) -> Iterable[int]:
    """The groups of which a member lacks chunks; a routine comparison also lists them for a moment."""
    return report.lacking if report.lacking_ms >= STARVED_MS else ()


def _cramped(reports: Mapping[str, StoreReport]) -> set[str]:
    """The margin exceeds what moves at a time, so that groups do not move back and forth."""
    most_bytes = max((report.used_bytes for report in reports.values()), default=0)
    return {
        member
        for member, report in reports.items()
        if report.free_bytes + (report.tiers.cold_free_bytes if report.tiers else 0)
        < 4 * CHUNK_BYTES + most_bytes // 4
    }


def _unplaced(number: int) -> GroupHolders:
    return GroupHolders(number, copies_of(number), (), (), 0)


def _patience_ms(view: View) -> int:
    most_bytes = max((report.used_bytes for report in view.reports.values()), default=0)
    return PATIENCE_MS + 1000 * (most_bytes // GIGABYTE)


def _silent_ms(view: View, member: str) -> int:
    """For how long a member has been silent; what happened before this leader led says nothing."""
    known = view.members.get(member)
    heard_ms_ago = known.heard_ms_ago if known else None
    return view.leading_ms if heard_ms_ago is None else min(heard_ms_ago, view.leading_ms)


def _is_gone(view: View, member: str) -> bool:
    """Whether it was removed, or belongs to the cluster of which this state was a snapshot."""
    return member in view.removed or member not in view.members


def _withdrawn(view: View) -> Iterator[Command]:
    """Forget the stores of members that were removed, once no group names them."""
    named = {member for group in view.groups for member in (*group.holders, *group.former)}
    for store in view.stores:
        if _is_gone(view, store.member) and store.member not in named:
            yield Withdraw(store.member)


class _Round:
    """One round of planning."""

    def __init__(self, situation: Situation) -> None:
        self._situation = situation
        self._stores = {store.member: store for store in situation.stores}
        self._silent = situation.silent
        self._ranks = _ranked(
            tuple(
                Candidate(store.member, store.zone, store.capacity_bytes)
                for store in situation.stores
                if not store.leaving and store.member not in self._silent
            )
        )

    def repaired(self, group: GroupHolders) -> Placing | None:
        """The group with everybody replaced who has to be, or None if it may stay as it is."""
        staying = [member for member in group.holders if self._is_fine(member)]
        ranked = sorted(self._ranks[group.group], key=self._situation.full.__contains__)
        if group.group in self._situation.starved:
            staying = self._with_room(group, staying, ranked)
        holders = [*staying, *(member for member in ranked if member not in staying)][: group.copies]
        if len(staying) >= group.copies:
            holders = staying
        # Nobody takes the place of one that is silent: then it keeps it, and may come back.
        away = [member for member in group.holders if member in self._stores and member in self._silent]
        lasting = [member for member in away if not self._stores[member].leaving]
        holders += lasting[: max(0, group.copies - len(holders))]
        if not holders:
            return None
        return self._changed(group, holders)

    def _with_room(self, group: GroupHolders, holders: list[str], ranked: Sequence[str]) -> list[str]:
        """The holders with one full member replaced, if another has room."""
        situation = self._situation
        full = [member for member in ranked if member in holders and member in situation.full]
        if not full or not self._have_acted(group):
            return holders
        rest = [member for member in holders if member != full[-1]]
        if len(rest) >= group.copies:
            return rest
        others = [
            each for each in ranked if each in situation.acted and each not in {*holders, *situation.full}
        ]
        return [*rest, min(others, key=situation.cramped.__contains__)] if others else holders

    def _is_fine(self, member: str) -> bool:
        store = self._stores.get(member)
        return store is not None and not store.leaving and member not in self._silent

    def exchanged(self, groups: Sequence[GroupHolders]) -> Iterator[Placing]:
        """Groups in which a member takes the place that its rank gives it, while few others are moving."""
        situation = self._situation
        moving = sum(map(self._is_moving, groups))
        for group in groups:
            ranked = self._ranks[group.group][: group.copies]
            coming = [member for member in ranked if member not in group.holders]
            coming = [each for each in coming if each in situation.acted and each not in situation.cramped]
            going = [member for member in group.holders if member not in ranked]
            if not coming and len(group.holders) <= group.copies:
                continue
            if not going or self._silent.intersection(group.holders):
                continue
            if self._is_moving(group) or not self._have_acted(group):
                continue
            if moving >= MOST_MOVING:
                return
            moving += 1
            # First one more, and one less once that has everything: so there are never fewer copies.
            if len(group.holders) <= group.copies:
                holders = [*group.holders, *coming[:1]]
            else:
                holders = [member for member in group.holders if member != going[0]]
            if changed := self._changed(group, holders):
                yield changed

    def _is_moving(self, group: GroupHolders) -> bool:
        """Whether chunks of it are on their way; a former holder that is silent holds nothing up."""
        return group.group in self._situation.lacking or not self._silent.issuperset(group.former)

    def _have_acted(self, group: GroupHolders) -> bool:
        """Whether all holders speak of the group as it is placed now."""
        return all(self._has_acted(member, group) for member in group.holders)

    def _has_acted(self, member: str, group: GroupHolders) -> bool:
        return self._situation.acted.get(member, -1) >= group.revision

    def _changed(self, group: GroupHolders, holders: Sequence[str]) -> Placing | None:
        former = [
            member
            for member in dict.fromkeys((*group.former, *group.holders))
            if member not in holders and member in self._stores and not self._has_nothing(member, group)
        ]
        if set(holders) == set(group.holders) and former == list(group.former):
            return None
        return Placing(group.group, group.revision, tuple(holders), tuple(former))

    def _has_nothing(self, member: str, group: GroupHolders) -> bool:
        """Whether a former holder says, knowing that it is one, that it has nothing left of a group."""
        return (
            member in group.former
            and self._has_acted(member, group)
            and group.group not in self._situation.former[member]
        )


# Ranks


@lru_cache(maxsize=4)
def _ranked(members: tuple[Candidate, ...]) -> list[tuple[str, ...]]:
    """By group, all members: those that are to hold it first."""
    return [_rank(group, members) for group in range(GROUPS)]


def _rank(group: int, members: tuple[Candidate, ...]) -> tuple[str, ...]:
    rest = sorted(members, key=lambda each: (_distance(group, each.member, each.capacity_bytes), each.member))
    ranked: list[Candidate] = []
    while rest:
        zones = {zone for _, zone, _ in ranked}
        chosen = next((each for each in rest if each.zone not in zones), rest[0])
        rest.remove(chosen)
        ranked.append(chosen)
    return tuple(member for member, _, _ in ranked)


def _distance(group: int, member: str, capacity_bytes: int) -> float:
    """How far a member is from a group; on average twice the capacity is half as far."""
    digest = blake2b(b"%d/%s" % (group, member.encode()), digest_size=8).digest()
    share = (int.from_bytes(digest, "big") + 1) / (2**64 + 1)
    return -log(share) / max(capacity_bytes / GIGABYTE, 1e-3)
