"""Followers receive messages with their events, and read the history only to catch up."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from raftos import AsyncClient
from raftos.api.routes import watch
from raftos.client import chat
from raftos.errors import NotFound
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains.chat import Trim

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster")]


@pytest.fixture
def queries(monkeypatch):
    """The history queries of all clients."""
    made = []
    page = chat.AsyncChat.page

    async def record(self, room, **selection):
        made.append(selection)
        return await page(self, room, **selection)

    monkeypatch.setattr(chat.AsyncChat, "page", record)
    monkeypatch.setattr(chat, "MAX_PUSH_AGE_MS", 60_000)  # The host may be busy.
    return made


async def test_queries_of_followers_do_not_grow_with_the_messages(queries):
    async with AsyncClient() as client, AsyncExitStack() as stack:
        await client.chat.create("r")
        followers = [await stack.enter_async_context(client.chat.follow("r")) for _ in range(5)]
        queries.clear()
        received = []
        for number in range(20):
            await client.chat.send("r", f'"{number}"\n\n é', reply_to=number or None)
            received.append(await asyncio.gather(*map(anext, followers)))

        assert not queries
        assert received == [[message] * 5 async for message in client.chat.history("r")]


async def test_resumed_stream_has_no_text_that_is_gone(memory_cluster):
    async with AsyncClient() as client:
        start = (await client.chat.create("r", keep_messages=1)).revision
        await client.chat.create("deleted")
        await client.chat.send("deleted", "secret")
        await client.chat.send("r", "secret")
        await client.chat.send("r", "secret")
        await client.chat.redact("r", 2)
        await client.chat.delete("deleted")
        now_ms = client._core.open_pool().clock.now_ms()
        memory_cluster.commit([encode_request(new_request_id(now_ms), Trim("r", 2))], now_ms)

        async with client.events(["chat.posted"], since=start, values=True) as events:
            deleted, expired, redacted = [(await anext(events)).fields["message"] for _ in range(3)]

    assert deleted is None
    assert expired is None
    assert redacted["redacted"]
    assert not redacted["text"]


@pytest.mark.usefixtures("queries")
async def test_text_that_is_redacted_in_the_buffer_is_not_delivered():
    async with AsyncClient() as client:
        await client.chat.create("r")
        async with client.chat.follow("r") as messages:
            await client.chat.send("r", "secret")
            await client.chat.redact("r", 1)
            await until_buffered(messages, b"chat.redacted")

            assert (await anext(messages)).redacted


async def test_late_follower_reads_the_history_instead_of_its_backlog(monkeypatch):
    monkeypatch.setattr(chat, "MAX_PUSH_AGE_MS", 20)
    monkeypatch.setattr(watch, "MAX_BACKLOG_BYTES", 1000)
    async with AsyncClient() as client:
        await client.chat.create("r")
        async with client.chat.follow("r") as messages:
            await client.chat.send("r", "secret")
            for _ in range(30):
                await client.chat.send("r", "x" * 60_000)
            await client.chat.redact("r", 1)
            await asyncio.sleep(0.05)

            received = [await anext(messages) for _ in range(31)]

    assert received[0].redacted
    assert [message.sequence for message in received] == list(range(1, 32))


async def test_pushed_messages_obey_the_readers_grants():
    async with AsyncClient() as admin:
        for room in ("open", "closed"):
            await admin.chat.create(room)
        await admin.access.set_policy("open", read=["chat:open"])
        token = await admin.access.create_token("user", name="ann", policies=["open"])
        async with AsyncClient(token=token.token) as ann, ann.events(["chat"], values=True) as events:
            await admin.chat.send("closed", "secret")
            await admin.chat.send("open", "hello")

            assert (await anext(events)).fields["message"]["text"] == "hello"


async def until_buffered(messages, event_type):
    while event_type not in messages.source._events._stream._buffer:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.mark.usefixtures("queries")
async def test_text_of_a_deleted_room_is_not_delivered_after_the_error():
    async with AsyncClient() as client:
        await client.chat.create("r")
        async with client.chat.follow("r") as messages:
            await client.chat.send("r", "secret")
            await client.chat.delete("r")
            await until_buffered(messages, b"chat.deleted")

            for _ in range(2):
                with pytest.raises(NotFound):
                    await anext(messages)


@pytest.mark.usefixtures("queries")
async def test_text_that_is_redacted_after_a_cancelled_read_is_not_delivered(monkeypatch):
    async def cancel(*_):
        reading.cancel()

    async with AsyncClient() as client:
        await client.chat.create("r")
        await client.chat.send("r", "draft")
        async with client.chat.follow("r", changes=True) as messages:
            await client.chat.send("r", "secret")
            await client.chat.edit("r", 1, "final")
            await until_buffered(messages, b"chat.edited")
            with monkeypatch.context() as patch:
                patch.setattr(chat.RoomSource, "_message", cancel)
                reading = asyncio.ensure_future(anext(messages))
                await asyncio.wait([reading])
            await client.chat.redact("r", 2)

            assert (await anext(messages)).text == "final"
            assert (await anext(messages)).redacted
