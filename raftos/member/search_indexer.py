"""Maintains this member's chat search index in the background, once a search has needed it.

The upgrade that drops the replicated index of a large chat also starts one, so that searches keep working.

SQLite builds each segment on a thread of low priority. Reading and folding the texts needs the GIL, so it has
normal priority: on a busy host, the event loop would otherwise wait long for a descheduled thread.
"""

from __future__ import annotations

import asyncio
import errno
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

import structlog

from raftos.common.background import Jobs
from raftos.errors import NotReady
from raftos.levels import MIN_LEVEL
from raftos.member.health.low_priority import start_thread
from raftos.state.domains.chat.indexing import SEGMENT_BYTES, Indexer
from raftos.state.machine import Machine

MIN_PAUSE_S = 5.0
MAX_PAUSE_S = 60.0
"""The longest pause between updates, and so about the longest that a removed word stays in the index."""
REST_SHARE = 9
"""The pause is this many times the last update's work, since a busy room's retention always causes some."""
VERIFY_S = 3_600.0
"""How often the files are compared with their hashes."""

_log = structlog.get_logger(__name__)


class SearchIndexer:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._index = machine.search_index
        self._lock = asyncio.Lock()
        self._verify_at_s = 0.0
        self._is_needed = False
        self._updated_index = -1
        self._requested = asyncio.Event()
        self._cancelled = threading.Event()

    def start(self, jobs: Jobs) -> None:
        """Start the job that updates the index after changes, and when a search asks for it."""
        loop = asyncio.get_running_loop()

        def request() -> None:
            with suppress(RuntimeError):  # The member has stopped, and its loop is closed.
                loop.call_soon_threadsafe(self._request)

        self._index.request = request
        jobs.start("search index", self._update, wake=self._requested)

    def _request(self) -> None:
        self._is_needed = True
        self._updated_index = -1
        self._requested.set()

    async def _update(self) -> float | None:
        """Update the index if that is due. Returns the pause, or None while no search has needed an index."""
        if not self._is_needed and not self._index.folder.exists():
            return None
        saved_index = self._machine.saved_index
        if saved_index == self._updated_index and time.monotonic() < self._verify_at_s:
            return MIN_PAUSE_S
        self._updated_index = saved_index
        worked_s = await self._run_step(Indexer.update)
        if self._index.obstacle:
            self._updated_index = -1
            await asyncio.sleep(MIN_PAUSE_S)  # Searches would otherwise cause one failure after another.
        return min(max(MIN_PAUSE_S, REST_SHARE * worked_s), MAX_PAUSE_S)

    async def erase(self) -> None:
        """Delete now what the index holds of removed messages. The next update fills the gaps."""
        if self._index.folder.exists():
            self._cancelled.set()
            await self._run_step(Indexer.erase)
            self._request()

    async def _run_step(self, step: Callable[[Indexer], None]) -> float:
        """Run a method of `Indexer` on a thread, and return the CPU time that it took."""
        async with self._lock:
            if self._machine.level < MIN_LEVEL:
                return 0.0
            cancelled = threading.Event()
            self._cancelled = cancelled
            try:
                thread = start_thread(partial(self._work, step, cancelled), is_low_priority=False)
                return await asyncio.wrap_future(thread)
            finally:
                cancelled.set()

    def _work(self, step: Callable[[Indexer], None], cancelled: threading.Event) -> float:
        """The thread of `_run_step`. A failure becomes the index's obstacle."""
        writes_s: list[float] = []

        def raise_if_cancelled() -> None:
            if cancelled.is_set():
                raise InterruptedError("the update was cancelled")

        def run_write(write: Callable[[], None]) -> None:
            def timed() -> float:
                write()
                return time.thread_time()

            writes_s.append(start_thread(timed, is_low_priority=True).result())

        try:
            if time.monotonic() >= self._verify_at_s:
                self._index.load()
                self._verify_at_s = time.monotonic() + VERIFY_S
            with closing(self._machine.reader()) as reader:
                step(Indexer(self._index, reader, raise_if_cancelled, self._require_space, run_write))
        except InterruptedError:
            pass
        except (OSError, sqlite3.Error, NotReady) as error:
            reason = getattr(error, "strerror", None) or str(error)
            if not self._index.obstacle:
                _log.warning("cannot build the search index; searches are slower", reason=reason)
            self._index.obstacle = reason
        else:
            self._index.obstacle = ""
        return time.thread_time() + sum(writes_s)

    def _require_space(self) -> None:
        """Raise OSError if another segment would use the disk's reserve, and so make writes fail."""
        space = self._machine.space.latest
        if space and space.free_bytes - SEGMENT_BYTES < space.reserve_bytes:
            raise OSError(errno.ENOSPC, "its disk is nearly full")
