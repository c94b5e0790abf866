"""A machine that commits late ends with the same tables as one that commits every entry."""

import asyncio
import random
import time
from contextlib import closing

import pytest

from raftos.consensus.saves import PAUSE_S, RETRY_S, SAVE_INTERVAL_S, SaveSchedule
from raftos.errors import InvalidInput, NotFound, NotReady, StartupError
from raftos.rpc.base import MEMBER
from raftos.state import events, reader, row_buffer, storage, writer
from raftos.state.domains import chat, kv
from raftos.state.machine import CannotApply
from tests.unit.api.harness import run
from tests.unit.enabling import enabled
from tests.unit.filling import full_disk
from tests.unit.state.feeder import refuse_commits
from tests.unit.state.state_copies import incoming


def any_chat_command(rng, text):
    sequence, keep_ms = rng.randint(1, 9), rng.choice([5, 5, 1000])
    weights = {
        chat.Post("r", "ann", text, rng.choice([None, None, sequence]), "ann"): 30,
        chat.Create("r", keep_ms=keep_ms): 9,
        chat.Trim("r", rng.choice([sequence, 999])): 12,
        chat.SetRetention("r", keep_ms=keep_ms): 2,
        chat.Edit("r", sequence, text, "ann"): 2,
        chat.Redact("r", sequence, "ann"): 2,
        chat.Mark("r", "ann", sequence): 2,
        chat.Archive("r"): 1,
        chat.Reopen("r"): 4,
        chat.Delete("r"): 2,
    }
    return rng.choices([*weights], [*weights.values()])[0]


def any_command(rng, reader, now_ms):
    key, value = rng.choice(["a", "é", "lock/a"]), rng.randbytes(rng.choice([0, 2, 800, 801, 5_000]))
    if rng.random() < 0.1 and (due := reader.due(now_ms)):
        return rng.choice(due)
    if rng.random() < 0.5:
        return any_chat_command(rng, key)
    if rng.random() < 0.3:
        return rng.choice(
            [kv.Increment("a", rng.randrange(-99, 99)), kv.Put("a", b"9".rjust(len(value)), ttl_ms=50)]
        )
    if rng.random() < 0.5:
        return kv.Put(key, value, ttl_ms=rng.choice([None, 50]))
    token = next((each.revision for each in reader.query(kv.List("lock/")).items), 1)
    return rng.choice(
        [
            kv.Put(key, value, expect_version=rng.randrange(4)),
            kv.Lock("a", value, 50),
            kv.Renew("a", token, 70),
            kv.Unlock("a", token),
            kv.Delete(key),
            kv.DeletePrefix(key),
            kv.Touch(key, ttl_ms=70),
            kv.Txn(writes=(kv.TxnPut(key, value),)),
        ]
    )


def test_only_saved_entries_are_durable_or_visible_to_other_connections(feeders):
    state = feeders()
    machine = state.machine
    machine.write_behind = True
    state.do(kv.Put("a", b"1"))
    local = machine.local_reader()
    with closing(machine.reader()) as other:
        with local.together():
            assert local.query(kv.Get("a")).value == b"1"
        with pytest.raises(NotFound):
            other.query(kv.Get("a"))
        assert machine.applied_index == 1
        assert machine.sync() == 0
        machine.save()
        assert other.query(kv.Get("a")).value == b"1"
        assert machine.sync() == 1


@pytest.mark.parametrize("seed", range(5))
def test_failed_saves_rollbacks_and_crashes_lose_nothing(feeders, seed):
    rng, plain, late, log, told = (
        random.Random(seed),
        feeders(max_requests=8),
        feeders(max_requests=8),
        [],
        [],
    )
    expected = []
    enabled(plain.machine)
    enabled(late.machine)
    plain.machine.on_events(expected.extend)
    plain.machine._commands.buffered.clear()
    plain_reader = plain.machine.local_reader()
    for index in range(1, 150):
        machine = late.machine
        if not machine.write_behind:
            machine.write_behind = True
            machine.on_events(told.extend)
        plain.now_ms += 10
        commands = [any_command(rng, plain_reader, plain.now_ms) for _ in range(rng.randint(1, 4))]
        log.append((index, plain.entry(*[(plain.new_id(), each) for each in commands])))
        fault = rng.choice(["none", "none", "none", "read", "save", "full disk", "rollback", "crash"])
        if fault == "full disk" and machine.saved_index < machine.applied_index:
            machine._db.set_authorizer(refuse_commits)
            assert machine.try_save()
            assert machine.tallies == plain.machine.tallies
            with pytest.raises(CannotApply):
                machine.apply(log[-1:])
            assert machine.local_reader().query(kv.List()) == plain_reader.query(kv.List())
            machine._db.set_authorizer(None)
        assert machine.apply(log[-1:]) == plain.machine.apply(log[-1:])
        if fault == "save":
            machine.check()
        elif fault == "read":
            assert machine.local_reader().query(kv.List()) == plain_reader.query(kv.List())
        elif fault == "rollback":  # As SQLite does by itself on some errors.
            machine._db.rollback()
        elif fault == "crash":
            late.reopen()
            assert late.machine.applied_index == machine.saved_index
            late.machine.apply(log[machine.saved_index :])
    late.machine.check()
    assert late.rows() == plain.rows()
    assert told == expected
    assert late.machine.state_hash == plain.machine.state_hash


