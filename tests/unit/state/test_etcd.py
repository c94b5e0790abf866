"""The etcd key space: leases, compaction and limits. tests/etcd compares the rest with etcd itself."""

from __future__ import annotations

from random import Random

import pytest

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
    rows,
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


def test_lease_expiry_deletes_its_keys_unless_renewed(feeder: Feeder) -> None:
    """An expiry that was planned before a renewal has no effect."""
    feeder.ok(Grant(7, 10))
    feeder.ok(put(b"bound", 7))
    feeder.ok(put(b"free"))
    [expire] = feeder.due(feeder.now_ms + 10_000)
    feeder.now_ms += 9_000
    feeder.ok(Renew(7))
    feeder.now_ms += 1_000
    feeder.ok(expire)
    assert keys(feeder) == [b"bound", b"free"]
    feeder.now_ms += 9_000
    [expire] = feeder.due()
    feeder.ok(expire)
    assert keys(feeder) == [b"free"]
    [rejected] = feeder.do(put(b"late", 7))
    assert rejected == Rejected("not_found", etcd.NO_LEASE)


@pytest.mark.parametrize("lease", [0, 8])
def test_rewritten_key_leaves_its_old_lease(feeder: Feeder, lease: int) -> None:
    for command in (Grant(7, 10), Grant(8, 10), put(b"key", 7), put(b"key", lease), Revoke(7)):
        feeder.ok(command)
    assert keys(feeder) == [b"key"]


def test_new_leader_waits_a_full_ttl_before_expiring_a_lease(feeder: Feeder) -> None:
    """After an outage, the lease's owner needs a chance to renew it."""
    feeder.ok(Grant(7, 10))
    feeder.now_ms += 3_600_000
    assert feeder.due(leading_ms=9_999) == []
    assert len(feeder.due(leading_ms=10_000)) == 1


def test_long_leases_do_not_delay_short_ones(feeder: Feeder) -> None:
    """A new leader postpones long leases; if those filled the due list, short ones would never expire."""
    feeder.do(*(Grant(number, 3_600) for number in range(1, etcd.types.MAX_ENDING_PER_ROUND + 1)))
    feeder.now_ms += 3_600_000
    feeder.ok(Grant(7_000, 10))
    feeder.now_ms += 10_000
    [expire] = feeder.due(leading_ms=60_000)
    feeder.ok(expire)
    assert 7_000 not in feeder.ask(etcd.ListLeases()).ids


def fill(feeder: Feeder, prefix: bytes, count: int, lease: int = 0) -> None:
    for first in range(0, count, 100):
        puts = tuple(Put(b"%b%05d" % (prefix, first + each), b"v", lease) for each in range(100))
        feeder.ok(Txn((Branch(success=puts),)))


def delete(prefix: bytes) -> Txn:
    return Txn((Branch(success=(Remove(prefix, prefix + b"\xff"),)),))


def run_due(feeder: Feeder) -> None:
    while due := feeder.due():
        feeder.ok(*due)


@pytest.fixture
def small_bulk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apply, "MAX_BULK_DELETED", 800)


@pytest.mark.usefixtures("small_bulk")
def test_lease_with_too_many_keys_is_revoked_in_steps(feeder: Feeder) -> None:
    feeder.ok(Grant(7, 10))
    fill(feeder, b"a", 1_000, 7)
    feeder.ok(Revoke(7))
    assert len(keys(feeder)) == 200
    run_due(feeder)
    assert keys(feeder) == []


@pytest.mark.usefixtures("small_bulk")
def test_oversized_delete_is_rejected_atomically(feeder: Feeder) -> None:
    fill(feeder, b"0", 900)
    [rejected] = feeder.do(Txn((Branch(success=(Put(b"x"), Remove(b"0", b"9"))),)))
    assert isinstance(rejected, Rejected)
    assert len(keys(feeder)) == 900


@pytest.mark.usefixtures("small_bulk")
def test_large_deletes_of_one_entry_share_a_limit_and_stay_atomic(feeder: Feeder) -> None:
    feeder.ok(Grant(7, 10))
    for prefix, count, lease in ((b"a", 600, 0), (b"b", 600, 0), (b"c", 100, 0), (b"d", 600, 7)):
        fill(feeder, prefix, count, lease)
    results = feeder.do(delete(b"a"), delete(b"b"), delete(b"c"), Revoke(7))
    assert [isinstance(each, Rejected) for each in results] == [False, True, False, False]
    assert len(keys(feeder)) == 1_200
    before = feeder.ask(etcd.ListLeases()).revision
    run_due(feeder)
    assert len(keys(feeder)) == 600
    assert feeder.ask(etcd.ListLeases()).revision == before + 1
    deleted = feeder.ask(etcd.Changes(before + 1)).changes
    assert [(each.pair.key, each.prev.value) for each in deleted] == [
        (b"d%05d" % n, b"v") for n in range(600)
    ]


def test_past_revisions_match_a_model(feeder: Feeder) -> None:
    random, model, history = Random(1), {}, {}
    for number in range(60):
        key = b"%d" % random.randrange(8)
        step = Remove(key) if key in model and random.random() < 0.4 else Put(key, b"x" * (number % 3))
        revision = feeder.ok(Txn((Branch(success=(step,)),)))["revision"]
        model = {name: value for name, value in model.items() if name != key}
        history[revision] = model = model | ({key: step.value} if isinstance(step, Put) else {})
    for revision, expected in history.items():
        found = feeder.ask(etcd.Range(b"1", b"7", revision=revision, limit=3))
        inside = sorted(item for item in expected.items() if b"1" <= item[0] < b"7")
        assert [(pair.key, pair.value) for pair in found.pairs] == inside[:3]
        assert found.count == len(inside)


