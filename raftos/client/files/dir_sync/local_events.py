"""Follows the changes in a local directory, with the library watchfiles."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

GROUP_MS = 100
"""The longest that an event waits for others."""
IDLE_MS = 1000


class LocalEvent(NamedTuple):
    """`is_modified` is false if the entry was created, deleted or renamed."""

    path: Path
    is_modified: bool


async def local_events(directory: Path) -> AsyncGenerator[list[LocalEvent]]:
    """Yield groups of events, and an empty one each idle second. Raises OSError, RuntimeError."""
    import watchfiles

    loop = asyncio.get_running_loop()
    arrived = asyncio.Queue[list[LocalEvent] | Exception]()
    stop = threading.Event()

    def post(item: list[LocalEvent] | Exception) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(arrived.put_nowait, item)

    def follow() -> None:
        try:
            for changes in watchfiles.watch(
                directory,
                watch_filter=None,
                debounce=GROUP_MS,
                stop_event=stop,
                rust_timeout=IDLE_MS,
                yield_on_timeout=True,
                ignore_permission_denied=True,
            ):
                post([LocalEvent(Path(path), kind == watchfiles.Change.modified) for kind, path in changes])
        except Exception as error:  # noqa: BLE001 - raised on the loop
            post(error)

    # `awatch` would walk the tree on the event loop, and its cancellation can wait for the next event.
    thread = threading.Thread(target=follow, name="raftos-watch", daemon=True)
    thread.start()
    try:
        while True:
            item = await arrived.get()
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        stop.set()
        await asyncio.to_thread(thread.join, IDLE_MS / 1000)
