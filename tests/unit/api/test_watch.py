"""`/v1/events`: replay from a revision, live events, and the ways in which a stream ends."""

from __future__ import annotations

import asyncio
import sqlite3
import zlib
from contextlib import closing
from pathlib import Path

import pytest

from raftos.api.routes import watch
from raftos.state import events, recovery
from tests.unit.api.harness import Api, run
from tests.unit.api.watcher import Message, Watcher


async def put(api: Api, *keys: str) -> None:
    for key in keys:
        assert (await api.post("/v1/kv/put", {"key": key, "value": "x"})).status == 200


def subjects(messages: list[Message]) -> list[str]:
    return [message.data["key"] for message in messages if message.kind != "bookmark"]


def test_watch_without_since_starts_at_the_current_revision(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await put(api, "before")
        async with Watcher(api) as watcher:
            first = await watcher.next()
            assert first.kind == "bookmark"
            assert first.id == 1
            assert first.data["member"] == "n1"
            await put(api, "a", "b")
            assert [(one.id, one.data["key"]) for one in [await watcher.next(), await watcher.next()]] == [
                (2, "a"),
                (3, "b"),
            ]

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("since", "expected"), [("0", "abcd"), ("2", "cd"), ("-3", "bcd"), ("-99", "abcd"), ("4", "")]
)
def test_watcher_resumes_after_a_revision(tmp_path: Path, since: str, expected: str) -> None:
    """Missed events come first, then a bookmark. A negative revision counts back from the newest."""

    async def scenario(api: Api) -> None:
        await put(api, *"abcd")
        async with Watcher(api, f"since={since}") as watcher:
            missed = await watcher.until("bookmark")
            assert "".join(subjects(missed)) == expected
            assert missed[-1].id == 4
        async with Watcher(api, "", f"Last-Event-ID: {since}\r\n") as watcher:
            assert "".join(subjects(await watcher.until("bookmark"))) == expected

    run(tmp_path, scenario)


@pytest.mark.slow
def test_replay_and_live_events_have_no_gaps_or_duplicates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_BYTES", 64)

    async def scenario(api: Api) -> None:
        keys = [f"k{number:03}" for number in range(300)]
        await put(api, *keys[:100])
        writing = asyncio.ensure_future(put(api, *keys[100:]))
        watchers = []
        for _ in range(5):
            await asyncio.sleep(0.01)
            watchers.append(await Watcher(api, "since=0").__aenter__())
        await writing
        for watcher in watchers:
            received: list[Message] = []
            while len(subjects(received)) < len(keys):
                received.append(await watcher.next())
            assert subjects(received) == keys
            await watcher.__aexit__()

    run(tmp_path, scenario)


