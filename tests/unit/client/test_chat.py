"""The SDK's chat methods and following a room, against three members with the real API."""

from __future__ import annotations

import asyncio
import getpass
import random
from collections.abc import AsyncIterator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftos import Client
from raftos.client import AsyncClient
from raftos.client.chat import RoomSource
from raftos.client.following import AsyncFollowing, Bookmark, Following, Interruption
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from raftos.state import events
from raftos.state.command import Command
from raftos.state.domains.chat import Marker, Message, Post, Posted

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster", "me")]

WAIT_S = 5.0


@pytest.fixture
def me(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTOS_USER", "ann")


@asynccontextmanager
async def client_of_room(**settings: int) -> AsyncIterator[AsyncClient]:
    """Create the room `r` and yield the client."""
    async with AsyncClient() as client:
        await client.chat.create("r", **settings)
        yield client


async def post_in_order(client: AsyncClient, texts: Iterable[object]) -> None:
    """Post the texts to room `r`, one after another."""
    for text in texts:
        await client.chat.send("r", str(text), sender="ann")


async def post_concurrently(client: AsyncClient, texts: Iterable[object]) -> None:
    """Post the texts to room `r` concurrently, in any order."""
    posts: list[Command] = [Post("r", "ann", str(text)) for text in texts]
    assert all(isinstance(answer, Posted) for answer in await client.batch(posts))


def room_of(messages: AsyncFollowing[Message] | Following[Message]) -> RoomSource:
    """Return the follower's `RoomSource`."""
    assert isinstance(messages.source, RoomSource)
    return messages.source


async def take(messages: AsyncFollowing[Message], count: int) -> list[tuple[int, str]]:
    """(sequence, text) of the next messages."""
    async with asyncio.timeout(WAIT_S):
        taken = [await anext(messages) for _ in range(count)]
    return [(message.sequence, message.text) for message in taken]


async def test_history_shows_posts_replies_edits_and_redactions() -> None:
    """The sender defaults to RAFTOS_USER."""
    async with client_of_room() as client:
        assert (await client.chat.send("r", "hello")).sequence == 1
        assert (await client.chat.send("r", "hi", sender="bob", reply_to=1)).sequence == 2
        await client.chat.edit("r", 1, "hello all")
        with pytest.raises(Denied):
            await client.chat.redact("r", 2)
        await client.chat.redact("r", 2, sender="bob")
        first, second = [message async for message in client.chat.history("r")]
        assert first.sender == "ann"
        assert first.text == "hello all"
        assert first.edited_at is not None
        assert second.sender == "bob"
        assert second.text == ""
        assert second.reply_to == 1
        assert second.redacted is True


async def test_sender_falls_back_to_login_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a login name either, the error names RAFTOS_USER."""
    monkeypatch.delenv("RAFTOS_USER")
    async with client_of_room() as client:
        await client.chat.send("r", "hello")
        [message] = [message async for message in client.chat.history("r")]
        assert message.sender == getpass.getuser()
        for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr("os.getuid", lambda: 4_000_000_000)
        with pytest.raises(InvalidInput, match="RAFTOS_USER"):
            await client.chat.send("r", "hello")


async def test_rooms_are_listed_across_pages_with_their_settings() -> None:
    async with client_of_room(keep_messages=10, keep_s=60) as client:
        await asyncio.gather(*(client.chat.create(f"room {number:04}") for number in range(1_005)))
        await client.chat.archive("r")
        with pytest.raises(Conflict):
            await client.chat.send("r", "too late")
        rooms = await client.chat.rooms()
        assert [room.room for room in rooms] == ["r", *(f"room {number:04}" for number in range(1_005))]
        assert rooms[0].archived is True
        assert rooms[0].keep_messages == 10
        assert rooms[0].keep_ms == 60_000


async def test_empty_user_name_is_rejected() -> None:
    """A script with an unset variable must not act under its login name."""
    async with client_of_room() as client:
        await client.chat.send("r", "hello")
        for verb in (
            client.chat.send("r", "hi", sender=""),
            client.chat.edit("r", 1, "changed", sender=""),
            client.chat.redact("r", 1, sender=""),
            client.chat.mark_read("r", 1, reader=""),
        ):
            with pytest.raises(InvalidInput, match="is empty"):
                await verb
        [message] = [message async for message in client.chat.history("r")]
        assert message.text == "hello"
        assert message.redacted is False
        assert message.edited_at is None


@pytest.mark.parametrize("keep_s", [0, -1, 1e12, float("nan"), float("inf")])
async def test_invalid_keep_s_is_rejected(keep_s: float) -> None:
    async with AsyncClient() as client:
        with pytest.raises(InvalidInput, match=r"keep_s is .* below 1e12"):
            await client.chat.create("r", keep_s=keep_s)


async def test_history_applies_bounds_across_pages() -> None:
    async with client_of_room() as client:
        await post_concurrently(client, range(1, 2_501))

        async def sequences(**conditions: Any) -> list[int]:
            return [message.sequence async for message in client.chat.history("r", **conditions)]

        assert await sequences() == list(range(1, 2_501))
        assert await sequences(since=2_400, before=2_451) == list(range(2_401, 2_451))
        assert await sequences(limit=1_200) == list(range(1, 1_201))
        assert await sequences(last=1_200) == list(range(1_301, 2_501))
        assert await sequences(last=2, before=5) == [3, 4]
        assert await sequences(last=5_000, since=2_499) == [2_500]
        assert await sequences(last=3, limit=2) == [2_498, 2_499]
        assert await sequences(since_ms=2**50) == []
        assert await sequences(limit=0) == []
        with pytest.raises(InvalidInput):
            await sequences(last=0)
        with pytest.raises(NotFound):
            [message async for message in client.chat.history("nowhere", last=1)]


async def test_stale_reads_work_without_quorum(memory_cluster: MemoryCluster) -> None:
    async with client_of_room() as client:
        await post_in_order(client, ["one apple", "two pears"])
        for member_id in list(memory_cluster.members)[1:]:
            memory_cluster.cut(member_id)
        stale = client.chat
        assert [room.room for room in await stale.rooms(stale=True)] == ["r"]
        history = [message.text async for message in stale.history("r", stale=True)]
        newest = [message.text async for message in stale.history("r", last=1, stale=True)]
        assert history == ["one apple", "two pears"]
        assert newest == ["two pears"]
        found = await stale.search("pears", stale=True)
        assert [message.sequence for message in found.items] == [2]


async def test_search_and_read_markers() -> None:
    async with client_of_room() as client:
        await post_in_order(client, ["one apple", "two pears", "three Äpples, one pear"])
        page = await client.chat.search('APPLE* -"two pears"', room="r")
        assert [message.sequence for message in page.items] == [3, 1]
        assert page.more is False
        assert [message.sequence for message in (await client.chat.search("one", limit=1)).items] == [3]
        with pytest.raises(InvalidInput):
            await client.chat.search('"open')
        assert (await client.chat.mark_read("r", 2)).sequence == 2
        assert (await client.chat.mark_read("r", 1, reader="bob")).sequence == 1
        assert (await client.chat.readers("r")).items == [Marker("ann", 2, 1), Marker("bob", 1, 2)]


async def test_follow_delivers_history_then_new_messages() -> None:
    async with client_of_room() as client:
        await post_concurrently(client, range(1, 1_501))
        async with client.chat.follow("r", since=3) as messages:
            history = [
                (message.sequence, message.text) async for message in client.chat.history("r", since=3)
            ]
            assert [sequence for sequence, _ in history] == list(range(4, 1_501))
            assert await take(messages, 1_497) == history
            for number in range(1_501, 1_511):
                await client.chat.send("r", str(number))
                assert await take(messages, 1) == [(number, str(number))]
            assert messages.connected is True
            assert messages.member in {"n1", "n2", "n3"}
            assert messages.age_ms is not None


async def test_follow_without_since_delivers_only_new_messages() -> None:
    async with client_of_room() as client:
        await client.chat.create("other")
        await post_in_order(client, ["before"])
        async with client.chat.follow("r") as messages:
            await client.chat.send("other", "elsewhere")
            await post_in_order(client, range(50))
            assert await take(messages, 50) == [(number + 2, str(number)) for number in range(50)]


async def test_follow_with_changes_delivers_edits_and_redactions() -> None:
    """A follower without `changes` receives each message only once."""
    async with client_of_room() as client:
        await post_in_order(client, ["one", "two"])
        async with (
            client.chat.follow("r", since=1, changes=True) as all_of_it,
            client.chat.follow("r", since=1) as new,
        ):
            assert await take(all_of_it, 1) == await take(new, 1) == [(2, "two")]
            await client.chat.edit("r", 1, "uno")
            assert await take(all_of_it, 1) == [(1, "uno")]
            await client.chat.redact("r", 2)
            assert await take(all_of_it, 1) == [(2, "")]
            await post_in_order(client, ["three"])
            assert await take(all_of_it, 1) == await take(new, 1) == [(3, "three")]


@pytest.mark.slow
async def test_cancelled_read_loses_no_message() -> None:
    async with client_of_room() as client, client.chat.follow("r", since=0) as messages:
        received: list[int] = []
        choice = random.Random(1)
        poster = asyncio.create_task(post_numbers(client, 200))
        while len(received) < 200:
            try:
                async with asyncio.timeout(choice.choice([0, 0.0005, 0.002, 0.02])):
                    received.append((await anext(messages)).sequence)
            except TimeoutError:
                await asyncio.sleep(0)
        await poster
        assert received == list(range(1, 201))


async def post_numbers(client: AsyncClient, count: int) -> None:
    for number in range(count):
        await client.chat.send("r", str(number))


async def test_follow_resumes_without_a_gap_after_disconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The missed events are compacted, so the messages must come from the history."""
    monkeypatch.setattr(events, "KEEP_REVISIONS", 5)
    async with client_of_room() as client, client.chat.follow("r", since=0) as messages:
        await post_in_order(client, ["first"])
        assert await take(messages, 1) == [(1, "first")]
        room_of(messages)._events._disconnect()
        for number in range(2, 140):
            await client.chat.send("r", str(number))
        assert await take(messages, 138) == [(number, str(number)) for number in range(2, 140)]
        await client.chat.send("r", "live again")
        assert await take(messages, 1) == [(140, "live again")]


@pytest.mark.parametrize("changes", [False, True])
async def test_follower_of_changes_warns_if_their_events_are_compacted(monkeypatch, caplog, changes):
    monkeypatch.setattr(events, "KEEP_REVISIONS", 5)
    async with client_of_room() as client, client.chat.follow("r", since=0, changes=changes) as messages:
        await client.chat.send("r", "secret")
        await take(messages, 1)
        room_of(messages)._events._disconnect()
        await client.chat.redact("r", 1)
        await post_numbers(client, 138)
        await take(messages, 138)
    assert ("may have missed edits or redactions up to #1 " in caplog.text) == changes


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["follow", "history"])
@pytest.mark.parametrize("new_messages", [3, 1200])
async def test_reader_never_continues_in_a_new_room_of_the_same_name(reader, new_messages):
    async with client_of_room() as client:
        await asyncio.gather(*(client.chat.send("r", "old") for _ in range(1100)))
        messages = getattr(client.chat, reader)("r", since=0)
        await anext(messages)
        await client.chat.delete("r")
        await client.chat.create("r")
        await asyncio.gather(*(client.chat.send("r", "new") for _ in range(new_messages)))
        for _ in range(999):
            assert (await anext(messages)).text == "old"
        with pytest.raises(NotFound):
            await anext(messages)


