"""Garbage collection racing with uploads of the same contents: acknowledged data must survive."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from raftos.chunks.content import name_of
from raftos.errors import NotReady
from raftos.files.store import Store
from tests.unit.api.file_server import URL, run
from tests.unit.api.harness import Api

WRONG = f"sha-256=:{'A' * 43}=:"
"""A digest that makes an upload fail once its chunks are stored, so that they are released."""


@pytest.mark.slow
def test_gc_never_deletes_a_referenced_chunk(tmp_path: Path) -> None:
    """Three contents are repeatedly uploaded and released while the collector runs continuously."""
    contents = [random.Random(seed).randbytes(size) for seed, size in enumerate((100, 70_000, 80_000))]
    names = [name_of(content) for content in contents]

    async def scenario(api: Api) -> None:
        collected = 0

        async def collect() -> None:
            nonlocal collected
            while True:
                for command in await api.member.reads.due(api.member.consensus.cluster_time_ms()):
                    await api.member.submit_own(command, 1e9)
                collected += len(await api.files.gc.collect(names))
                await asyncio.sleep(0)

        collector = asyncio.create_task(collect())
        rng, kept = random.Random(1), set[int]()
        for step in range(60):
            chosen = rng.randrange(3)
            fails = len(kept) == 2 or rng.random() < 0.7
            url = f"{URL}/{'none' if fails else chosen}"
            answer = await api.request(
                "PUT", url, contents[chosen], {"content-digest": WRONG if fails else None}
            )
            assert answer.status == (400 if fails else 200), step
            kept |= set() if fails else {chosen}
            for each in kept:
                assert (await api.get(f"{URL}/{each}")).body == contents[each], step
        collector.cancel()
        await asyncio.wait([collector])
        assert collected > 10
        assert len(kept) == 2
        # `store.has` would omit a chunk that repair is rewriting or the member's own collector is examining.
        for each in kept:
            assert (await api.get(f"{URL}/{each}")).body == contents[each]

    run(tmp_path, scenario)


def test_has_omits_a_chunk_deleted_during_the_lookup(tmp_path: Path) -> None:

    async def scenario() -> None:
        store, content = Store(tmp_path, floor_bytes=0), random.Random(1).randbytes(70_000)
        name = name_of(content)
        async with store.from_clients.buffer() as buffer:
            buffer[: len(content)] = content
            await store.keep(name, buffer, len(content))
        with store.disk.small._reading:  # Large chunks are looked up first; block the lookup of small ones.
            answer = asyncio.ensure_future(store.has([name, bytes(32)]))
            await asyncio.sleep(0.1)
            with store.leaving([name]):
                await store.remove([name])
        assert not await answer
        await store.close()

    asyncio.run(scenario())


def test_cancelled_deletion_still_waits_for_the_disk(tmp_path: Path) -> None:
    """Otherwise a chunk uploaded meanwhile could be acknowledged and then deleted."""

    async def scenario() -> None:
        store, names = Store(tmp_path, floor_bytes=0), [bytes(32)]

        async def delete() -> None:
            with store.leaving(names):
                await store.remove(names)

        with store.disk.small._lock:
            deletion = asyncio.create_task(delete())
            await asyncio.sleep(0.1)
            deletion.cancel()
            await asyncio.sleep(0.1)
            assert not deletion.done()
        await asyncio.wait([deletion])
        await store.close()

    asyncio.run(scenario())


async def test_closed_store_answers_with_a_retryable_error(tmp_path):
    store = Store(tmp_path, floor_bytes=0)
    await store.close()
    with pytest.raises(NotReady):
        await store.keep_small([(bytes(32), b"x")])
