"""Dates shown to users follow the wall clock, even where cluster time has fallen behind it."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime

import pytest

from raftos.state.clock import DIFFERENCE_MS, MAX_OFFSETS
from raftos.state.command import encode_entry
from raftos.state.domains import agents, audit, chat, cluster, kv, members, replicated, tasks
from raftos.state.domains.usage.apply import MeterTasks
from tests.unit.enabling import enabled
from tests.unit.state.clock_skew import OFF_MS, YEAR_MS, at
from tests.unit.state.feeder import START_MS, Feeder


def ms_of(message: chat.Message) -> int:
    return round(datetime.fromisoformat(message.sent_at).timestamp() * 1000)


@pytest.fixture
def night(feeder: Feeder) -> Feeder:
    """A machine with two messages, between which all members were down for `OFF_MS`."""
    at(feeder, START_MS, START_MS, chat.Create("r"), chat.Post("r", "ada", "good night"))
    at(feeder, START_MS + 1, START_MS + 1 + OFF_MS, chat.Post("r", "ada", "good morning"))
    return feeder


def test_dates_are_correct_before_and_after_an_outage(night: Feeder) -> None:
    at(night, START_MS + 2, START_MS + 2 + OFF_MS, members.Register("m", "n", "", "", "", 2))
    for _ in range(2):
        history = night.ask(chat.History("r")).items
        assert [ms_of(message) for message in history] == [START_MS, START_MS + 1 + OFF_MS]
        reader = night.machine.reader()
        assert [batch.wall_ms - batch.time_ms for batch in reader.events(0, 1 << 20).entries] == [
            0,
            OFF_MS,
            OFF_MS,
        ]
        reader.close()
        assert night.ask(members.Get(id="m")).since_ms == START_MS + 2 + OFF_MS
        night.reopen()


def test_ttl_uses_cluster_time_but_shows_wall_time(night: Feeder) -> None:
    for command in (kv.Put("a", b"", ttl_ms=60_000), kv.Touch("a", ttl_ms=60_000)):
        at(night, night.now_ms + 1, night.now_ms + 1 + OFF_MS, command)
        [item] = night.ask(kv.List()).items
        assert item.expires_ms == night.ask(kv.Get("a")).expires_ms == night.now_ms + 60_000 + OFF_MS
    expiry = kv.Expire((kv.Seen("a", 4),))
    assert expiry not in night.due(night.now_ms + 59_998)
    assert expiry in night.due(night.now_ms + 60_000)


@pytest.mark.parametrize(
    ("since_ms", "found"),
    [(0, 2), (START_MS, 2), (START_MS + 1, 1), (START_MS + OFF_MS, 1), (START_MS + 2 + OFF_MS, 0)],
)
def test_history_since_ms_is_wall_clock_time(night: Feeder, since_ms: int, found: int) -> None:
    assert len(night.ask(chat.History("r", since_ms=since_ms)).items) == found


def test_wall_clock_may_jump_or_be_out_of_range(feeder: Feeder) -> None:
    """Messages keep their order, and wall-clock times before 1970 or after 9999 are ignored."""
    feeder.ok(chat.Create("r"))
    walls = (START_MS, START_MS - 3_600_000, -5, 2**60, START_MS + 3 + DIFFERENCE_MS - 1)
    for later_ms, wall_ms in enumerate(walls):
        at(feeder, START_MS + later_ms, wall_ms, chat.Post("r", "ada", str(wall_ms)))
    shown = [ms_of(message) - START_MS for message in feeder.ask(chat.History("r")).items]
    assert shown == [0, -3_600_000, 1 - 3_600_000, 2 - 3_600_000, 3 + DIFFERENCE_MS - 1]


def test_timestamp_is_within_200_ms_of_the_wall_clock(feeder: Feeder) -> None:
    at(feeder, START_MS, START_MS + 201, chat.Create("r"), chat.Post("r", "ada", "hello"))
    assert ms_of(feeder.ask(chat.History("r")).items[0]) == START_MS + 201


def test_clock_offsets_are_bounded_and_independent_of_batching(feeders: Callable[..., Feeder]) -> None:
    one, other = feeders(), feeders()
    source = random.Random(3)
    entries = [
        encode_entry(START_MS + number, [], START_MS + source.randrange(10**9))
        for number in range(MAX_OFFSETS + 50)
    ]
    one.apply(*entries)
    for start in range(0, len(entries), 100):
        other.apply(*entries[start : start + 100])
    assert one.rows()["clock"] == other.rows()["clock"]
    assert len(one.rows()["clock"]) == MAX_OFFSETS + 1
    assert one.machine.state_hash == other.machine.state_hash


@pytest.mark.parametrize(
    "offsets_ms",
    [(0, 5 * YEAR_MS, 0, OFF_MS), (0, 0, -3 * YEAR_MS, -3 * YEAR_MS)],
    ids=["a jump", "wrong from the start"],
)
def test_history_and_backup_have_true_dates_after_a_correction(feeder, offsets_ms):
    enabled(feeder.machine)
    feeder.ok(chat.Create("r"))
    for number, offset_ms in enumerate(offsets_ms, 1):
        now_ms, backup = START_MS + 1000 * number, [cluster.RecordBackup(revision=1)] * (number == 2)
        at(feeder, now_ms, now_ms + offset_ms, chat.Post("r", "ada", "hello"), *backup)
    start_ms = START_MS + offsets_ms[2]
    pages = (feeder.ask(chat.History("r", since_ms=start_ms + each)) for each in (0, 1500, 2500, 4000, 10**6))
    assert [len(page.items) for page in pages] == [4, 3, 2, 1, 0]
    assert feeder.ask(cluster.ShowBackup()).completed_ms == start_ms + 2000
    at(feeder, now_ms + 1, now_ms + 1 + offset_ms, cluster.RecordBackup(revision=2))
    assert feeder.ask(cluster.ShowBackup()).completed_ms == now_ms + 1 + offset_ms


def test_history_keeps_the_messages_from_before_a_clock_was_behind(night):
    for later_ms, offset_ms in ((5, -YEAR_MS), (6, OFF_MS)):
        at(night, START_MS + later_ms, START_MS + later_ms + offset_ms, chat.Post("r", "ada", "hello"))
    assert len(night.ask(chat.History("r", since_ms=START_MS)).items) == 4


@pytest.mark.parametrize(("offset_ms", "later_offset_ms"), [(-3 * YEAR_MS, -3 * YEAR_MS), (0, 5 * YEAR_MS)])
def test_usage_expires_only_once_it_is_old_by_both_clocks(feeder, offset_ms, later_offset_ms):
    enabled(feeder.machine)
    feeder.ok(agents.Register(1, "id1", "n1"))
    feeder.ok(tasks.Submit(tasks.Spec(("true",))))
    task = tasks.task_of(str(feeder.machine.revision))
    feeder.ok(tasks.Assign(1, (tasks.Assignment("n1", (task,), start=True),)))
    at(feeder, START_MS + 1000, START_MS + 1000 + offset_ms, MeterTasks((task,)))
    for now_ms, rows in ((START_MS + 2000, 1), (START_MS + 4 * YEAR_MS, 0)):
        assert (MeterTasks(()) in feeder.due(now_ms)) == (not rows)
        at(feeder, now_ms, now_ms + later_offset_ms, MeterTasks(()))
        assert len(feeder.rows()["usage"]) == rows


def test_audit_log_is_dated_and_filtered_by_the_wall_clock(feeder: Feeder) -> None:
    enabled(feeder.machine)
    note = audit.Note((audit.Noted("ann", "", "quota.set", "kv.keys", "ok"),))
    before_ms = feeder.machine.time_ms + 1
    after_ms = before_ms + 1 + OFF_MS
    at(feeder, before_ms, before_ms, note)
    at(feeder, before_ms + 1, after_ms, note)

    def dates_since(since_ms: int) -> list[int]:
        return [each.at_ms for each in feeder.ask(audit.List(since_ms=since_ms)).items]

    assert dates_since(0) == [before_ms, after_ms]
    assert dates_since(before_ms + OFF_MS // 2) == [after_ms]
    assert dates_since(after_ms) == [after_ms]
    assert dates_since(after_ms + 1) == []
    assert dates_since(2**53 - 1) == []
    feeder.machine.check()


def test_history_of_a_replicated_instance_keeps_its_date_after_an_outage(feeder):
    enabled(feeder.machine)
    at(feeder, START_MS + 1, START_MS + 1, replicated.CreateInstance("s", 1, "layout", 0, b""))
    at(feeder, START_MS + 2, START_MS + 2 + OFF_MS, chat.Create("r"))
    assert feeder.ask(replicated.ListInstances()).items[0].history.time_ms == START_MS + 1
    assert feeder.ask(replicated.ListSnapshots("s")).items[0].time_ms == START_MS + 1