async def test_news_includes_bookmarks_and_interruptions() -> None:
    async with client_of_room() as client, client.chat.follow("r", since=0) as messages:
        await post_in_order(client, ["first"])
        stream = room_of(messages)._events._stream
        assert stream is not None
        stream.abort()
        received: list[object] = []
        async with asyncio.timeout(WAIT_S):
            while not (received and isinstance(received[-1], Bookmark) and messages.position == 1):
                received += await messages.news()
        kinds = [type(item) for item in received]
        assert kinds.count(Message) == 1
        assert Interruption in kinds


async def test_follow_rejects_unknown_room_and_future_sequence() -> None:
    async with client_of_room() as client:
        with pytest.raises(NotFound):
            async with client.chat.follow("nowhere"):
                pass
        with pytest.raises(InvalidInput, match="since is 7"):
            async with client.chat.follow("r", since=7):
                pass


async def test_closing_a_follower_ends_a_pending_read() -> None:
    async with client_of_room() as client, client.chat.follow("r") as messages:
        waiting = asyncio.create_task(anext(messages, None))
        await asyncio.sleep(0.05)
        await messages.aclose()
        assert await waiting is None
        assert await messages.news() == []


def test_blocking_client_follows_a_room_from_another_thread() -> None:
    with Client() as client, ThreadPoolExecutor(1) as pool:
        client.chat.create("r")
        client.chat.send("r", "before")
        with client.chat.follow("r", since=0) as messages:
            listening = pool.submit(lambda: [message.text for message in messages])
            for number in range(20):
                client.chat.send("r", str(number))
            while client.chat.page("r").last != messages.position:
                pass
            messages.close()
            assert listening.result(WAIT_S) == ["before", *map(str, range(20))]
        assert [message.sequence for message in client.chat.history("r", last=2)] == [20, 21]
        assert [room.room for room in client.chat.rooms()] == ["r"]