def test_each_watcher_gets_its_own_filter_and_encoding(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        async with (
            Watcher(api, "prefix=a") as some,
            Watcher(api, "topic=kv.deleted") as deleted,
            Watcher(api, "topic=members") as none,
            Watcher(api, "", "Accept-Encoding: gzip\r\n") as packed,
        ):
            for watcher in (some, deleted, none):
                await watcher.next()
            await put(api, "a1", "b1", "a2")
            await api.post("/v1/kv/delete", {"key": "b1"})
            assert [(await some.next()).data["key"], (await some.next()).data["key"]] == ["a1", "a2"]
            assert (await deleted.next()).data["key"] == "b1"
            assert "Content-Encoding: gzip" in packed.head
            stream, text = zlib.decompressobj(zlib.MAX_WBITS | 16), b""
            while b"kv.deleted" not in text:
                text += stream.decompress(await packed.chunk())
            assert [b"a1" in text, b"b1" in text, b"a2" in text] == [True] * 3
            mark = await none.next()
            assert mark.kind == "bookmark"
            assert mark.id == 4

    run(tmp_path, scenario)


def test_values_are_included_only_on_request(tmp_path: Path) -> None:
    """Live events always have their value; replayed ones only if it is still current."""

    async def write(api: Api, key: str, **value: str) -> None:
        assert (await api.post("/v1/kv/put", {"key": key, **value})).status == 200

    async def scenario(api: Api) -> None:
        for key, value in (("a", "1"), ("b", "2"), ("a", "3")):
            await write(api, key, value=value)
        async with Watcher(api, "since=0&values=true", "Accept-Encoding: gzip\r\n") as watcher:
            past = await watcher.until("bookmark")
            assert [event.data["value"] for event in past[:-1]] == [None, "2", "3"]
            assert api.member.machine.tells_contents
            values = [str(number) for number in range(20)]
            await api.batch([{"command": {"type": "kv.put", "key": "a", "value": value}} for value in values])
            assert [(await watcher.next()).data["value"] for _ in values] == values
            await write(api, "a", value_base64="/w==")
            assert (await watcher.next()).data["value_base64"] == "/w=="
            await api.post("/v1/kv/delete", {"key": "a"})
            assert "value" not in (await watcher.next()).data
        async with Watcher(api, "since=0") as watcher:
            assert all("value" not in event.data for event in await watcher.until("bookmark"))
        while len(api.app.streams):  # noqa: ASYNC110 - the member notices disconnects asynchronously
            await asyncio.sleep(0.005)
        assert not api.member.machine.tells_contents

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "sentence"),
    [
        ("since=2", "in the future"),
        ("since=x", "not a revision"),
        ("since=1e3", "not a revision"),
        ("since=" + "9" * 30, "not a revision"),
        ("topic=zz", "unknown event topic"),
        ("values=1", "use true"),
        ("topics=kv", "valid parameters are since, topic, prefix, subject, values, messages, consistency"),
        ("consistency=often", "linearizable"),
        ("since=0&since=1", "twice"),
    ],
)
def test_invalid_parameters_are_rejected_before_streaming(
    tmp_path: Path, parameters: str, sentence: str
) -> None:

    async def scenario(api: Api) -> None:
        await put(api, "a")
        answer = await api.get(f"/v1/events?{parameters}")
        assert answer.status == 400
        assert answer.code == "invalid"
        assert sentence in answer.message

    run(tmp_path, scenario)


def test_compaction_during_catch_up_ends_the_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "KEEP_REVISIONS", 10)
    catch_up = watch.Streams._catch_up

    async def scenario(api: Api) -> None:
        async def catch_up_late(streams, watcher):
            await put(api, *(f"k{number}" for number in range(events.SWEEP_INDEXES)))
            await catch_up(streams, watcher)

        monkeypatch.setattr(watch.Streams, "_catch_up", catch_up_late)
        async with Watcher(api, "since=0") as watcher:
            first = await watcher.next()
            assert first.kind == "end"
            assert first.data.get("error", {}).get("code") == "compacted"

    run(tmp_path, scenario)


def test_compacted_revision_error_names_the_oldest_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "KEEP_REVISIONS", 10)

    async def scenario(api: Api) -> None:
        await put(api, *(f"k{number}" for number in range(events.SWEEP_INDEXES)))
        answer = await api.get("/v1/events?since=3")
        error = answer.json["error"]
        assert answer.status == 410
        assert error["code"] == "compacted"
        assert error["oldest_revision"] == 54
        async with Watcher(api, "since=54") as watcher:
            missed = await watcher.until("bookmark")
            assert subjects(missed) == [f"k{number}" for number in range(54, 64)]
        async with Watcher(api, "since=-60") as watcher:
            assert subjects(await watcher.until("bookmark")) == subjects(missed)

    run(tmp_path, scenario)