def test_post_to_a_recent_room_runs_no_statement(feeders):
    state, statements = feeders(), []
    enabled(state.machine).write_behind = True
    state.do(chat.Create("r"), *[chat.Post("r", "ann", "early")] * 2)
    state.machine._db.set_trace_callback(statements.append)
    state.do(chat.Post("r", "ann", "late"))
    assert not statements
    assert [each.sequence for each in state.machine.local_reader().query(chat.Search("late")).items] == [3]
    state.machine.check()


def test_counter_expires_although_it_keeps_changing(feeder):
    enabled(feeder.machine)
    feeder.do(kv.Put("busy", b"0", ttl_ms=50), kv.Put("renewed", b"0", ttl_ms=50))
    feeder.now_ms += 100
    due = feeder.due()
    feeder.do(kv.Increment("busy"), kv.Put("renewed", b"0", ttl_ms=50), *due)
    assert [each.key for each in feeder.ask(kv.List()).items] == ["renewed"]


def test_rewritten_key_costs_two_statements(feeders):
    state, statements = feeders(), []
    state.machine.write_behind = True
    state.machine._db.set_trace_callback(statements.append)
    for number in range(20):
        state.do(kv.Put("a", b"%d" % number))
    state.machine.save()
    assert sum(" kv " in each for each in statements) == 2
    assert state.ask(kv.Get("a")) == kv.Item("a", 20, 20, b"19", None)


def test_put_of_a_recent_key_runs_no_statement(feeders):
    state, statements = feeders(), []
    state.machine.write_behind = True
    state.do(kv.Put("a", b"1"))
    state.machine.save()
    state.machine._db.set_trace_callback(statements.append)
    state.do(kv.Put("a", b"longer"))
    assert statements == ["BEGIN IMMEDIATE"]
    state.machine.check()


@pytest.mark.parametrize("bound", ["MAX_RETAINED_ROWS", "MAX_RETAINED_BYTES"])
def test_rows_retained_after_a_save_are_bounded(feeder, monkeypatch, bound):
    monkeypatch.setattr(row_buffer, bound, 1)
    feeder.do(kv.Put("a", b"1"), kv.Put("b", b"1"))
    assert not feeder.machine._writer._rows.known


def test_buffered_results_and_events_are_bounded(feeders, monkeypatch):
    monkeypatch.setattr(row_buffer, "MAX_OUTPUT_BYTES", 500)
    state = feeders()
    state.machine.write_behind = True
    for _ in range(60):
        state.do(kv.Put("a", b"1"))
        assert max(map(len, state.machine._writer._rows.dirty.values()), default=0) < 15
    state.machine.check()


def test_sweeps_include_buffered_rows(feeders):
    plain, late = feeders(), feeders()
    late.machine.write_behind = True
    for index in range(1, 2 * events.SWEEP_INDEXES + 1):
        plain.now_ms += events.KEEP_MS // 10
        entries = [(index, plain.entry((plain.new_id(), kv.Put("a", b"1"))))]
        assert late.machine.apply(entries) == plain.machine.apply(entries)
    late.machine.check()
    assert late.machine.tallies["events.dropped"] > 0
    assert late.rows() == plain.rows()


def test_unsaved_entries_are_bounded(feeders, monkeypatch):
    monkeypatch.setattr(writer, "MAX_UNSAVED_BYTES", 2_500)
    state = feeders()
    state.machine.write_behind = True
    for _ in range(4):
        state.do(kv.Put("a", bytes(1_000)))
    assert state.machine.saved_index == 3
    assert state.machine.applied_index == 4


def test_saves_follow_a_pause_or_the_interval_and_back_off_after_a_failure(feeders):
    state = feeders()
    state.machine.write_behind = True
    schedule = SaveSchedule(state.machine)

    def is_due_after_write(intervals):
        state.do(kv.Put("a", b"1"))
        return schedule.is_due(intervals * SAVE_INTERVAL_S)

    assert [is_due_after_write(each) for each in (0, 0.5, 1)] == [True, False, True]
    paused_s = SAVE_INTERVAL_S + PAUSE_S
    assert [schedule.is_due(paused_s - PAUSE_S / 2), schedule.is_due(paused_s)] == [False, True]
    state.machine._db.set_authorizer(refuse_commits)
    assert state.machine.try_save()
    assert [schedule.is_due(paused_s + each * RETRY_S) for each in (0.9, 1)] == [False, True]
    state.machine._db.set_authorizer(None)


