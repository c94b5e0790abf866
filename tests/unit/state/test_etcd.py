"""The key space of etcd: leases, and what may be forgotten. tests/etcd compares the rest with etcd itself."""

from __future__ import annotations

import pytest

from raftos.control import expiry
from raftos.control.view import View
from raftos.state import storage
from raftos.state.command import Rejected
from raftos.state.domains import etcd
from raftos.state.domains.etcd import (
    Branch,
    Compact,
    Find,
    Grant,
    Nested,
    Put,
    Remove,
    Renew,
    Revoke,
    Trim,
    Txn,
    apply,
    queries,
)
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder


@pytest.fixture(autouse=True)
def level(feeder: Feeder) -> None:
    enabled(feeder.machine)


def put(key: bytes, lease: int = 0) -> Txn:
    return Txn((Branch(success=(Put(key, b"value", lease),)),))


def keys(feeder: Feeder, revision: int = 0) -> list[bytes]:
    return [pair.key for pair in feeder.ask(etcd.Range(b"\0", b"\0", revision=revision)).pairs]


def test_the_keys_of_a_lease_go_with_it(feeder: Feeder) -> None:
    """Renewed it lasts its whole time again; the plan of a moment ago ends nothing that was renewed since."""
    feeder.ok(Grant(7, 10))
    feeder.ok(put(b"bound", 7))
    feeder.ok(put(b"free"))
    [over] = feeder.due(feeder.now_ms + 10_000)
    feeder.now_ms += 9_000
    feeder.ok(Renew(7))
    feeder.now_ms += 1_000
    feeder.ok(over)
    assert keys(feeder) == [b"bound", b"free"]
    feeder.now_ms += 9_000
    [over] = feeder.due()
    feeder.ok(over)
    assert keys(feeder) == [b"free"]
    [refused] = feeder.do(put(b"late", 7))
    assert refused == Rejected("not_found", etcd.NO_LEASE)


def test_no_lease_ends_before_its_owner_could_renew_it(feeder: Feeder) -> None:
    """After an outage the present leader waits for as long as the lease lasts."""
    feeder.ok(Grant(7, 10))
    due = tuple(feeder.due(feeder.now_ms + 3_600_000))
    assert due
    assert expiry.plan(View(leading_ms=9_999, down_after_ms=5_000, due=due)) == []
    assert expiry.plan(View(leading_ms=10_000, down_after_ms=5_000, due=due)) == list(due)


def test_long_leases_hold_up_no_short_one(feeder: Feeder) -> None:
    """A new leader leaves them for their whole time. Were they all it sees, no dead primary was noticed."""
    feeder.do(*(Grant(number, 3_600) for number in range(1, etcd.MAX_ENDING + 1)))
    feeder.now_ms += 3_600_000
    feeder.ok(Grant(7_000, 10))
    feeder.now_ms += 10_000
    due = tuple(feeder.due())
    [over] = expiry.plan(View(leading_ms=60_000, down_after_ms=5_000, due=due))
    feeder.ok(over)
    assert 7_000 not in feeder.ask(etcd.ListLeases()).ids


def test_a_lease_with_very_many_keys_ends_in_steps(feeder: Feeder) -> None:
    """No command touches more rows than it may; meanwhile nothing new is bound to the lease."""
    feeder.ok(Grant(7, 10))
    for first in range(0, 1_000, 100):
        feeder.ok(Txn((Branch(success=tuple(Put(b"%03d" % (first + each), b"", 7) for each in range(100))),)))
    feeder.ok(Revoke(7))
    assert len(keys(feeder)) == 1_000 - etcd.MAX_DELETED
    while due := feeder.due():
        for command in due:
            feeder.ok(command)
    assert keys(feeder) == []


def test_a_deletion_is_made_whole_or_not_at_all(feeder: Feeder) -> None:
    """One that covers too many keys is refused, and every key is still there."""
    for first in range(0, 500, 100):
        feeder.ok(Txn((Branch(success=tuple(Put(b"%03d" % (first + each)) for each in range(100))),)))
    [refused] = feeder.do(Txn((Branch(success=(Put(b"x"), Remove(b"0", b"9"))),)))
    assert isinstance(refused, Rejected)
    assert len(keys(feeder)) == 500


def test_compaction_keeps_what_can_still_be_read(feeder: Feeder) -> None:
    """The newest state and that of the compacted revision; the rows before go, and give their bytes back."""
    for _ in range(3):
        feeder.ok(put(b"a"))
    feeder.ok(put(b"b"))
    feeder.ok(Txn((Branch(success=(Remove(b"b"),)),)))
    kept = feeder.machine.tallies["state.bytes"]
    feeder.ok(Compact(5))
    [trim] = feeder.due()
    assert trim == Trim()
    feeder.ok(trim)
    assert feeder.due() == []
    assert feeder.machine.tallies["state.bytes"] < kept
    assert keys(feeder, revision=5) == [b"a", b"b"]
    assert keys(feeder) == [b"a"]
    assert feeder.ask(etcd.Changes(since=2)).compacted == 5
    assert [change.pair.version for change in feeder.ask(etcd.Changes(since=5)).changes] == [1, 0]


