"""Long reads of a state on a thread: a read transaction that stays at one log index while writes go on."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from raftos.state import storage
from raftos.state.digest import digest_of
from raftos.state.space import require_room


class LongReads:
    """Counts the long reads in progress. A checkpoint must not make the writer wait for them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.count = 0
        self.listeners: list[Callable[[], None]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Count the enclosed block as a long read, and notify the listeners."""
        with self._lock:
            self.count += 1
        for listener in self.listeners:
            listener()
        try:
            yield
        finally:
            with self._lock:
                self.count -= 1


class StateView:
    """A read transaction on a state file, whose write-ahead log grows until `close`. Raises sqlite3.Error."""

    def __init__(self, path: Path, long_reads: LongReads, *, shared: bool = False) -> None:
        self._path = path
        self._long_reads = long_reads
        with ExitStack() as stack:
            stack.enter_context(long_reads.running())
            self._db = stack.enter_context(
                closing(storage.connect_reader(path, storage.SCAN_CACHE_KIB, shared=shared))
            )
            self._db.execute("BEGIN")
            self._db.execute("SELECT 1 FROM machine").fetchone()
            self.close = stack.pop_all().close

    def pin(self) -> StateView:
        """Return a view that freezes the current state for a later `copy_state(pinned=True)`.

        The copy's `VACUUM INTO` cannot run inside a transaction, so it sees this one through SQLite's
        shared cache. Call this before anything else is saved, and hold one pin at a time.
        """
        return StateView(self._path, self._long_reads, shared=True)

    def digest(self, between_batches: Callable[[], None] = lambda: None) -> bytes:
        """Hash the rows. Raises sqlite3.Error, and OSError before the log fills the disk."""

        def check() -> None:
            between_batches()
            require_room(self._path.parent, 0)

        return digest_of(self._db, check)


Viewed = StateView | sqlite3.Error | storage.CannotApply
"""A view, or why none could be opened."""
