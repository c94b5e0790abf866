"""Whether another member may stop: a table with a row for each rule."""

import pytest

from raftos.member.health.maintenance import Placement, blockers
from raftos.member.health.reports import Reading
from raftos.rpc.chunks import StoreReport
from raftos.state.domains.files import GroupHolders, Keeper
from tests.unit.test_alarms import VOTERS, alarm_inputs
from tests.unit.test_reports import A, report

FOUR = (*VOTERS, "m4")
SILENT = None


def store(**fields):
    return {"store": StoreReport(**{"revision": 7, "unchecked": [], **fields})}


def placed(*holders, copies=3, leaving=()):
    stores = [Keeper(each, "", 1, leaving=True) for each in leaving]
    return Placement([GroupHolders(2, copies, holders, (), 7)], stores)


def found(changes, placement, voters=VOTERS, learners=(), **options):
    readings = {
        each: Reading(report({5_000: A}, **store() | changes.get(each, {})))
        for each in (*voters, *learners)
        if changes.get(each, {}) is not SILENT
    }
    inputs = alarm_inputs(voters=voters, readings=readings, names={})
    return blockers(inputs, (*voters, *learners), placement, **options)


ALL = placed(*VOTERS)
TABLE = {
    "healthy": ({}, ALL, {}, []),
    "silent": ({"m3": SILENT}, ALL, {}, [("member", "m3")]),
    "silent learner": ({"m4": SILENT}, ALL, {"learners": ("m4",)}, [("member", "m4")]),
    "stopping": ({"m3": {"not_ready": "this member is stopping"}}, ALL, {}, [("member", "m3")]),
    "behind": ({"m3": {"applied_index": 3_999}}, ALL, {}, [("member", "m3")]),
    "damaged journal": ({"m3": {"journal_damage": "x"}}, ALL, {}, [("member", "m3")]),
    "damaged chunks": ({"m3": store(damaged=1)}, ALL, {}, [("member", "m3")]),
    "slow disk": ({"m3": {"slow_sync_ms": 900}}, ALL, {}, []),
    "rejoin in progress": (
        {"m1": {"expected_voters": 3}}, placed("m1", "m2"), {"voters": VOTERS[:2]}, [("member", None)],
    ),
    "removal that leaves three": ({"m1": {"expected_voters": 4}}, ALL, {}, []),
    "cut link": (
        {"m2": {"unlinked": ("m3",)}, "m3": {"unlinked": ("m2",)}}, ALL, {}, [("link", "m2"), ("link", "m3")],
    ),
    "no link to a dead voter": ({"m2": {"unlinked": ("m3",)}, "m3": SILENT}, ALL, {}, [("member", "m3")]),
    "no link to a voter that only the leader reaches": (
        {"m1": {"linked": ("m3",)}, "m2": {"unlinked": ("m3",)}, "m3": SILENT},
        ALL, {}, [("member", "m3"), ("link", "m2")],
    ),
    "no link to a learner": ({"m2": {"unlinked": ("m4",)}}, ALL, {"learners": ("m4",)}, []),
    "unchecked": ({"m3": store(unchecked=[2])}, ALL, {}, [("replicas", "m3")]),
    "unchecked beside a dead member": (
        {"m2": SILENT, "m3": store(unchecked=[2])}, ALL, {}, [("member", "m2"), ("replicas", "m3")],
    ),
    "unchecked but empty": ({"m3": store(unchecked=[5])}, ALL, {}, []),
    "assignment not seen": ({"m3": store(revision=6)}, ALL, {}, [("replicas", "m3")]),
    "new chunks in flight": ({"m3": store(lacking={2: 9}, lacking_ms=9_000)}, ALL, {}, []),
    "failed": ({"m3": store(failed=[2], lacking={2: 1})}, ALL, {}, [("replicas", "m3")]),
    "failed, in an automatic wait": ({"m3": store(failed=[2])}, ALL, {"with_failed": False}, []),
    "removed holder": ({}, placed("m1", "m2", "gone"), {}, [("replicas", None)]),
    "more copies than members": ({}, placed(*VOTERS, copies=5), {}, []),
    "more copies than stay": ({}, placed("m1", "m2", leaving=["m3"]), {}, []),
    "rebalancing adds a replica": ({"m4": store(unchecked=[2])}, placed(*FOUR), {"voters": FOUR}, []),
    "unreadable state": ({}, None, {}, [("replicas", None)]),
    "0.6.0 with uploads": ({"m3": store(unchecked=None, lacking={2: 1}, lacking_ms=400)}, ALL, {}, []),
    "0.6.0 falls behind": (
        {"m3": store(unchecked=None, lacking={2: 1}, lacking_ms=4_000)}, ALL, {}, [("replicas", "m3")],
    ),
    "0.6.0 has just started": (
        {"m3": store(unchecked=None, lacking={2: 1, 3: 1, 4: 1})}, ALL, {}, [("replicas", "m3")],
    ),
}  # fmt: skip


@pytest.mark.parametrize(("changes", "placement", "options", "expected"), TABLE.values(), ids=TABLE)
def test_blockers(changes, placement, options, expected):
    assert [(each.kind, each.node) for each in found(changes, placement, **options)] == expected


def test_blocker_says_how_much_is_left_and_names_a_full_disk():
    [blocker] = found({"m3": store(unchecked=[2], capacity_bytes=10**9, free_bytes=5)}, ALL)
    assert "1 placement groups" in blocker.message
    assert "too full" in blocker.message