def test_everything_is_replaced_at_once(feeder: Feeder) -> None:
    """A deletion of all keys from one on may come with new ones, but not with one that keeps what it was."""
    feeder.do(put(b"a"), put(b"b"))
    everything = Remove(b"\0", b"\0")
    feeder.ok(Txn((Branch(success=(everything, Put(b"a", b"new"))),)))
    assert keys(feeder) == [b"a"]
    changes = feeder.ask(etcd.Changes(since=4)).changes
    assert [(change.pair.key, change.pair.version) for change in changes] == [(b"a", 0), (b"b", 0), (b"a", 1)]
    [refused] = feeder.do(Txn((Branch(success=(everything, Put(b"a", keep_value=True))),)))
    assert refused == Rejected("invalid", etcd.WRITTEN_TWICE)


def test_a_lease_may_have_a_negative_id(feeder: Feeder) -> None:
    """Programs make ids of 64 bits, and half of those are."""
    feeder.ok(Grant(-7, 10))
    feeder.ok(put(b"a", -7))
    feeder.ok(Revoke(-7))
    assert keys(feeder) == []


def test_no_branch_stands_for_two_steps(feeder: Feeder) -> None:
    """Forty that do, one in the other, would keep every member busy for days."""
    twice = [Branch(success=(Nested(place), Nested(place))) for place in range(1, 40)]
    [refused] = feeder.do(Txn((*twice, Branch())))
    assert isinstance(refused, Rejected)


def test_history_goes_as_fast_as_it_comes(feeder: Feeder) -> None:
    """The leader asks twice a second what is due: one command each time would let the state fill up."""
    for _ in range(10):
        feeder.do(*[put(b"a")] * 500)
    feeder.ok(Compact(5_001))
    assert feeder.due() == [Trim()] * etcd.MAX_TRIMS
    feeder.do(*feeder.due(), *feeder.due())
    assert feeder.due() == []


def test_the_largest_limit_is_none(feeder: Feeder) -> None:
    """Programs write so that they want everything; it was a bug in a transaction, and a failure in a read."""
    feeder.ok(put(b"a"))
    done = feeder.ok(Txn((Branch(success=(Find(b"a", limit=etcd.NEWEST, sort_target="mod"),)),)))
    assert done["branches"][0]["outcomes"][0]["count"] == 1
    assert feeder.ask(etcd.Range(b"a", limit=etcd.NEWEST)).count == 1


def test_a_deletion_can_be_watched_from_its_own_revision_on(feeder: Feeder) -> None:
    """Also once everything before it is compacted; etcd called it a bug where it was missing."""
    feeder.ok(put(b"a"))
    feeder.ok(Txn((Branch(success=(Remove(b"a"),)),)))
    feeder.ok(Compact(3))
    while due := feeder.due():
        feeder.ok(*due)
    assert [change.pair.mod for change in feeder.ask(etcd.Changes(since=3)).changes] == [3]
    feeder.ok(put(b"b"))
    feeder.ok(Compact(4))
    feeder.ok(Trim())
    assert [row[0] for row in feeder.rows()["etcd_rows"]] == [4]


def test_a_key_put_and_deleted_at_once_is_told_as_two_changes(feeder: Feeder) -> None:
    """Nested branches may do that in one revision. Both changes have the key as it was before it."""
    feeder.ok(put(b"a"))
    feeder.ok(Txn((
        Branch(success=(Nested(1), Nested(2))),
        Branch(success=(Put(b"a", b"new"),)),
        Branch(success=(Remove(b"a"),)),
    )))  # fmt: skip
    changes = feeder.ask(etcd.Changes(since=3)).changes
    assert [(change.pair.version, change.prev.value) for change in changes] == [(2, b"value"), (0, b"value")]


def test_large_changes_come_a_few_at_a_time(feeder: Feeder) -> None:
    """A thousand at once took a gigabyte, and a minute in which the member answered nothing else."""
    for _ in range(6):
        feeder.ok(Txn((Branch(success=(Put(b"a", bytes(400_000)),)),)))
    pages, since = [], 2
    while (page := feeder.ask(etcd.Changes(since))).changes:
        pages.append([change.pair.mod for change in page.changes])
        since = page.revision + 1
    assert pages == [[2, 3, 4], [5, 6, 7]]


def test_history_is_read_through_indexes(feeder: Feeder) -> None:
    """A watch that resumes, and a lease that ends, read no rows but their own, however many there are."""
    db = storage.connect_reader(feeder.folder / storage.FILE_NAME)
    for statement, values in ((queries._CHANGES, (1, 1)), (queries._LEASE, (1, 1)), (apply._BOUND, (1,))):
        plan = db.execute(f"EXPLAIN QUERY PLAN {statement}", values).fetchall()
        steps = [step[3] for step in plan if "etcd_rows" in step[3] or "old" in step[3]]
        assert steps
        assert all(step.startswith("SEARCH") for step in steps), steps
    db.close()
