"""Whether another member may stop, and whether one is ready: a table row for each rule."""

from random import Random

import pytest

from raftos.member.health.maintenance import Placement, Poll, blockers, removal_blocker
from raftos.member.health.readiness import link_obstacle, new_store_obstacle, restart_obstacle
from raftos.member.health.reports import Reading
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import Tiers
from raftos.state.domains.files import GroupHolders, Keeper
from tests.unit.health_reports import VOTERS, A, alarm_inputs, report

FOUR = (*VOTERS, "m4")
SILENT = None


def store(**fields):
    return {"store": StoreReport(**{"revision": 7, "unchecked": [], **fields})}


def placed(*holders, copies=3, leaving=()):
    stores = [Keeper(each, "", 1, leaving=True) for each in leaving]
    return Placement([GroupHolders(2, copies, holders, (), 7)], stores, 7)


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
    "report on a newer placement": ({"m3": store(revision=8)}, ALL, {}, [("replicas", "m3")]),
    "new chunks in flight": ({"m3": store(lacking={2: 9}, lacking_ms=9_000)}, ALL, {}, []),
    "failed": ({"m3": store(failed=[2], lacking={2: 1})}, ALL, {}, [("replicas", "m3")]),
    "failed, in an automatic wait": ({"m3": store(failed=[2])}, ALL, {"with_failed": False}, []),
    "removed holder": ({}, placed("m1", "m2", "gone"), {}, [("replicas", None)]),
    "more copies than members": ({}, placed(*VOTERS, copies=5), {}, []),
    "more copies than stay": ({}, placed("m1", "m2", leaving=["m3"]), {}, []),
    "rebalancing adds a replica": ({"m4": store(unchecked=[2])}, placed(*FOUR), {"voters": FOUR}, []),
    "unreadable state": ({}, None, {}, [("replicas", None)]),
}  # fmt: skip


@pytest.mark.parametrize(("changes", "placement", "options", "expected"), TABLE.values(), ids=TABLE)
def test_blockers(changes, placement, options, expected):
    assert [(each.kind, each.node) for each in found(changes, placement, **options)] == expected


def test_blocker_says_how_much_is_left_and_names_a_full_disk():
    [blocker] = found({"m3": store(unchecked=[2], capacity_bytes=10**9, free_bytes=5)}, ALL)
    assert "1 placement groups" in blocker.message
    assert "too full" in blocker.message


def poll_of(changes, placement, voters=VOTERS):
    """The poll of m1."""
    reports = {
        each: report({5_000: A}, **{"linked": voters} | store() | changes.get(each, {}))
        for each in voters
        if changes.get(each, {}) is not SILENT
    }
    return Poll("m1", voters, voters, {}, placement, reports)


PAIR = placed("m1", "m2", copies=2)
FULL = {"failed": [2], "capacity_bytes": 10**9}
LOST = store(failed=[2], lost=[2])
EMPTY = store(unchecked=[2], is_empty=True)
UNMOUNTED = store(failed=[2], lost=[], hides_chunks=True)
NEW_STORES = {
    "filled": ({}, ALL, None),
    "no files": ({"m3": SILENT}, Placement(), None),
    "unassigned beside a missed poll": ({"m3": SILENT}, placed("m2", "m3"), "assign"),
    "dead replica node": ({"m3": SILENT}, ALL, "node remove m3"),
    "dead member without replicas": ({"m3": SILENT}, PAIR, None),
    "another member refills": ({"m2": store(unchecked=[2])}, ALL, "m2 has 1"),
    "no room": ({"m1": store(**FULL, lost=[])}, ALL, "enlarge"),
    "no room, but others took over": ({"m1": store(**FULL, lost=[])}, placed("m2", "m3", copies=2), None),
    "full cold disk": ({"m1": store(**FULL, lost=[], tiers=Tiers(0, 0, 0, "delete X"))}, ALL, "delete X"),
    "lost": ({"m1": LOST, "m2": LOST}, PAIR, None),
    "lost, unless a silent member has it": ({"m1": LOST, "m3": SILENT}, PAIR, "node remove m3"),
    "lost, unless a cold disk has it": ({"m1": LOST, "m3": store(hides_chunks=True)}, PAIR, "mount"),
    "restore": (dict.fromkeys(VOTERS, EMPTY), ALL, None),
    "restore beside a silent member": ({"m1": EMPTY, "m2": EMPTY, "m3": SILENT}, PAIR, "m3"),
    "own cold disk is offline": ({"m1": UNMOUNTED}, ALL, "mount"),
    "all cold disks are offline": (dict.fromkeys(VOTERS, UNMOUNTED), ALL, "mount"),
    "offline beside a silent member": ({"m1": UNMOUNTED, "m2": UNMOUNTED, "m3": SILENT}, ALL, "m3"),
}


@pytest.mark.parametrize(("changes", "placement", "expected"), NEW_STORES.values(), ids=NEW_STORES)
def test_new_store(changes, placement, expected):
    reason = new_store_obstacle(poll_of(changes, placement))
    assert expected in reason if expected else reason is None


def check_members(poll):
    readings = {each: Reading(report) for each, report in poll.reports.items()}
    return blockers(alarm_inputs(voters=poll.voters, readings=readings), poll.member_ids, poll.placement)


def check_removal(poll):
    return removal_blocker("leaving", poll.placement.groups, poll.stores, {}, down=["m3"])


def random_poll(random):
    voters = (*FOUR, "m5")[: random.randint(3, 5)]
    troubles = [LOST, EMPTY, store(**FULL, lost=[]), store(revision=6), store(hides_chunks=True)]
    usual = random.choice(({}, {}, {}, LOST, EMPTY, UNMOUNTED))
    changes = {}
    for each in voters:
        unlinked = [peer for peer in voters if peer != each and random.random() < 0.05]
        changes[each] = {
            **(random.choice(troubles) if random.random() < 0.3 else usual),
            "unlinked": unlinked,
            "linked": [peer for peer in voters if peer not in {each, *unlinked}],
            "is_starting": random.random() < 0.4,
        }
    holders = random.sample(voters, random.randint(2, len(voters)))
    leaving = random.sample(voters, random.randint(0, 1))
    return poll_of(changes, placed(*holders, copies=random.randint(1, 5), leaving=leaving), voters)


@pytest.mark.parametrize("polls", [100, pytest.param(3_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "check", [check_members, check_removal, new_store_obstacle, restart_obstacle, link_obstacle]
)
def test_missing_report_never_turns_wait_into_go(check, polls):
    """The reports are removed one after another, in a random order."""
    random = Random(0)
    outcomes = set()
    for _ in range(polls):
        poll = random_poll(random)
        waited = False
        for each in (None, *random.sample(poll.voters[1:], len(poll.voters) - 1)):
            poll.reports.pop(each, None)
            waits = bool(check(poll))
            assert waits or not waited, f"without the report of {each}"
            waited = waits
            outcomes.add(waits)
    assert outcomes == {True, False}