def test_only_puts_may_leave_more_rows_unsaved(feeders, monkeypatch):
    monkeypatch.setattr(writer, "MAX_UNSAVED_ROWS", 5)
    monkeypatch.setattr(writer, "MAX_UNSAVED_PUTS", 20)
    state = feeders()
    machine = state.machine
    machine.write_behind = True

    def saves_after(first):
        machine.save()
        state.do(first)
        saved_index, count = machine.saved_index, 0
        while machine.saved_index == saved_index:
            count += 1
            state.do(kv.Put(f"{machine.applied_index}", b"1"))
        return count

    assert saves_after(kv.Put("a", b"1")) > 5 >= saves_after(kv.Delete("a"))
    assert 5 < saves_after(kv.Put("a", b"1")) <= 20


@pytest.mark.parametrize(
    ("command", "is_needed"),
    [
        (kv.Put("a", b"2"), False),
        (kv.Put("a", b"2", ttl_ms=5), True),
        (kv.Put("b", b"2", ttl_ms=5), True),
        (kv.Delete("a"), True),
        (chat.Post("room", "ann", "hello"), True),
    ],
)
def test_planners_need_every_entry_but_puts_without_a_ttl(feeders, command, is_needed):
    state = feeders()
    state.machine.write_behind = True
    state.ok(chat.Create("room"))
    state.do(kv.Put("a", b"1"))
    state.do(kv.Put("c", b"1"), command, kv.Put("c", b"2"))
    assert (state.machine.planning_index == state.machine.applied_index) == is_needed


@pytest.fixture
def unsaved(feeders, monkeypatch):
    """A machine whose unsaved pages exceed its page cache."""
    monkeypatch.setattr(storage, "_WRITER_PRAGMAS", (*storage._WRITER_PRAGMAS, "cache_size = 20"))
    state = feeders()
    state.machine.write_behind = True
    state.do(*[kv.Put(str(number), bytes(900)) for number in range(400)])
    return state


def test_reads_work_with_a_full_disk(unsaved):
    local = unsaved.machine.local_reader()
    with full_disk():
        for _ in range(2):
            assert unsaved.machine.try_save()
            assert len(local.query(kv.List(limit=400)).items) == 400
    unsaved.machine.save()
    assert unsaved.machine._db.execute("PRAGMA cache_spill").fetchone() == (20,)


def test_reads_do_not_repeat_a_failed_replay(unsaved, monkeypatch):
    monkeypatch.setattr(writer, "MAX_REPLAY_PAGES", 30)
    local, statements = unsaved.machine.local_reader(), []
    with full_disk():
        assert unsaved.machine.try_save()
        unsaved.machine._db.set_trace_callback(statements.append)
        for _ in range(3):
            with pytest.raises(NotReady):
                local.query(kv.Get("1"))
    assert statements.count("BEGIN IMMEDIATE") == 1
    unsaved.machine.save()
    assert local.query(kv.Get("1")).version == 1


def test_step_budget_ends_a_local_scan_but_no_write(unsaved, monkeypatch):
    monkeypatch.setattr(reader, "STEPS_PER_TICK", 20)
    monkeypatch.setattr(reader, "MAX_TICKS", 20)
    local = unsaved.machine.local_reader()
    unsaved.machine._db.rollback()
    with pytest.raises(InvalidInput, match="too many rows"):
        local.query(kv.List(limit=400))
    unsaved.ok(kv.DeletePrefix("1"))
    assert local.query(kv.Get("2")).version == 1


def test_save_at_shutdown_does_not_hide_a_failed_snapshot_install(unsaved, feeder):
    feeder.apply(b"", b"")
    file = incoming(feeder, unsaved)
    with full_disk(), pytest.raises(StartupError):
        unsaved.machine.replace(file)
    assert unsaved.machine.try_save() is None
    unsaved.reopen()
    assert unsaved.machine.state_hash == feeder.machine.state_hash


def test_scans_yield_to_the_event_loop_with_a_full_disk(tmp_path):
    async def scenario(api):
        api.machine.write_behind, turns = True, []
        await api.member.submit_own(kv.Put("a", b"1"), time.monotonic() + 30)
        with full_disk():
            assert api.machine.try_save()
        asyncio.get_running_loop().call_soon(turns.append, 1)
        [page] = await api.member.query(MEMBER, [kv.List()], "stale", time.monotonic() + 30)
        assert len(page.items) == 1
        assert turns == [1]

    run(tmp_path, scenario)
