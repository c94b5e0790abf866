"""Entries that touch many rows leave the event loop, with the results that they would have on it."""

import asyncio
import itertools
import threading
import time
from concurrent.futures import wait
from contextlib import closing, contextmanager

import pytest

from raftos.consensus.driver import Driver
from raftos.consensus.replay import replayed_digest
from raftos.errors import Denied
from raftos.levels import LEVEL
from raftos.member.member import Member
from raftos.member.policy.etcd import check_lease
from raftos.node.checkpoints import checkpoint
from raftos.rpc.base import Identity
from raftos.state import dedup, disk_waits, storage
from raftos.state.background_apply import BackgroundApply
from raftos.state.digest import digest_of
from raftos.state.domain import MAX_LOOP_ROWS
from raftos.state.domains import agents, etcd, kv, members, sessions, tasks
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.tasks import queries
from raftos.state.machine import Applying
from raftos.state.storage import Checkpointing
from raftos.state.writer import MAX_UNSAVED_ROWS
from tests.unit.consensus.driver_harness import config, leading
from tests.unit.enabling import enabled
from tests.unit.node.write_ahead_log import wal_header

KEYS = MAX_LOOP_ROWS + 200
ARRAY = tasks.Submit(tasks.Spec(("true",)), count=1_000)


def txn(*steps, compare=()):
    return etcd.Txn((etcd.Branch(compare=compare, success=steps),))


def fill(feeder, keys=KEYS):
    enabled(feeder.machine)
    feeder.ok(etcd.Grant(7, 10))
    puts = [etcd.Put(b"k%05d" % number, b"value", 7) for number in range(keys)]
    feeder.do(*(txn(*puts[at : at + 100]) for at in range(0, keys, 100)))


def as_member(feeder):
    feeder.machine.write_behind = feeder.machine.applies_in_background = True


def entry(feeder, *commands):
    return feeder.entry(*((feeder.new_id(), command) for command in commands))


def apply_on_thread(feeder, *entries):
    """Returns the results, and how many rows were changed on the calling thread first."""
    db = feeder.machine._db
    before = db.total_changes
    with pytest.raises(Applying):
        feeder.apply(*entries)
    changed = db.total_changes - before
    wait([feeder.machine.background.outcome], 30)
    return feeder.apply(*entries), changed


@contextmanager
def sqlite_steps(feeder):
    hundreds = []
    feeder.machine._db.set_progress_handler(lambda: hundreds.append(1), 100)
    yield hundreds
    feeder.machine._db.set_progress_handler(None, 0)


BULK = {
    "delete": ([txn(etcd.Remove(b"k", b"l", prev=True))], 100),
    "smaller delete": ([txn(etcd.Remove(b"k", b"k02000"))], 100),
    "revoke": ([etcd.Revoke(7)], 100),
    "range": ([txn(etcd.Find(b"k", b"l"), etcd.Put(b"a"))], 100),
    "high limit": ([txn(etcd.Find(b"k", b"l", limit=KEYS), etcd.Put(b"a"))], 100),
    "many counts": ([txn(etcd.Find(b"k", b"l", limit=1), etcd.Put(b"a"))] * 10, 100),
    "comparison": ([txn(etcd.Put(b"a"), compare=(etcd.Compare(b"k", range_end=b"l"),))], 100),
    "large result": ([txn(etcd.Put(b"a", bytes(2**20))), txn(*[etcd.Find(b"a")] * 8)], 100),
    "arrays": ([ARRAY] * 8, MAX_LOOP_ROWS + 1_000),
}


@pytest.mark.parametrize("name", BULK)
def test_bulk_work_is_applied_on_a_thread_with_the_same_result(feeders, name):
    commands, max_changed = BULK[name]
    direct, member = feeders(), feeders()
    fill(direct)
    fill(member)
    as_member(member)
    for each in (direct, member):
        each.ok(kv.Put("unsaved", b""))
    commands = [kv.Put("before", b""), *commands, kv.Put("after", b"")]
    results, changed = apply_on_thread(member, entry(member, *commands))
    assert changed < max_changed
    assert results == direct.apply(entry(direct, *commands))
    assert member.machine.state_hash == direct.machine.state_hash
    assert digest_of(member.machine._db) == digest_of(direct.machine._db)


