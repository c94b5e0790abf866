"""The events that watchers receive, and their retention."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from raftos.state import events
from raftos.state.command import Result
from raftos.state.domains import kv, members
from tests.unit.state.feeder import Feeder


def stored_events(feeder: Feeder) -> list[list[Any]]:
    """Return all stored events, as `[revision, event]`."""
    rows = feeder.rows()["events"]
    return [stamped for row in rows for stamped in msgspec.msgpack.decode(row[2])]


def test_events_carry_their_commands_revision(feeder: Feeder) -> None:
    """A rejected command emits no event."""
    feeder.do(
        kv.Put("a", b"1", ttl_ms=1),
        kv.Put("a", b"2", expect_version=7),
        kv.Txn(writes=(kv.TxnPut("b", b"1"), kv.TxnDelete("missing"), kv.TxnPut("c", b"1"))),
        kv.Delete("b"),
        members.Register(id="m-1", name="n1", endpoint="", peer_address="", version="", level=2),
        members.Mark("m-1", "down", "alive"),
    )
    feeder.now_ms += 1
    feeder.do(kv.Expire((kv.Seen("a", 1),)), kv.DeletePrefix(""))
    assert stored_events(feeder) == [
        [1, {"type": "kv.written", "key": "a", "version": 1}],
        [2, {"type": "kv.written", "key": "b", "version": 1}],
        [2, {"type": "kv.written", "key": "c", "version": 1}],
        [3, {"type": "kv.deleted", "key": "b", "expired": False}],
        [4, {"type": "members.registered", "id": "m-1", "name": "n1"}],
        [5, {"type": "members.marked", "id": "m-1", "state": "down"}],
        [6, {"type": "kv.deleted", "key": "a", "expired": True}],
        [7, {"type": "kv.deleted", "key": "c", "expired": False}],
    ]


def test_entry_without_events_stores_no_row(feeder: Feeder) -> None:
    feeder.do(kv.Delete("missing"))
    assert feeder.rows()["events"] == []


@pytest.mark.parametrize("passed_ms", [0, events.KEEP_MS + 1])
def test_events_older_than_a_day_are_dropped(feeder: Feeder, passed_ms: int) -> None:
    feeder.do(kv.Put("old", b"1"))
    feeder.now_ms += passed_ms
    for _ in range(events.SWEEP_INDEXES):
        feeder.do(kv.Put("new", b"1"))
    oldest = stored_events(feeder)[0]
    assert (oldest[1]["key"] == "old") == (passed_ms == 0)


def test_events_of_more_than_100_000_revisions_ago_are_dropped(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "KEEP_REVISIONS", 100)
    for _ in range(events.SWEEP_INDEXES):
        feeder.do(*(kv.Put("a", b"1") for _ in range(5)))
    revisions = [revision for revision, _ in stored_events(feeder)]
    assert revisions == list(range(221, 321))


def test_resuming_inside_an_entry_returns_only_later_events(feeder: Feeder) -> None:
    feeder.do(*(kv.Put(key, b"") for key in "abc"))
    feeder.do(kv.Put("d", b""))
    reader = feeder.machine.reader()
    received = {
        after: [
            (entry.last_revision, revision)
            for entry in reader.events(after, 1_000).entries
            for revision, _ in msgspec.msgpack.decode(entry.body)
        ]
        for after in range(5)
    }
    reader.close()
    assert received == {
        0: [(3, 1), (3, 2), (3, 3), (4, 4)],
        1: [(3, 2), (3, 3), (4, 4)],
        2: [(3, 3), (4, 4)],
        3: [(4, 4)],
        4: [],
    }


def test_events_dropped_during_a_read_leave_no_gap(feeder: Feeder, monkeypatch: pytest.MonkeyPatch) -> None:
    """Readers run on their own threads, so the machine may sweep between their statements."""
    monkeypatch.setattr(events, "KEEP_REVISIONS", 10)
    feeder.do(kv.Put("a", b""))
    reader = feeder.machine.reader()

    def sweep(statement: str) -> None:
        if "FROM events" in statement:
            feeder.apply(*(feeder.entry((feeder.new_id(), kv.Put("a", b""))) for _ in range(100)))

    # SQLite calls the trace callback when a statement starts. The page's transaction has begun by then.
    reader._db.set_trace_callback(sweep)
    page = reader.events(0, 10_000)
    reader._db.set_trace_callback(None)
    later = reader.events(1, 10_000)
    reader.close()
    assert [entry.last_revision for entry in page.entries] == [1]
    assert page.dropped == 0
    assert later.dropped > 1


def test_contents_stay_aligned_with_events_after_a_rollback(feeder: Feeder) -> None:
    received: list[events.EventBatch] = []
    feeder.machine.on_events(received.extend)
    feeder.machine.tells_contents = True

    def broken(*_: object) -> Result:
        raise RuntimeError

    feeder.machine._commands.apply[kv.Delete] = broken
    feeder.do(
        kv.Put("a", b"1"),
        kv.Delete("a"),
        kv.Txn((kv.TxnPut("b", b"2"), kv.TxnDelete("a"))),
        kv.Put("a", b"3"),
    )
    assert feeder.machine.faults == 1
    [entry] = received
    subjects = [event["key"] for _, event in msgspec.msgpack.decode(entry.body)]
    assert list(zip(subjects, entry.contents, strict=True)) == [
        ("a", b"1"),
        ("b", b"2"),
        ("a", None),
        ("a", b"3"),
    ]


def test_event_page_is_limited_by_content_size(feeder: Feeder) -> None:
    for key in "abc":
        feeder.do(kv.Put(key, b"x" * 1_000))
    reader = feeder.machine.reader()
    page = reader.events(0, 1_500, lambda event: event["key"] != "a")
    assert [entry.contents for entry in page.entries] == [[None], [b"x" * 1_000], [b"x" * 1_000]]
    assert not page.more
    page = reader.events(0, 500, lambda event: event["key"] != "a")
    assert [entry.last_revision for entry in page.entries] == [1, 2]
    assert page.more is True
    reader.close()


def test_failing_listener_does_not_reapply_the_entry(feeder: Feeder) -> None:

    def fail(_: object) -> None:
        raise RuntimeError("no room for news")

    feeder.machine.on_events(fail)
    with pytest.raises(RuntimeError, match="no room"):
        feeder.do(kv.Put("a", b""))
    assert feeder.machine.applied_index == 1
    assert feeder.machine.revision == 1
    assert len(stored_events(feeder)) == 1


def test_page_with_contents_ends_inside_an_entry_but_not_inside_a_revision():
    stamped = [(revision, {"type": "chat.posted"}) for revision in (1, 2, 2, 3)]
    entry = events.EventBatch(3, 0, msgspec.msgpack.encode(stamped), 0)

    page = events.with_contents(events.Page([entry], more=False, dropped=0), lambda *_: bytes(60), 100)

    assert page.more
    [cut] = page.entries
    assert cut.last_revision == 2
    assert [revision for revision, _ in msgspec.msgpack.decode(cut.body)] == [1, 2, 2]
    assert len(cut.contents) == 3
