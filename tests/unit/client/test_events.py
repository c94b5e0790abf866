"""Event streams deliver every event once and in order, across member failures."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from raftos.client import AsyncClient, events
from raftos.client.events import Event
from raftos.client.following import AsyncFollowing, Bookmark, Interruption
from raftos.client.kv import KeyChange
from raftos.errors import (
    Compacted,
    InvalidInput,
    LimitReached,
    NoQuorum,
    NotReady,
    SlowWatcher,
    Unauthorized,
    Unreachable,
)
from tests.unit.client.event_server import Cut, Ending, EventServer, Fault, Garbage, Refusal, event_servers

pytestmark = pytest.mark.timeout(30)

WAIT_S = 5.0
HEAD_BYTES = 80
LOST = NotReady("this member lost touch with the others")


@asynccontextmanager
async def client_of(listed: Sequence[EventServer], *, timeout_s: float = 5.0) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([teller.endpoint for teller in listed], timeout_s=timeout_s) as client:
        yield client


async def take(stream: AsyncFollowing[Event], count: int) -> list[tuple[int, str]]:
    """(revision, key) of the next events."""
    async with asyncio.timeout(WAIT_S):
        taken = [await anext(stream) for _ in range(count)]
    return [(event.revision, event.fields["key"]) for event in taken]


def request_count(listed: Sequence[EventServer]) -> int:
    return sum(len(teller.requests) for teller in listed)


async def test_retained_and_live_events_arrive_in_order() -> None:
    async with event_servers(3) as listed, client_of(listed) as client:
        log = listed[0].log
        await log.append(1, 3, 0, 1)
        async with client.events(since=0) as stream:
            first = await anext(stream)
            assert first.type == "kv.written"
            assert first.revision == 1
            assert first.fields == {"key": "key/1/0", "version": 1}
            assert await take(stream, 4) == log.keys(after=1)
            await log.append(2, 0, 1)
            assert await take(stream, 3) == log.keys(after=4)
            assert stream.position == 7
            assert stream.connected is True
            assert stream.member in {"n1", "n2", "n3"}
            assert stream.age_ms is not None
            assert 7 <= stream.age_ms < 10_000


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True])
async def test_disconnect_at_any_byte_loses_and_repeats_nothing(
    monkeypatch: pytest.MonkeyPatch, silent: bool
) -> None:
    """Cuts land in the headers, in a chunk, in a compressed block and between the events of a revision."""
    if silent:
        monkeypatch.setattr(events, "SILENCE_S", 0.05)
    choice = random.Random(1)
    async with event_servers(3) as listed, client_of(listed) as client:
        log = listed[0].log
        await log.append(*(choice.randrange(4) for _ in range(100 if silent else 1_500)))
        for teller in listed:
            teller.chunk_bytes = choice.choice([7, 50, 100_000])
            cuts = [Cut(HEAD_BYTES + choice.randrange(400), silent) for _ in range(3 if silent else 60)]
            teller.faults = [Cut(20), *cuts, Cut(0)]
        expected = log.keys()
        stream = client.events(since=0)
        assert await take(stream, len(expected)) == expected
        assert request_count(listed) > (10 if silent else 150)
        await stream.aclose()


@pytest.mark.parametrize(
    "fault",
    [
        Ending(SlowWatcher("read faster")),
        Ending(LOST),
        Refusal(LOST),
        Refusal(NoQuorum("there is no leader")),
        Garbage(b"data: {no json\n\n"),
        Garbage(b'data: {"type": "x"}\nid: 1\n\n'),
        Garbage(b"event: bookmark\ndata: {}\n\n"),
        Garbage(b'event: kv.written\nid: 9\ndata: {"type": "a.b", "revision": 8, "time_ms": 1}\n\n'),
    ],
)
async def test_stream_fails_over_after_each_fault(fault: Fault) -> None:
    async with event_servers(3) as listed, client_of(listed) as client:
        log = listed[0].log
        await log.append(1, 2)
        for teller in listed[:2]:
            teller.always = fault
        async with client.events(since=0) as stream:
            assert await take(stream, 3) == log.keys()
            await log.append(1)
            assert await take(stream, 1) == log.keys(after=2)
            async with asyncio.timeout(WAIT_S):
                while stream.member != "n3":
                    await stream.news()
            await log.append(1)
            assert await take(stream, 1) == log.keys(after=3)


async def test_non_retryable_error_is_raised_immediately() -> None:
    """Events received before the error are delivered first."""
    gone = Compacted("no longer kept", oldest_revision=57)
    async with event_servers(2) as listed, client_of(listed) as client:
        for teller in listed:
            teller.always = Refusal(gone)
        with pytest.raises(Compacted) as raised:
            await anext(client.events(since=3))
        assert raised.value.oldest_revision == 57
        await listed[0].log.append(1)
        for teller in listed:
            teller.always = Ending(gone)
        stream = client.events(since=0)
        assert await take(stream, 1) == [(1, "key/1/0")]
        with pytest.raises(Compacted):
            await anext(stream)
        for error in (InvalidInput("there are no events 'x'"), Unauthorized("the secret is wrong")):
            for teller in listed:
                teller.always = Refusal(error)
            before = request_count(listed)
            with pytest.raises(type(error)):
                await anext(client.events(["x"], since=3))
            assert request_count(listed) == before + 1


async def test_watcher_limit_causes_failover() -> None:
    """LimitReached is raised only when every member is full."""
    crowded = Refusal(LimitReached("too many watchers"))
    async with event_servers(3) as listed, client_of(listed) as client:
        listed[0].always = listed[1].always = crowded
        async with client.events() as stream:
            assert stream.member == "n3"
        listed[2].always = crowded
        with pytest.raises(LimitReached):
            await anext(client.events())


async def test_filters_are_sent_as_query_parameters() -> None:
    async with event_servers() as listed, client_of(listed) as client:
        async with client.events(["kv", "members.marked"], prefix="a/ü &", since=-5, stale=True):
            pass
        async with client.events(subject="a+b=c"):
            pass
        assert listed[0].requests == [
            {"topic": "kv,members.marked", "prefix": "a/ü &", "since": "-5", "consistency": "stale"},
            {"subject": "a+b=c"},
        ]
        with pytest.raises(InvalidInput):
            await anext(client.events(prefix="\ud800"))


async def test_default_start_is_the_first_bookmark() -> None:
    """Events that occur during a later disconnect are therefore not missed."""
    async with event_servers(2) as listed, client_of(listed) as client:
        log = listed[0].log
        await log.append(1, 1)
        async with client.events() as stream:
            assert stream.position == 2
            for teller in listed:
                teller.faults = [Refusal(LOST)]
                await teller.hang_up()
            await log.append(1)
            assert await take(stream, 1) == [(3, "key/3/0")]


async def test_followers_spread_over_the_members() -> None:
    async with event_servers(3) as listed:
        async with client_of(listed) as client:
            for _ in range(9):
                async with client.events():
                    pass
        assert [len(teller.requests) for teller in listed] == [3, 3, 3]
        random.seed(1)  # Each new client starts at a random member.
        for _ in range(30):
            async with client_of(listed) as client, client.events():
                pass
        assert min(len(teller.requests) for teller in listed) > 5


async def test_stale_stream_waits_for_a_lagging_member() -> None:
    """The lagging member rejects the position as a future revision; the follower must not fail or go back."""
    async with event_servers(2) as listed, client_of(listed) as client:
        log = listed[0].log
        await log.append(1, 1, 1)
        stream = client.events(since=0, stale=True)
        assert await take(stream, 3) == log.keys()
        for teller in listed:
            teller.lag = 3
            teller.faults = [Refusal(InvalidInput("revision 3 is in the future"))]
            await teller.hang_up()
        async with asyncio.timeout(WAIT_S):
            while request_count(listed) < 3 or not stream.connected:
                await stream.news()
        assert stream.position == 3
        listed[0].lag = listed[1].lag = 0
        await log.append(1)
        assert await take(stream, 1) == log.keys(after=3)


async def test_news_returns_events_bookmarks_and_interruptions() -> None:
    """Each outage produces one interruption, with the member and the error."""
    async with event_servers() as listed, client_of(listed) as client:
        await listed[0].log.append(2)
        stream = client.events(since=0)
        updates: list[Event | Bookmark | Interruption] = []
        while not any(isinstance(item, Bookmark) for item in updates):
            updates += await stream.news()
        assert [type(item) for item in updates] == [Event, Event, Bookmark]
        assert stream.position == 1
        listed[0].faults = [Refusal(LOST)] * 3
        await listed[0].hang_up()
        async with asyncio.timeout(WAIT_S):
            while not isinstance(interruption := (await stream.news())[0], Interruption):
                pass
            assert interruption.member == "n1"
            assert interruption.error.code == "outcome_unknown"
            assert stream.member is None
            assert stream.connected is False
            assert stream.age_ms is None
            assert isinstance((await stream.news())[0], Bookmark)
        assert request_count(listed) == 5
        await stream.aclose()


async def test_position_advances_only_after_a_complete_revision() -> None:
    """A reader that saves the position between two events of one revision must not lose the second."""
    async with event_servers() as listed, client_of(listed) as client:
        await listed[0].log.append(1, 3)
        stream = client.events(since=0)
        seen = []
        for _ in range(4):
            await anext(stream)
            seen.append(stream.position)
        assert seen == [1, 1, 1, 2]


async def test_a_cancelled_wait_loses_nothing() -> None:
    choice = random.Random(2)
    async with event_servers(2) as listed, client_of(listed) as client:
        log = listed[0].log
        expected = 300
        stream = client.events(since=0)
        received: list[int] = []

        async def talk() -> None:
            for _ in range(expected):
                await log.append(1)
                await asyncio.sleep(0.001)

        talking = asyncio.create_task(talk())
        while len(received) < expected:
            try:
                async with asyncio.timeout(choice.uniform(0, 0.004)):
                    received.append((await anext(stream)).revision)
            except TimeoutError:
                continue
        await talking
        assert received == list(range(1, expected + 1))
        await stream.aclose()


async def test_closing_ends_the_iteration_of_another_task() -> None:
    """The reader may be waiting for an event or for a connection. Closing twice is harmless."""
    async with event_servers() as listed, client_of(listed) as client:
        for fault in (None, Cut(0, silent=True), Refusal(LOST)):
            listed[0].always = fault
            stream = client.events()
            waiting = asyncio.create_task(anext(stream, None))
            await asyncio.sleep(0.1)
            async with asyncio.timeout(1):
                await asyncio.gather(stream.aclose(), stream.aclose())
                assert await waiting is None
                assert await stream.news() == []


async def test_closing_the_client_ends_its_followers() -> None:
    async with event_servers() as listed:
        client = AsyncClient([listed[0].endpoint])
        stream, later = client.events(), client.events()
        waiting = asyncio.create_task(anext(stream, None))
        await asyncio.sleep(0.1)
        async with asyncio.timeout(1):
            await client.close()
            assert await waiting is None
        with pytest.raises(InvalidInput, match="closed"):
            await anext(later)


async def test_two_tasks_cannot_share_a_follower() -> None:
    async with event_servers() as listed, client_of(listed) as client, client.events() as stream:
        waiting = asyncio.create_task(anext(stream, None))
        await asyncio.sleep(0.01)
        with pytest.raises(InvalidInput, match="follower for each"):
            await anext(stream)
        await stream.aclose()
        await waiting


async def test_abandoned_follower_disconnects() -> None:
    async with event_servers() as listed, client_of(listed) as client:
        await listed[0].log.append(1)
        async for _ in client.events(since=0):
            break
        await asyncio.sleep(0.1)
        sent_bytes = listed[0].sent_bytes
        await listed[0].log.append(1)
        await asyncio.sleep(3 * 0.05)
        assert listed[0].sent_bytes <= sent_bytes + 200


async def test_entering_raises_if_it_cannot_connect() -> None:
    """Plain iteration retries indefinitely, unless `give_up_s` is set."""
    async with event_servers(2) as listed, client_of(listed, timeout_s=0.3) as client:
        for teller in listed:
            teller.always = Refusal(NoQuorum("there is no leader"))
        with pytest.raises(NoQuorum):
            async with asyncio.timeout(1), client.events():
                pass
        with pytest.raises(NoQuorum):
            async with asyncio.timeout(1):
                await anext(client.events(give_up_s=0.2))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await anext(client.events())
        for teller in listed:
            await teller.stop()
        with pytest.raises(Unreachable):
            await anext(client.events(give_up_s=0.2))


async def test_reconnects_back_off_and_recover_after_an_outage() -> None:
    async with event_servers(2) as listed, client_of(listed) as client:
        stream = client.events()
        for teller in listed:
            teller.always = Refusal(LOST)
        waiting = asyncio.create_task(anext(stream))
        await asyncio.sleep(2)
        assert request_count(listed) < 30
        for teller in listed:
            teller.always = None
        await asyncio.sleep(1)
        await listed[0].log.append(1)
        async with asyncio.timeout(1):
            assert (await waiting).revision == 1


@pytest.mark.parametrize(
    ("key", "prefix"), [("", False), ("k" * 1025, False), ("a\nb", False), ("k" * 1025, True)]
)
async def test_watch_rejects_invalid_key(cluster: list[str], key: str, prefix: bool) -> None:
    async with AsyncClient() as client:
        with pytest.raises(InvalidInput, match=r"the (key|prefix)"):
            client.kv.watch(key, prefix=prefix)


async def test_watch_yields_key_changes_for_a_key_or_prefix(cluster: list[str]) -> None:
    async with (
        AsyncClient() as client,
        client.kv.watch("a/1") as one,
        client.kv.watch("a/", prefix=True) as many,
    ):
        written = await client.kv.put("a/1", "x")
        await client.kv.put("b", "x")
        deleted = await client.kv.delete("a/1")
        await client.kv.put("a/2", "x")
        changes = [await anext(one), await anext(one)]
        assert changes == [
            KeyChange("put", "a/1", 1, written.revision, changes[0].time_ms),
            KeyChange("delete", "a/1", None, deleted.revision, changes[1].time_ms),
        ]
        assert [(await anext(many)).key for _ in range(3)] == ["a/1", "a/1", "a/2"]


async def test_watch_from_page_revision_misses_nothing(cluster: list[str]) -> None:
    async with AsyncClient() as client:
        await client.kv.put("a", "1")
        page = await client.kv.page("", limit=1)
        assert [item.value for item in page.items] == [b"1"]
        await client.kv.put("a", b"\xff")
        await client.kv.put("b", "2")
        async with client.kv.watch("", prefix=True, since=page.revision, values=True) as changes:
            await client.kv.delete("a")
            seen = [await anext(changes) for _ in range(3)]
        assert [(change.kind, change.value) for change in seen] == [
            ("put", b"\xff"),
            ("put", b"2"),
            ("delete", None),
        ]
