"""Runs queries on a separate, read-only connection.

A reader sees the last saved state, never a partial batch, and does not block the writer. It may run on
another thread than the machine, but only one thread may use it at a time. When the state file is replaced, a
reader finishes its current query in the old file and reopens at its next query.

A query has two bounds: its SELECT limits the rows returned, and a budget of SQLite virtual machine steps
aborts one that scans too much. The budget counts steps instead of seconds, so that a query that succeeds once
also succeeds on a slower host.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from raftos.errors import InvalidInput, NotReady, RaftosError
from raftos.state import events, storage
from raftos.state.command import Command, Query
from raftos.state.db_files import Place
from raftos.state.domain import Ask, ContentOf, Domain
from raftos.state.events import EventBatch
from raftos.state.search_index import Searcher, SearchIndex
from raftos.state.tally import enabled_level

Seen = TypeVar("Seen")

STEPS_PER_TICK = 10_000
"""The SQLite steps between two calls of the progress handler. Many, because each call runs Python."""
MAX_TICKS = 1_000
"""The work limit of one query, in calls of the progress handler: ten million steps, or about a second."""
SCAN_S = 0.5
"""How long a search may scan messages that are not indexed. Other queries wait for the reader meanwhile."""
LOOP_SCAN_S = 0.03
"""The same on the event loop, where searches run only while saves fail."""


class Reader:
    """Answers queries from one member's state. Made by `Machine.reader`."""

    _scan_s = SCAN_S

    def __init__(self, place: Place, domains: Sequence[Domain], search_index: SearchIndex) -> None:
        searcher = Searcher(search_index, self._scan_s, self._tick, self._reset_ticks)
        self._query_functions: dict[type, Ask] = {}
        for domain in domains:
            for query, ask in domain.queries.items():
                self._query_functions[query] = partial(ask, searcher=searcher) if query.searching else ask
        self._domains = domains
        self._contents: dict[str, ContentOf] = {}
        for domain in domains:
            for kind, read in domain.contents.items():
                self._contents[str(kind.__struct_config__.tag)] = read
        self._ticks = 0
        self._place = place
        self._path: Path | None = place.path
        """The path of the database file that this reader has open; None if opening it failed."""
        self._db = self._connect()

    def query(self, query: Query, guard: Callable[[sqlite3.Connection, Ask], Any] | None = None) -> Any:
        """Run a query; return the domain's response. Raises NotFound, InvalidInput, NotReady (disk errors).

        `guard(db, ask)` wraps the domain's query function `ask`, and runs in one read transaction.
        """
        self._ticks = 0
        kind = type(query)
        try:
            query.validate()
            self._reopen_if_replaced()
            ask = self._query_functions[kind]
            if guard is None and not query.searching:
                return ask(self._db, query)
            with nullcontext() if self._db.in_transaction else self.together():
                return guard(self._db, ask) if guard else ask(self._db, query)
        except sqlite3.Error as error:
            raise self._query_error(query, error) from error
        except OverflowError as error:
            raise InvalidInput("a number in the query is too large") from error

    @contextmanager
    def together(self) -> Iterator[None]:
        """Run the enclosed queries in one read transaction, which halves the time that each takes."""
        begun = None
        # If BEGIN fails, ignore the error here: each query in the `with` block then reports its own error.
        with suppress(sqlite3.Error, NotReady):
            self._reopen_if_replaced()
            if not self._db.in_transaction:
                begun = self._db.execute("BEGIN").connection
        try:
            yield
        finally:
            with suppress(sqlite3.Error):
                # Roll back only on the connection that began the transaction: replacing the state file
                # reopens the connection.
                if begun is self._db and self._db.in_transaction:
                    self._db.execute("ROLLBACK")

    def due(self, now_ms: int, leading_ms: int = sys.maxsize) -> list[Command]:
        """Return the commands, such as expiries, that are due at cluster time `now_ms`. Raises NotReady.

        `leading_ms` is how long the current leader has led.
        """
        self._ticks = 0
        commands: list[Command] = []
        try:
            self._reopen_if_replaced()
            level = enabled_level(self._db)
            for domain in self._domains:
                if domain.since <= level and domain.due_under_leader:
                    commands += domain.due_under_leader(self._db, now_ms, leading_ms)
                if domain.since <= level and domain.due:
                    commands += domain.due(self._db, now_ms)
        except sqlite3.Error as error:
            raise self._unreadable(error) from error
        return commands

    def events(
        self, after_revision: int, most_bytes: int, wants: Callable[[dict[str, Any]], bool] | None = None
    ) -> events.Page:
        """Return about `most_bytes` of the stored events after a revision. Raises NotReady.

        Events that `wants` accepts come with their contents, which are limited to about `most_bytes` too.
        """

        def read(db: sqlite3.Connection) -> events.Page:
            page = events.page(db, after_revision, most_bytes)
            return events.with_contents(page, partial(self._content, wants), most_bytes) if wants else page

        # In one transaction, because each would otherwise lock and unlock the file for one content.
        _, page = self.at_once(read)
        return page

    def complete_contents(
        self, entries: Sequence[EventBatch], wants: Callable[[dict[str, Any]], bool]
    ) -> list[EventBatch]:
        """Read the missing contents of the events that `wants` accepts. Raises NotReady."""
        read = partial(self._content, wants)
        _, completed = self.at_once(lambda _: [events.complete_contents(entry, read) for entry in entries])
        return completed

    def _content(
        self, wants: Callable[[dict[str, Any]], bool], revision: int, event: dict[str, Any]
    ) -> bytes | None:
        """Read the content of an event; None if its type has none, or if `wants` does not accept it."""
        read = self._contents.get(event["type"])
        if read and wants(event):
            return read(self._db, event, revision)
        return None

    def at_once(self, read: Callable[[sqlite3.Connection], Seen]) -> tuple[int, Seen]:
        """Call `read` in one read transaction; return the state's revision and the result. Raises NotReady.

        For internal use only, because the work of `read` is not limited as that of a query is.
        """
        self._ticks = -sys.maxsize
        try:
            self._reopen_if_replaced()
            begins = not self._db.in_transaction
            if begins:
                self._db.execute("BEGIN")
            try:
                [revision] = self._db.execute("SELECT revision FROM machine").fetchone()
                return revision, read(self._db)
            finally:
                if begins:
                    self._db.execute("ROLLBACK")
        except sqlite3.Error as error:
            raise self._unreadable(error) from error

    def _reopen_if_replaced(self) -> None:
        """Reopen the connection if the state file has been replaced."""
        while self._place.path != self._path:
            self._db.close()
            self._path = self._place.path
            try:
                self._db = self._connect()
                # SQLite opens the WAL and shared-memory files only on the first read.
                self._db.execute("SELECT 1 FROM machine").fetchone()
            except sqlite3.Error:
                # Fail only if the path is still current; if the state file was replaced while it was being
                # opened, retry with the new file.
                if self._place.path == self._path:
                    self._path = None
                    raise

    def _connect(self) -> sqlite3.Connection:
        assert self._path is not None
        db = storage.connect_reader(self._path)
        db.set_progress_handler(self._tick, STEPS_PER_TICK)
        return db

    def _query_error(self, query: Query, error: sqlite3.Error) -> RaftosError:
        """Return the error for the client of a query that failed in SQLite."""
        tag = type(query).__struct_config__.tag
        if self._ticks > MAX_TICKS:
            return InvalidInput(f"{tag} searches too many rows; narrow the query")
        return self._unreadable(error)

    def _unreadable(self, error: sqlite3.Error) -> NotReady:
        """Record any corruption that `error` shows, and return the error for the client."""
        if storage.is_damage(error):
            self._place.note_damage(self._path, error)
        return NotReady(f"this member cannot read its state: {error}; try another member")

    def _tick(self) -> bool:
        """Count one call of SQLite's progress handler. Return True to abort a query that is over budget."""
        self._ticks += 1
        return self._ticks > MAX_TICKS

    def _reset_ticks(self) -> None:
        self._ticks = 0

    def close(self) -> None:
        self._db.close()


