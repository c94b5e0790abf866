"""Applies log entries to one state file, and decides what its open transaction holds.

A commit holds exactly the entries up to `saved`, in all tables. The entries from there to `applied` are in
the open transaction or the row buffer, and are also kept in memory. After a rollback, whether for a bug, a
full disk or by SQLite itself, they are applied again; their results and events are not reported twice.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from raftos.state.apply_batch import ApplyBatch, CommandTable, Position
from raftos.state.dedup import DedupTable
from raftos.state.disk_waits import DiskWaits
from raftos.state.row_buffer import RowBuffer
from raftos.state.storage import Applying, CannotApply, is_damage, is_local_error
from raftos.state.tally import Tallies, Tally

MAX_UNSAVED_BYTES = 4 << 20
"""Bounds the entries in memory, and the time to commit or replay them."""
MAX_UNSAVED_ROWS = 6_000
"""Bounds that time for small entries that change many rows."""
MAX_UNSAVED_PUTS = 15_000
"""The bound instead, if the entries only wrote keys. Each changes about one page, so a replay still fits."""
MAX_UNCACHED_BYTES = 4_096
"""The largest batch that the event loop applies while pages have to be read from the disk."""
MAX_REPLAY_PAGES = 16_000
"""How many changed pages (63 MiB) a replay keeps in memory, so that reads work with a full disk."""

Entries = Sequence[tuple[int, bytes]]

_LOAD = "SELECT applied_index, time_ms, revision, horizon_ms, state_hash FROM machine"
_SAVE = "UPDATE machine SET applied_index = ?, time_ms = ?, revision = ?, horizon_ms = ?, state_hash = ?"


class StateWriter:
    """Not thread-safe. `on_error` gets each disk error before it is raised as CannotApply."""

    def __init__(
        self,
        db: sqlite3.Connection,
        commands: CommandTable,
        declared: Mapping[str, Tally],
        max_requests: int,
        on_error: Callable[[BaseException], None],
        previous: StateWriter | None = None,
        *,
        disk_waits: DiskWaits,
    ) -> None:
        """Load the saved position, tallies and request ids.

        `previous` is an idle writer of the same saved state.

        Both share its request ids, since a copy would take up to 20 MiB for each batch. So `previous` may
        write again only if this writer has failed, which takes back the ids that it added.
        """
        self._db = db
        self._on_error = on_error
        noted: list[int] = []
        db.create_function("noted", 1, noted.append)
        self.saved = Position(*db.execute(_LOAD).fetchone())
        self.applied = self.saved
        self._rows = RowBuffer()
        known = previous.requests.known if previous else None
        self.tallies = Tallies(db, declared)
        self.requests: DedupTable = DedupTable(
            db=db,
            rows=self._rows,
            tallies=self.tallies,
            horizon_ms=self.saved.horizon_ms,
            max_requests=max_requests,
            known=known,
        )
        self._disk_waits = disk_waits
        self._batch = ApplyBatch(
            db=db, commands=commands, dedup=self.requests, tallies=self.tallies, noted=noted, rows=self._rows
        )
        self.has_failed = False
        """Set by a rollback. Until a commit succeeds, no further entry is left unsaved."""
        self.has_begun_commit = False
        """Whether other connections may see any of this writer's changes."""
        self._applied_tallies = self.tallies.written
        self._unsaved: list[tuple[int, bytes]] = []
        self._unsaved_bytes = 0
        self._changes_at_begin = 0
        self._is_flushed = True
        self._has_only_puts = True
        self._needs_rollback = False
        self._read_error = ""
        """The error of a failed replay. Reads raise it without another replay; `apply` and `save` retry."""

    def apply(
        self, entries: Entries, *, guarded: bool, with_contents: bool, may_defer: bool, may_block: bool
    ) -> tuple[ApplyBatch, list[list[bytes]]]:
        """Apply all of the entries or none. Raises CannotApply, and unless `guarded` a domain's bug."""
        batch_bytes = sum([len(payload) for _, payload in entries])
        size_bytes = self._unsaved_bytes + batch_bytes
        is_large = batch_bytes > MAX_UNCACHED_BYTES
        if is_large and not may_block and self._disk_waits.is_recent:
            raise Applying(0)  # Apply on a thread. 0 says that this is no migration to a feature level.
        self._disk_waits.begin()
        try:
            self._begin()
            batch, results = self._run(
                self.applied, entries, guarded=guarded, with_contents=with_contents, may_block=may_block
            )
            position = batch.position()
            self._has_only_puts = batch.has_only_puts and (self._has_only_puts or not self._unsaved)
            max_rows = MAX_UNSAVED_PUTS if self._has_only_puts else MAX_UNSAVED_ROWS
            changed_rows = self._db.total_changes - self._changes_at_begin
            has_room = changed_rows < max_rows and size_bytes < MAX_UNSAVED_BYTES
            if may_defer and has_room and not self.has_failed:
                self._unsaved += entries
                self._unsaved_bytes = size_bytes
            else:
                self._commit(position, size_bytes)
        except BaseException as error:
            self._roll_back(error)
            raise
        self._disk_waits.end(is_large=is_large)
        self.applied = position
        self._applied_tallies = self.tallies.copy()
        return batch, results

    def save(self) -> None:
        """Commit what is applied. Raises CannotApply, and may be retried."""
        if self._unsaved:
            self._disk_waits.begin()
            try:
                self._begin()
                self._commit(self.applied, self._unsaved_bytes)
                self._disk_waits.end()
            except BaseException as error:
                self._roll_back(error)
                raise

    def connection(self) -> sqlite3.Connection:
        """Return the connection, which shows every applied entry and no other. Raises CannotApply."""
        if self._read_error:
            raise CannotApply(self._read_error)
        try:
            if self._unsaved:
                self._begin()
                self._flush(self.applied)
            elif self._needs_rollback:
                self._end_transaction()
        except BaseException as error:
            if self._unsaved and self.has_failed:
                self._read_error = f"cannot apply the unsaved log entries again: {error}"
            self._roll_back(error)
            raise
        return self._db

    def begin_read(self) -> None:
        """Save, and show this state until `discard`, whatever another writer commits. Raises CannotApply."""
        self.save()
        try:
            self._end_transaction()
            self._db.execute("BEGIN")
            self._db.execute(_LOAD).fetchone()
        except BaseException as error:
            self._roll_back(error)
            raise

    def discard(self) -> None:
        """Drop the unsaved entries, before the file is replaced. Raises sqlite3.Error."""
        self._unsaved = []
        self._end_transaction()

    def _end_transaction(self) -> None:
        """Roll back, unless SQLite has done so. Raises sqlite3.Error."""
        self._rows.clear()
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")
        self._needs_rollback = False

    def _begin(self) -> None:
        """Ensure that a transaction is open and contains exactly the unsaved entries."""
        if self._unsaved and not self._needs_rollback and self._db.in_transaction:
            return
        self._read_error = ""
        if self._unsaved or self._needs_rollback:
            self._end_transaction()
        self._db.execute("BEGIN IMMEDIATE")
        self._changes_at_begin = self._db.total_changes
        if self._unsaved:
            self.has_failed = True
            self._db.execute(f"PRAGMA cache_spill = {MAX_REPLAY_PAGES}")
            self.requests.rollback()
            self.tallies.rollback()
            batch, _ = self._run(self.saved, self._unsaved, guarded=False, with_contents=False)
            if batch.position() != self.applied:
                raise CannotApply("entries gave another result when applied again; restart this member")

    def _run(
        self,
        start: Position,
        entries: Entries,
        *,
        guarded: bool,
        with_contents: bool,
        may_block: bool = True,
    ) -> tuple[ApplyBatch, list[list[bytes]]]:
        """Apply entries in the open transaction, from `start`, and return the batch and its results."""
        self._is_flushed = False
        batch = self._batch
        batch.begin(start, guarded=guarded, with_contents=with_contents, may_block=may_block)
        results = [batch.entry(index, payload) for index, payload in entries]
        return batch, results

    def _flush(self, position: Position) -> None:
        """Write the buffered rows, the tallies and the position into the open transaction."""
        if not self._is_flushed:
            self._rows.flush(self._db)
            self.tallies.save()
            self._db.execute(_SAVE, msgspec.structs.astuple(position))
            self._is_flushed = True

    def _commit(self, position: Position, size_bytes: int) -> None:
        """Commit the open transaction, and record `position` as saved."""
        self._flush(position)
        if self.has_failed:
            self._db.execute("PRAGMA cache_spill = 1")  # The default: spill once the cache is full.
        self.has_begun_commit = True
        self._db.execute("COMMIT")
        self._rows.trim(size_bytes)
        self.requests.commit()
        self.tallies.commit()
        self.saved = position
        self._unsaved = []
        self._unsaved_bytes = 0
        self.has_failed = False

    def _roll_back(self, error: BaseException) -> None:
        """Return the file to the saved state. Raises CannotApply if the error is this member's own."""
        self._needs_rollback = True
        self.has_failed = True
        self.requests.rollback()
        self.tallies.rollback()
        if self._unsaved:  # The level and the counts must not appear to go back.
            self.tallies.restore(self._applied_tallies)
        with suppress(sqlite3.Error):  # The next use tries again, and reports the error.
            self._end_transaction()
        if is_local_error(error):
            self._on_error(error)
            outlook = "its state is damaged" if is_damage(error) else "it retries until its disk is writable"
            raise CannotApply(
                f"this member cannot apply log entry {self.saved.applied_index + 1}: {error}; {outlook}"
            ) from error