def test_large_batches_leave_the_event_loop_while_the_writer_waits_for_the_disk(feeders, monkeypatch):
    direct, member = feeders(), feeders()
    as_member(member)
    puts = [kv.Put(f"key-{number}", bytes(100)) for number in range(50)]
    monkeypatch.setattr(disk_waits, "SLOW_S", 0)
    monkeypatch.setattr(disk_waits, "RECENT_S", 600)
    monkeypatch.setattr(disk_waits, "_blocks_read", lambda: 0)
    for _ in range(2):  # Slow, but without reads.
        assert member.do(*puts) == direct.do(*puts)
    monkeypatch.setattr(disk_waits, "_blocks_read", itertools.count().__next__)
    for _ in range(2):
        assert member.do(puts[0]) == direct.do(puts[0])
    monkeypatch.setattr(disk_waits, "_blocks_read", lambda: 0)
    for _ in range(2):
        results, _ = apply_on_thread(member, entry(member, *puts))
        assert results == direct.apply(entry(direct, *puts))
    monkeypatch.setattr(disk_waits, "RECENT_S", 0)
    assert member.do(*puts) == direct.do(*puts)
    member.machine.save()
    assert digest_of(member.machine._db) == digest_of(direct.machine._db)


def test_large_batches_return_to_the_event_loop_once_their_pages_are_cached(feeders, monkeypatch):
    member = feeders()
    as_member(member)
    puts = [kv.Put(f"key-{number}", bytes(100)) for number in range(50)]
    monkeypatch.setattr(disk_waits, "SLOW_S", 0)
    monkeypatch.setattr(disk_waits, "RECENT_S", 600)
    monkeypatch.setattr(disk_waits, "CACHED_BATCHES", 2)
    reading = itertools.count().__next__
    monkeypatch.setattr(disk_waits, "_blocks_read", reading)
    member.do(puts[0])
    monkeypatch.setattr(disk_waits, "SLOW_S", 600)  # Even a quick read restarts the count.
    for blocks_read in (int, reading, int, int):
        monkeypatch.setattr(disk_waits, "_blocks_read", blocks_read)
        member.do(puts[0])  # Small batches prove nothing.
        apply_on_thread(member, entry(member, *puts))
    assert all(type(each).__name__ == "Ok" for each in member.do(*puts))


def test_many_sessions_among_many_nodes_are_checked_on_a_thread(feeder):
    enabled(feeder.machine)
    feeder.do(*(agents.Register(1, f"id-{number}", f"n{number}") for number in range(310)))
    as_member(feeder)
    [results], _ = apply_on_thread(feeder, entry(feeder, *[sessions.OpenSession(unenforced=True)] * 10))
    assert [b"no node can run" in each for each in results] == [True] * 10


def test_delete_is_invisible_until_it_is_applied(feeder):
    def count():
        return feeder.machine.local_reader().query(etcd.Range(b"k", b"l", count_only=True)).count

    fill(feeder)
    as_member(feeder)
    delete = entry(feeder, txn(etcd.Remove(b"k", b"l")))
    with pytest.raises(Applying):
        feeder.apply(delete)
    wait([feeder.machine.background.outcome], 30)
    assert count() == KEYS
    feeder.apply(delete)
    assert count() == 0


def test_requests_are_remembered_across_the_thread_without_reading_them_again(feeder, monkeypatch):
    enabled(feeder.machine)
    as_member(feeder)
    earlier, bulk = entry(feeder, ARRAY), entry(feeder, *[ARRAY] * 4)
    first = feeder.apply(earlier)
    with monkeypatch.context() as patch:
        patch.delattr(dedup, "split_ids")
        second, _ = apply_on_thread(feeder, bulk)
    assert feeder.apply(earlier, bulk) == first + second
    feeder.machine.check()


def test_thread_does_not_copy_the_request_ids(feeder):
    enabled(feeder.machine)
    as_member(feeder)
    feeder.ok(ARRAY)
    known = feeder.machine._writer.requests.known
    apply_on_thread(feeder, entry(feeder, *[ARRAY] * 4))
    assert feeder.machine._writer.requests.known is known


@pytest.mark.parametrize("failing", ["tasks", "machine"], ids=["while it applies", "while it saves"])
def test_failed_thread_leaves_the_request_ids_as_they_were(feeders, monkeypatch, failing):
    def connect(path, real=storage.connect):
        (db := real(path)).execute("PRAGMA temp.max_page_count = 8")
        db.execute("CREATE TEMP TABLE small (content)")
        db.execute(
            f"CREATE TEMP TRIGGER fill BEFORE {'INSERT' if failing == 'tasks' else 'UPDATE'} ON {failing} "  # noqa: S608
            "BEGIN INSERT INTO small VALUES (zeroblob(1000000)); END"
        )
        return db

    feeder, other = feeders(), feeders()
    earlier, *batch = (entry(feeder, *each) for each in ([ARRAY], [kv.Put("key", b"")], [ARRAY] * 4))
    for each in (feeder, other):
        enabled(each.machine)
        each.apply(earlier)
    as_member(feeder)
    monkeypatch.setattr(storage, "connect", connect)
    with pytest.raises(storage.CannotApply, match="full"):
        apply_on_thread(feeder, *batch)
    monkeypatch.undo()
    feeder.machine.check()
    assert apply_on_thread(feeder, *batch, earlier)[0] == other.apply(*batch, earlier)
    assert feeder.machine.state_hash == other.machine.state_hash


