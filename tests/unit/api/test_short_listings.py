"""A short listing is answered from the open transaction. Any other moves to the reader thread."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftos.state import disk_waits, short_reader
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of


@asynccontextmanager
async def unsaved_keys(folder, count, size_bytes=10):
    """Yields a client, and a function that tells whether the state has been saved since the last key."""
    async with Api(folder) as api, client_of(api) as client:
        machine = api.member.machine
        machine.write_behind = True
        await asyncio.gather(*(client.kv.put(f"k/{number:03}", bytes(size_bytes)) for number in range(count)))
        index = machine.applied_index
        assert machine.saved_index < index
        yield client, lambda: machine.saved_index >= index


async def test_short_listings_see_unsaved_writes_and_save_nothing(tmp_path):
    async with unsaved_keys(tmp_path, 150) as (client, is_saved):
        await client.chat.create("room")
        await client.chat.send("room", "hello")
        await client.files.mkdir("/folder")
        page, item = await asyncio.gather(client.kv.page("k/", limit=100), client.kv.get("k/149"))
        assert len(page.items) == 100
        assert item.value == bytes(10)
        assert [each.text async for each in client.chat.history("room", last=10)] == ["hello"]
        assert [each.name async for each in client.files.ls("/")] == ["folder"]
        assert not is_saved()


@pytest.mark.parametrize(("count", "size_bytes"), [(200, 10), (2, 20_000)])
async def test_long_listing_is_whole_and_leaves_no_limit_behind(tmp_path, count, size_bytes):
    async with unsaved_keys(tmp_path, count, size_bytes) as (client, is_saved):
        calls = client.kv.get("k/000"), client.kv.page("k/", limit=1_000), client.kv.page("none/")
        item, page, empty = await asyncio.gather(*calls)
        assert [each.value for each in page.items] == [item.value] * count
        assert empty.items == []
        assert is_saved()
        await client.kv.put("large", bytes(500_000))
        assert len((await client.kv.get("large")).value) == 500_000


@pytest.mark.parametrize("steps", [1, 1_000_000])
async def test_slow_listing_is_given_up_without_losing_the_transaction(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(short_reader, "time", SimpleNamespace(monotonic=itertools.count(0, 0.004).__next__))
    monkeypatch.setattr(short_reader, "STEPS_PER_CHECK", steps)
    async with unsaved_keys(tmp_path, 10) as (client, is_saved):
        assert len((await client.kv.page("k/")).items) == 10
        assert is_saved()


async def test_listings_leave_the_event_loop_after_one_has_waited_for_the_disk(tmp_path, monkeypatch):
    async with unsaved_keys(tmp_path, 10) as (client, is_saved):
        monkeypatch.setattr(disk_waits, "SLOW_S", 0)
        monkeypatch.setattr(disk_waits, "_blocks_read", itertools.count().__next__)
        await client.kv.page("k/")
        assert not is_saved()
        assert len((await client.kv.page("k/")).items) == 10
        assert is_saved()