class LocalReader(Reader):
    """Reads on the writer's connection, between apply batches. Lookups by key have no work limit."""

    _scan_s = LOOP_SCAN_S

    def __init__(
        self,
        place: Place,
        domains: Sequence[Domain],
        search_index: SearchIndex,
        connection: Callable[[], sqlite3.Connection],
    ) -> None:
        self._connection = connection
        super().__init__(place, domains, search_index)

    def query(self, query: Query, guard: Callable[[sqlite3.Connection, Ask], Any] | None = None) -> Any:
        """Run a query on the writer's connection, with a work limit unless it reads one row by key."""
        if query.point:
            return super().query(query, guard)
        # Get the connection before installing the progress handler that aborts long queries: getting it may
        # write, and a write must never be interrupted.
        db = self._connect()
        # If the SQLite connection is closed, ignore the error here; running the query reports it.
        with suppress(sqlite3.Error):
            db.set_progress_handler(self._tick, STEPS_PER_TICK)
        try:
            return super().query(query, guard)
        finally:
            with suppress(sqlite3.Error):
                db.set_progress_handler(None, 0)

    def _connect(self) -> sqlite3.Connection:
        try:
            return self._connection()
        except storage.CannotApply as error:
            raise NotReady(f"{error}; try another member") from error

    def _reopen_if_replaced(self) -> None:
        self._db = self._connect()
        self._path = self._place.path

    def close(self) -> None:
        """Do nothing: the state machine owns the connection."""