def test_counting_back_stops_at_the_revisions_that_a_recovery_skipped(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await put(api, "before")
        api.machine.apply([(api.machine.applied_index + 1, recovery.recovery_entry(recovery.EPOCH_MS))])
        async with Watcher(api, "since=-40") as watcher:
            assert (await watcher.until("bookmark"))[-1].id == api.machine.revision
        assert (await api.get(f"/v1/events?since={api.machine.revision - 40}")).status == 410

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.real_time  # Deliveries pause in proportion to the CPU time that they took.
def test_slow_watcher_is_disconnected_and_resumes_without_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "MAX_BACKLOG_BYTES", 20_000)

    async def scenario(api: Api) -> None:
        keys = [f"{number:05}" + "x" * 1000 for number in range(6_000)]
        async with Watcher(api) as slow, Watcher(api, "prefix=05999") as other:
            for at in range(0, len(keys), 500):
                items = [
                    {"command": {"type": "kv.put", "key": key, "value": b""}} for key in keys[at : at + 500]
                ]
                await api.batch(items)
            assert subjects([(await other.until("kv.written"))[-1]]) == [keys[5999]]
            assert api.app.streams.slow_disconnects == 1
            received = await slow.until("end")
            assert received[-1].data["error"]["code"] == "slow_watcher"
            assert received[-1].data["error"]["retryable"] is True
            with pytest.raises(EOFError):
                await slow.next()
            last = [message.id for message in received if message.id is not None][-1]
            async with Watcher(api, f"since={last}") as again:
                received = received[:-1] + await again.until("bookmark")
        assert subjects(received) == keys

    run(tmp_path, scenario)


def test_watchers_per_credential_are_limited(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.app.streams._max_per_identity = 2
        async with Watcher(api) as one:
            async with Watcher(api):
                answer = await api.get("/v1/events")
                assert answer.status == 429
                assert answer.code == "limit_reached"
            # The member notices the disconnect asynchronously
            while len(api.app.streams) == 2:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            async with Watcher(api) as another:
                assert (await another.next()).kind == "bookmark"
            assert (await one.next()).kind == "bookmark"

    run(tmp_path, scenario)


def test_leader_loss_ends_all_but_stale_watches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "LOST_S", 0.1)
    monkeypatch.setattr(watch, "TICK_S", 0.02)
    monkeypatch.setattr(watch, "IDLE_S", 0.2)

    async def scenario(api: Api) -> None:
        async with Watcher(api) as watcher, Watcher(api, "consistency=stale") as content:
            api.cluster.cut("id-n1")
            received = await watcher.until("end")
            assert received[-1].data["error"]["code"] == "not_ready"
            marks = [await content.next() for _ in range(3)]
            assert {mark.kind for mark in marks} == {"bookmark"}
            assert marks[-1].data["age_ms"] > marks[0].data["age_ms"]
            assert (await api.get("/v1/events")).code == "no_quorum"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_idle_watcher_receives_advancing_bookmarks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "TICK_S", 0.02)
    monkeypatch.setattr(watch, "IDLE_S", 0.1)

    async def scenario(api: Api) -> None:
        async with Watcher(api, "topic=members") as idle, Watcher(api) as busy:
            await idle.next()
            for number in range(50):
                await put(api, f"k{number}")
                await asyncio.sleep(0.005)
            marks = [await idle.next() for _ in range(3)]
            assert {mark.kind for mark in marks} == {"bookmark"}
            assert (marks[-1].id or 0) > (marks[0].id or 0) > 0
            assert len(subjects(await busy.until("kv.written"))) == 1

    run(tmp_path, scenario)


def test_stopping_member_ends_its_streams_with_an_error(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        async with Watcher(api) as watcher:
            await watcher.next()
            api.app.streams.close()
            assert (await watcher.next()).data["error"]["code"] == "not_ready"
            with pytest.raises(EOFError):
                await watcher.next()
        assert len(api.app.streams) == 0

    run(tmp_path, scenario)


def test_snapshot_install_ends_live_watches(tmp_path: Path) -> None:
    """The member never applied the entries in between, so watchers must resume from storage."""

    async def scenario(api: Api) -> None:
        machine = api.member.machine
        await put(api, "a")
        async with Watcher(api) as watcher:
            await watcher.next()
            copy = machine.folder / "incoming.sqlite3"
            machine.copy_to(copy)
            with closing(sqlite3.connect(copy)) as db, db:
                db.execute("UPDATE machine SET applied_index = applied_index + 1")
            machine.replace(copy)
            end = (await watcher.until("end"))[-1]
            assert end.data["error"]["code"] == "not_ready"
            assert "snapshot" in end.data["error"]["message"]
        async with Watcher(api, "since=0") as watcher:
            assert subjects(await watcher.until("bookmark")) == ["a"]

    run(tmp_path, scenario)
