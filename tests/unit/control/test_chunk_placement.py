"""The chunk placement planner, run until it converges."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from raftos.control import chunk_placement
from raftos.control.view import Liveness, View
from raftos.levels import FILES_SINCE
from raftos.rpc.chunks import StoreReport
from raftos.state.domains.files import GROUPS, GroupHolders, Keeper, Place, Withdraw, copies_of

GIGABYTE = 10**9


class Cluster:
    """Simulated members that apply each placement immediately, unless they are unresponsive."""

    def __init__(self, count: int, zones: int = 1) -> None:
        self.stores = {
            f"m{number}": Keeper(f"m{number}", f"z{number % zones}", 100 * GIGABYTE, leaving=False)
            for number in range(count)
        }
        self.groups: dict[int, GroupHolders] = {}
        self.silent_ms: dict[str, int] = {}
        self.removed: set[str] = set()
        self.strangers: set[str] = set()
        self.used_bytes = 0
        self.revision = 0
        self.most_at_once = 0

    def view(self) -> View:
        return View(
            leading_ms=10**9,
            down_after_ms=3_000,
            level=FILES_SINCE,
            members={
                member: Liveness("alive", self.silent_ms.get(member, 0))
                for member in self.stores
                if member not in self.strangers
            },
            removed=frozenset(self.removed),
            stores=list(self.stores.values()),
            groups=tuple(self.groups.values()),
            reports={
                member: StoreReport(revision=self.revision, used_bytes=self.used_bytes)
                for member in self.stores
                if member not in self.silent_ms
            },
        )

    def settle(self) -> int:
        """Apply plans until the planner proposes nothing; return the number of group changes."""
        changed = 0
        for _ in range(200):
            plan = chunk_placement.plan(self.view())
            if not plan:
                return changed
            self.revision += 1
            for command in plan:
                if isinstance(command, Withdraw):
                    del self.stores[command.member]
                    continue
                assert isinstance(command, Place)
                command.validate()
                changed += len(command.items)
                for item in command.items:
                    self.apply(item.group, item.holders, item.former)
        raise AssertionError("the planner does not converge")

    def apply(self, group: int, holders: tuple[str, ...], former: tuple[str, ...]) -> None:
        before = self.groups.get(group)
        if before and not {*before.holders} & self.silent_ms.keys() and not {*before.holders} & self.removed:
            lost = {*before.holders} - {*holders}
            assert not lost or len(holders) >= min(copies_of(group), len(self.held()) - 1)
            assert len(lost) <= 1 or any(self.stores[each].leaving for each in lost)
            assert lost <= {*former}, (
                "a dropped holder must stay a former holder until the others have its chunks"
            )
        self.groups[group] = GroupHolders(group, copies_of(group), holders, former, self.revision)

    def held(self) -> Counter[str]:
        return Counter(member for group in self.groups.values() for member in group.holders)

    def is_whole(self) -> bool:
        """Whether each group has its replication factor, or a replica on every available member."""
        available = [
            each
            for each, store in self.stores.items()
            if each not in self.silent_ms and each not in self.removed and not store.leaving
        ]
        return len(self.groups) == GROUPS and all(
            len({*group.holders} & {*available}) >= min(group.copies, len(available))
            for group in self.groups.values()
        )


def test_groups_are_fully_replicated_and_evenly_spread() -> None:
    """Shares differ by at most a fifth, and each group is placed once."""
    cluster = Cluster(6)
    assert cluster.settle() == GROUPS
    assert cluster.is_whole()
    held = cluster.held()
    assert max(held.values()) < 1.25 * min(held.values())


def test_replicas_are_in_different_zones() -> None:
    """This holds as far as there are enough zones."""
    cluster = Cluster(6, zones=3)
    cluster.settle()
    for group in cluster.groups.values():
        zones = {cluster.stores[member].zone for member in group.holders}
        assert len(zones) == min(3, group.copies)


@pytest.mark.slow
def test_silent_member_is_replaced_only_after_the_grace_period() -> None:
    """The grace period is 10 s plus 1 s per GB. A member that returns regains exactly its old groups."""
    cluster = Cluster(4)
    cluster.settle()
    before = {group.group: {*group.holders} for group in cluster.groups.values()}
    cluster.used_bytes = 20 * GIGABYTE
    cluster.silent_ms = {"m1": 30_000}
    assert cluster.settle() == 0
    cluster.silent_ms = {"m1": 30_001}
    cluster.settle()
    assert cluster.is_whole()
    cluster.silent_ms = {}
    cluster.settle()
    assert {group.group: {*group.holders} for group in cluster.groups.values()} == before


def test_without_a_replacement_a_silent_member_keeps_its_groups() -> None:
    cluster = Cluster(3)
    cluster.settle()
    cluster.silent_ms = {"m1": 10**6}
    for group in cluster.groups.values():
        if group.copies >= 3:
            assert "m1" in group.holders
    cluster.settle()
    assert all("m1" in group.holders for group in cluster.groups.values() if group.copies >= 3)


@pytest.mark.slow
def test_a_new_member_takes_no_more_than_its_share() -> None:
    """Each move takes three changes: add a holder, drop one, and forget the former holder."""
    cluster = Cluster(5)
    cluster.settle()
    cluster.stores["m9"] = Keeper("m9", "z0", 100 * GIGABYTE, leaving=False)
    assert cluster.settle() < 3.3 * sum(cluster.held().values()) / 6
    assert cluster.is_whole()


@pytest.mark.slow
def test_leaving_member_is_drained_of_all_groups() -> None:
    """Once the member is removed, its store is withdrawn."""
    cluster = Cluster(4)
    cluster.settle()
    cluster.stores["m2"] = msgspec.structs.replace(cluster.stores["m2"], leaving=True)
    cluster.settle()
    assert not cluster.held()["m2"]
    assert not any("m2" in group.former for group in cluster.groups.values())
    assert cluster.is_whole()
    cluster.removed = {"m2"}
    cluster.settle()
    assert "m2" not in cluster.stores


def test_removed_member_is_dropped_from_all_groups() -> None:
    """This holds even if there is no replacement."""
    cluster = Cluster(3)
    cluster.settle()
    cluster.removed = {"m0"}
    cluster.settle()
    assert not cluster.held()["m0"]
    assert cluster.is_whole()


def test_members_from_before_a_restore_are_dropped() -> None:
    """Otherwise a majority of the holders would be unreachable forever."""
    cluster = Cluster(3)
    cluster.settle()
    cluster.strangers = {"m0", "m1", "m2"}
    cluster.silent_ms = dict.fromkeys(cluster.strangers, 10**6)
    cluster.stores["new"] = Keeper("new", "", 100 * GIGABYTE, leaving=False)
    cluster.settle()
    assert {group.holders for group in cluster.groups.values()} == {("new",)}
    assert set(cluster.stores) == {"new"}


def overfull_group() -> tuple[GroupHolders, chunk_placement.Situation]:
    """A group in the middle of a move, with one more holder than its replication factor."""
    stores = Cluster(5).stores
    group = GroupHolders(2, 3, ("m0", "m1", "m2", "m3"), (), 7)
    return group, chunk_placement.Situation(
        revision=7,
        groups=[group],
        stores=tuple(stores.values()),
        acted=dict.fromkeys(stores, 7),
        former={},
        **dict.fromkeys(("silent", "lacking", "full", "cramped", "starved"), frozenset()),
    )


def test_full_holder_is_dropped_only_after_all_holders_have_reported() -> None:
    group, situation = overfull_group()
    starved = replace(situation, starved=frozenset({group.group}), full=frozenset({"m1"}))
    for unclear in (replace(starved, full=frozenset()), replace(starved, acted={**starved.acted, "m3": 6})):
        assert chunk_placement._Round(unclear).repair(group) is None
    placing = chunk_placement._Round(starved).repair(group)
    assert placing.holders == ("m0", "m2", "m3")
    assert placing.former == ("m1",)


def test_full_holder_is_dropped_although_it_cannot_apply_the_placement() -> None:
    group, situation = overfull_group()
    acted = {**situation.acted, "m1": 0}
    starved = replace(situation, starved=frozenset({group.group}), full=frozenset({"m1"}), acted=acted)
    assert chunk_placement._Round(starved).repair(group).former == ("m1",)


def test_rebalancing_drops_no_holder_while_one_is_unresponsive() -> None:
    group, situation = overfull_group()
    [placing] = chunk_placement._Round(situation).rebalance([group])
    assert len(placing.holders) == 3
    assert not list(chunk_placement._Round(replace(situation, silent=frozenset({"m3"}))).rebalance([group]))


@pytest.mark.parametrize("is_demoting", [False, True])
def test_full_holder_stays_while_its_cold_tier_makes_room(is_demoting) -> None:
    cluster = Cluster(2)
    cluster.settle()
    group = next(each.group for each in cluster.groups.values() if each.holders == ("m0",))
    full = StoreReport(
        revision=cluster.revision,
        capacity_bytes=GIGABYTE,
        lacking={group: 1},
        lacking_ms=chunk_placement.STARVED_MS,
        is_demoting=is_demoting,
    )
    view = cluster.view()
    view.reports["m0"] = full
    assert bool(chunk_placement.plan(view)) is not is_demoting