def test_compaction_keeps_readable_revisions_and_frees_the_rest(feeder: Feeder) -> None:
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


def test_open_ended_delete_may_be_combined_with_puts(feeder: Feeder) -> None:
    """A put that keeps the old value is the exception, because that value was just deleted."""
    feeder.do(put(b"a"), put(b"b"))
    everything = Remove(b"\0", b"\0")
    feeder.ok(Txn((Branch(success=(everything, Put(b"a", b"new"))),)))
    assert keys(feeder) == [b"a"]
    changes = feeder.ask(etcd.Changes(since=4)).changes
    assert [(change.pair.key, change.pair.version) for change in changes] == [(b"a", 0), (b"b", 0), (b"a", 1)]
    [rejected] = feeder.do(Txn((Branch(success=(everything, Put(b"a", keep_value=True))),)))
    assert rejected == Rejected("invalid", etcd.WRITTEN_TWICE)


def test_lease_id_may_be_negative(feeder: Feeder) -> None:
    """Clients generate random 64-bit ids, half of which are negative."""
    feeder.ok(Grant(-7, 10))
    feeder.ok(put(b"a", -7))
    feeder.ok(Revoke(-7))
    assert keys(feeder) == []


def test_branch_cannot_be_referenced_twice(feeder: Feeder) -> None:
    """Forty levels of doubled references would keep every member busy for days."""
    twice = [Branch(success=(Nested(place), Nested(place))) for place in range(1, 40)]
    [rejected] = feeder.do(Txn((*twice, Branch())))
    assert isinstance(rejected, Rejected)


@pytest.mark.slow
def test_trimming_keeps_up_with_writes(feeder: Feeder) -> None:
    """The leader calls `due` twice a second; one trim per call would let the state fill up."""
    for _ in range(10):
        feeder.do(*[put(b"a")] * 500)
    feeder.ok(Compact(5_001))
    assert feeder.due() == [Trim()] * etcd.MAX_TRIMS
    feeder.do(*feeder.due(), *feeder.due())
    assert feeder.due() == []


def test_maximum_limit_returns_all_keys(feeder: Feeder) -> None:
    """Clients pass the largest 64-bit integer to mean no limit, so adding 1 must not overflow."""
    feeder.ok(put(b"a"))
    done = feeder.ok(Txn((Branch(success=(Find(b"a", limit=etcd.NEWEST, sort_target="mod"),)),)))
    assert done["branches"][0]["outcomes"][0]["count"] == 1
    assert feeder.ask(etcd.Range(b"a", limit=etcd.NEWEST)).count == 1


def test_deletion_at_the_compacted_revision_can_be_watched(feeder: Feeder) -> None:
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


def test_put_and_delete_in_one_revision_are_two_changes(feeder: Feeder) -> None:
    """Nested branches allow this. Both changes have the previous revision's value as `prev`."""
    feeder.ok(put(b"a"))
    feeder.ok(Txn((
        Branch(success=(Nested(1), Nested(2))),
        Branch(success=(Put(b"a", b"new"),)),
        Branch(success=(Remove(b"a"),)),
    )))  # fmt: skip
    changes = feeder.ask(etcd.Changes(since=3)).changes
    assert [(change.pair.version, change.prev.value) for change in changes] == [(2, b"value"), (0, b"value")]


def test_page_of_changes_is_limited_by_size(feeder: Feeder) -> None:
    """A page of a thousand large values would take a gigabyte and stall the member."""
    for _ in range(6):
        feeder.ok(Txn((Branch(success=(Put(b"a", bytes(400_000)),)),)))
    pages, since = [], 2
    while (page := feeder.ask(etcd.Changes(since))).changes:
        pages.append([change.pair.mod for change in page.changes])
        since = page.revision + 1
    assert pages == [[2, 3, 4], [5, 6, 7]]


def test_ranges_history_and_leases_are_read_through_indexes(feeder: Feeder) -> None:
    db = storage.connect_reader(feeder.folder / storage.FILE_NAME)
    count_keys, select, values = rows.selection(rows.SEPARATE, Find(b"a", b"b", revision=1, limit=5), 2)

    def plan(statement, parameters):
        return [step[3] for step in db.execute(f"EXPLAIN QUERY PLAN {statement}", parameters)]

    for statement, parameters in (
        (queries._CHANGES, (1,)),
        (queries._PREVIOUS.format(value=rows.SEPARATE.value), (1, b"a")),
        (queries._LEASE, (1, 1)),
        (apply._BOUND, {"lease": 1, "limit": 1}),
        (select, values),
    ):
        steps = [step for step in plan(statement, parameters) if "etcd_rows" in step]
        assert steps
        assert all(step.startswith("SEARCH") for step in steps), steps
    assert any("COVERING INDEX etcd_live" in step for step in plan(count_keys, values))
    assert sum("TEMP B-TREE" in step for step in plan(select, values)) == 1  # Only superseded rows.
    db.close()


def test_shortcut_for_plain_puts_changes_no_result_or_row(feeders, monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome() -> object:
        feeder = feeders()
        enabled(feeder.machine)
        random = Random(1)
        results = feeder.do(Grant(7, 10))
        for _ in range(300):
            key = random.choice([b"a", b"b", b"c"])
            value = random.choice([b"", b"value"])
            step = random.choice(
                [Put(key, value), Put(key, value, 7), Put(key, keep_value=True), Remove(key)]
            )
            results += feeder.do(Txn((Branch(success=(step,)),), alone=random.random() < 0.5))
        return results, feeder.rows(), feeder.machine.state_hash

    with_shortcut = outcome()
    monkeypatch.setattr(Txn, "plain_put", None)
    assert outcome() == with_shortcut
