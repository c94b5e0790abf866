"""A member's chunk store on a failing or slow disk."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.errors import NotReady
from raftos.files.store import Store


def test_disk_error_raises_not_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uploads then go to the other holders."""
    name = name_of(bytes(CHUNK_BYTES))

    def fail(_descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    async def run() -> None:
        store = Store(tmp_path, 0)
        async with store.from_clients.buffer() as buffer:
            buffer[:] = bytes(CHUNK_BYTES)
            await store.keep(name, buffer, CHUNK_BYTES)
        await store.close()
        store = Store(tmp_path, 0)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail)
            with pytest.raises(NotReady):
                await store.has([name])
        assert await store.has([name]) == {name}
        await store.close()

    asyncio.run(run())


def test_slow_disk_is_not_read_on_the_event_loop(tmp_path, monkeypatch):
    clock = iter([0, 0.0001, 1, 1.05, 1.5, 3, 3.0001])
    monkeypatch.setattr("raftos.files.store.time", SimpleNamespace(monotonic=lambda: next(clock)))

    async def run():
        store = Store(tmp_path, 0)
        await store.keep_small([(name_of(b"a"), b"a")])
        found = [store.peek(name_of(b"a")) for _ in range(4)]
        await store.close()
        return found

    assert asyncio.run(run()) == [b"a", b"a", None, b"a"]