def test_ordinary_entries_stay_on_the_loop_and_leave_few_rows_unsaved(feeder):
    enabled(machine := feeder.machine)
    as_member(feeder)
    feeder.do(*(txn(etcd.Put(b"%d" % number, b"value")) for number in range(2_000)))
    for _ in range(10):
        feeder.ok(ARRAY)
        assert (machine.applied_index - machine.saved_index) * 1_000 <= MAX_UNSAVED_ROWS


def test_cancelling_does_not_scan_the_cancelled_tasks(feeder):
    enabled(feeder.machine)
    array = feeder.ok(tasks.Submit(ARRAY.spec, count=1_000, more=True))["id"]
    feeder.do(*[tasks.Extend(array, count=1_000, more=True)] * 7, tasks.Cancel(array))
    costs = []
    for _ in range(6):
        with sqlite_steps(feeder) as steps:
            feeder.ok(tasks.Settle(int(array)))
        costs.append(len(steps))
    assert costs[-1] < 1.05 * costs[0]


@pytest.mark.parametrize("limit", [2, 100])
def test_round_of_cancellations_is_bounded_and_starts_with_the_smallest(feeder, monkeypatch, limit):
    monkeypatch.setattr(queries, "ENDED_PER_ROUND", 1_500)
    monkeypatch.setattr(queries, "SETTLED_PER_ROUND", limit)
    enabled(feeder.machine)
    arrays = []
    for count in (1_000, 1_000, 1):
        arrays.append(array := feeder.ok(tasks.Submit(ARRAY.spec, count=1_000, more=True))["id"])
        feeder.do(tasks.Extend(array, count=count), tasks.Cancel(array))
    assert feeder.due() == [tasks.Settle(int(arrays[2])), tasks.Settle(int(arrays[0]))]


def test_compaction_does_not_scan_later_history(feeder):
    fill(feeder)
    feeder.do(etcd.Compact(2), etcd.Revoke(7))
    with sqlite_steps(feeder) as steps:
        feeder.ok(etcd.Trim())
    assert 100 * len(steps) < KEYS


@pytest.mark.parametrize("foreign", [b"a", b"l", b"n"])
def test_access_to_a_lease_is_checked_without_reading_each_key(feeder, foreign):
    fill(feeder, 500)
    feeder.ok(txn(etcd.Put(b"m", lease=7)))
    who = Identity("ann", grants=Grants(restricted=True, write=("etcd:k", "etcd:m")))
    with sqlite_steps(feeder) as steps:
        check_lease(feeder.machine._db, who, etcd.Renew(7))
    assert 100 * len(steps) < 500
    feeder.ok(txn(etcd.Put(foreign, lease=7)))
    with pytest.raises(Denied):
        check_lease(feeder.machine._db, who, etcd.Renew(7))


async def test_member_and_its_replay_delete_on_a_thread(tmp_path, monkeypatch):
    def new_driver(*given):
        opened.append(given[-1])
        return Driver(*given)

    opened, threads, delete = [], [], etcd.apply._Writer.delete
    monkeypatch.setattr("raftos.state.domain.MAX_LOOP_ROWS", 50)
    monkeypatch.setattr(
        etcd.apply._Writer, "delete", lambda *given: threads.append(threading.get_ident()) or delete(*given)
    )
    commands = [members.Register("m1", "n1", "", "", "", LEVEL)]
    commands += [txn(*(etcd.Put(b"k%d" % n) for n in range(60))), txn(etcd.Remove(b"k", b"l"))]
    async with leading(tmp_path, new_driver) as (driver, machine):
        with closing(Member(config(tmp_path), driver, machine)) as member:
            for command in commands:
                await member.submit_own(command, time.monotonic() + 30)
            digest, _ = await replayed_digest(opened[0], member.config.cluster_id, machine.applied_index)
            assert digest == digest_of(machine._db)
    assert len(threads) == 2
    assert threading.get_ident() not in threads


