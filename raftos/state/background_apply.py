"""Applies log entries that migrate or touch many rows on a thread, so that the event loop keeps running.

The thread has its own connection and writer, and commits the entries as one transaction. Until the machine
switches to that writer, its own connection stays in a read transaction on the previous state.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog

from raftos.common.progress import WorkMeter
from raftos.state import storage
from raftos.state.apply_batch import ApplyBatch
from raftos.state.writer import Entries, StateWriter

_log = structlog.get_logger(__name__)


class Applied(NamedTuple):
    db: sqlite3.Connection
    writer: StateWriter
    batch: ApplyBatch
    results: list[list[bytes]]


class BackgroundApply:
    """Starts when it is created. The owner either takes the connection from `outcome`, or calls `cancel`."""

    def __init__(
        self,
        path: Path,
        new_writer: Callable[[sqlite3.Connection, StateWriter], StateWriter],
        previous: StateWriter,
        entries: Entries,
        level: int,
    ) -> None:
        self._path = path
        self._new_writer = new_writer
        self._entries = list(entries)
        self._previous = previous
        self.last_index = entries[-1][0]
        self.level = level
        """The feature level that the entries enable; 0 if they are only large."""
        self._is_cancelled = False
        self._writer: StateWriter | None = None
        self.work = WorkMeter()
        thread = ThreadPoolExecutor(1, "apply")
        self.outcome = thread.submit(self.work.run, self._run)
        """Fails with CannotApply, and has then changed nothing."""
        thread.shutdown(wait=False)

    @property
    def is_committing(self) -> bool:
        """Whether other connections may see the new state already."""
        return self._writer is not None and self._writer.has_begun_commit

    def _run(self) -> Applied:
        """Apply and commit the entries on a new connection. Runs on the background thread."""
        if self.level:
            _log.info("migrating the state; writes wait, and tasks keep running", feature_level=self.level)
        with ExitStack() as on_failure:
            try:
                db = storage.connect(self._path)
                on_failure.callback(db.close)
                writer = self._new_writer(db, self._previous)
                self._writer = writer
            except (sqlite3.Error, OSError) as error:
                raise storage.CannotApply(f"cannot open the state to apply entries: {error}") from error
            db.set_progress_handler(lambda: self._is_cancelled, storage.PACE_STEPS)
            apply = partial(writer.apply, self._entries, with_contents=True, may_defer=True, may_block=True)
            try:  # A savepoint would copy every changed page to a temporary file.
                batch, results = apply(guarded=False)
            except storage.CannotApply:
                raise
            except Exception:  # noqa: BLE001 - A command hit a bug; the retry with savepoints logs it.
                batch, results = apply(guarded=True)
            db.set_progress_handler(None, 0)
            writer.save()
            on_failure.pop_all()
        if self.level and not batch.faults:  # A fault has logged itself.
            _log.info("migrated the state", feature_level=self.level)
        return Applied(db, writer, batch, results)

    def cancel(self) -> None:
        """Interrupt the thread and wait for it. The file has all of the entries, or none."""
        self._is_cancelled = True
        if self.outcome.exception() is None:
            self.outcome.result().db.close()
