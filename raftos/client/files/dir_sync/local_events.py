"""Follows the changes in a local directory: with inotify on Linux, and elsewhere with watchfiles."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Iterator
from contextlib import closing, suppress
from pathlib import Path

from raftos.client.files.dir_sync.types import LocalEvent
from raftos.client.files.excludes import Excludes
from raftos.common.portable import IS_LINUX

GROUP_MS = 100
"""The longest that an event waits for others."""
IDLE_MS = 1000
"""How soon an idle thread notices that it should stop."""


async def local_events(directory: Path, excludes: Excludes) -> AsyncGenerator[list[LocalEvent]]:
    """Yield groups of events, and an empty one each idle second. Raises OSError, RuntimeError.

    The first event is for the root, because there are none from before the watch began.
    """
    loop = asyncio.get_running_loop()
    arrived = asyncio.Queue[list[LocalEvent] | Exception]()
    stop = threading.Event()

    def post(item: list[LocalEvent] | Exception) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(arrived.put_nowait, item)

    def follow() -> None:
        groups = _from_inotify(directory, excludes, stop) if IS_LINUX else _from_watchfiles(directory, stop)
        try:
            for events in groups:
                post(events)
        except Exception as error:  # noqa: BLE001 - raised on the loop
            post(error)

    # Walking a tree would block the event loop.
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


def _from_inotify(directory: Path, excludes: Excludes, stop: threading.Event) -> Iterator[list[LocalEvent]]:
    from raftos.client.files.dir_sync.inotify_tree import InotifyTree

    with closing(InotifyTree(directory, excludes)) as tree:
        while not stop.is_set():
            yield tree.read(IDLE_MS, GROUP_MS)


def _from_watchfiles(directory: Path, stop: threading.Event) -> Iterator[list[LocalEvent]]:
    import watchfiles

    events = [LocalEvent("", is_modified=False)]
    for changes in watchfiles.watch(
        directory,
        watch_filter=None,
        debounce=GROUP_MS,
        stop_event=stop,
        rust_timeout=IDLE_MS,
        yield_on_timeout=True,
    ):
        for kind, path in changes:
            if directory in Path(path).parents:
                name = f"/{Path(path).relative_to(directory).as_posix()}"
                events.append(LocalEvent(name, is_modified=kind == watchfiles.Change.modified))
        yield events
        events = []