async def test_bulk_work_does_not_count_as_a_lost_leader(tmp_path, monkeypatch):
    may_end, run = threading.Event(), BackgroundApply._run
    monkeypatch.setattr("raftos.state.domain.MAX_LOOP_ROWS", 50)
    monkeypatch.setattr(BackgroundApply, "_run", lambda self: may_end.wait(30) and run(self))
    async with leading(tmp_path) as (driver, machine):
        with closing(Member(config(tmp_path), driver, machine)) as member:
            await member.submit_own(members.Register("m1", "n1", "", "", "", LEVEL), time.monotonic() + 30)
            submitting = asyncio.create_task(member.submit_own(ARRAY, time.monotonic() + 30))
            async with asyncio.timeout(30):
                while not (machine.is_applying and member.reads.age_ms()):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.01)
            within_grace_ms = member.reads.out_of_contact_ms()
            monkeypatch.setattr("raftos.member.reads.APPLY_GRACE_MS", 0)
            after_grace_ms = member.reads.out_of_contact_ms()
            may_end.set()
            await submitting
    assert within_grace_ms == 0 < after_grace_ms


async def test_wal_restart_does_not_count_as_a_lost_leader(tmp_path, monkeypatch):
    async with leading(tmp_path) as (driver, machine):
        with closing(Member(config(tmp_path), driver, machine)) as member:
            await member.register()
            await member.submit_own(kv.Put("a", b""), time.monotonic() + 30)
            monkeypatch.setattr(member.reads, "age_ms", lambda: 6_000)
            with machine.writer_paused():
                assert member.reads.out_of_contact_ms() == 0
            assert member.reads.out_of_contact_ms() == 6_000


@pytest.mark.real_time
async def test_driver_times_the_waits_for_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_waits, "SLOW_S", 1e-9)
    monkeypatch.setattr(disk_waits, "RECENT_S", 600)
    monkeypatch.setattr(disk_waits, "_blocks_read", itertools.count().__next__)
    async with leading(tmp_path) as (driver, machine):
        with closing(Member(config(tmp_path), driver, machine)) as member:
            await member.register()
            await member.submit_own(kv.Put("small", b""), time.monotonic() + 30)
            before = machine._db
            await member.submit_own(kv.Put("large", bytes(5_000)), time.monotonic() + 30)
            assert machine._db is not before


async def test_end_of_bulk_work_is_noticed_without_a_tick(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.state.domain.MAX_LOOP_ROWS", 50)
    async with leading(tmp_path) as (driver, machine):
        with closing(Member(config(tmp_path), driver, machine)) as member:
            await member.submit_own(members.Register("m1", "n1", "", "", "", LEVEL), time.monotonic() + 30)
            driver._timer.cancel()
            before = machine._db
            await asyncio.wait_for(member.submit_own(ARRAY, time.monotonic() + 30), 30)
            assert machine._db is not before


@pytest.mark.parametrize("options", [{"limit": 1}, {"count_only": True}])
def test_range_that_mostly_counts_stays_on_the_loop(feeder, options):
    fill(feeder)
    as_member(feeder)
    feeder.ok(txn(etcd.Find(b"k", b"l", **options), etcd.Put(b"a")))
    assert not feeder.machine.is_applying


def start_two_batches(feeder):
    """Returns two bulk entries. The first is on the thread."""
    enabled(machine := feeder.machine)
    as_member(feeder)
    entries = [(machine.applied_index + at, entry(feeder, *[ARRAY] * 4)) for at in (1, 2)]
    with pytest.raises(Applying):
        machine.apply(entries[:1])
    wait([machine.background.outcome], 30)
    return entries


async def test_wal_is_restarted_between_consecutive_batches(feeder, monkeypatch):
    monkeypatch.setattr("raftos.state.storage.wal_limit_bytes", lambda _: 1)
    machine, entries = feeder.machine, start_two_batches(feeder)
    before, running = wal_header(machine), asyncio.create_task(checkpoint(machine))
    while not (machine.is_save_urgent or running.done()):
        await asyncio.wait([running], timeout=0.001)
    with machine.writer_paused():  # The end of an overlapping pause must not resume the writer.
        pass
    with pytest.raises(Checkpointing):
        machine.apply(entries)
    await running
    assert wal_header(machine) != before
    with pytest.raises(Applying):
        machine.apply(entries)
    wait([machine.background.outcome], 30)
    assert [len(each) for each in machine.apply(entries)] == [4, 4]


def test_view_is_opened_between_consecutive_batches(feeder):
    machine, entries, views = feeder.machine, start_two_batches(feeder), []
    assert machine.request_view(entries[0][0], views.append)
    with pytest.raises(Applying):
        machine.apply(entries)
    wait([machine.background.outcome], 30)
    with closing(views[0]) as view:
        assert view.digest() == digest_of(machine._db)
    machine.apply(entries)
