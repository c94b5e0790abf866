"""Queries on a connection of their own, which cannot write.

A reader sees what was last saved, never half a turn, and does not hold the writer up. It may live on
another thread than the machine, but is used by one thread at a time. When the state is replaced by another
file, a reader finishes what it does in the old one and goes over at its next query, on its own thread.

A query is bounded twice: its SELECT names the most rows it returns, and a budget of SQLite's virtual
machine steps ends one that searches too much. Steps and not seconds, because they are the same on a
slow machine: a query that works once works always.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, TypeVar

from raftos.errors import InvalidInput, NotReady, RaftosError
from raftos.state import events, storage
from raftos.state.command import Command, Query
from raftos.state.db_files import Place
from raftos.state.domain import Ask, ContentOf, Domain, Due
from raftos.state.tally import enabled_level

Seen = TypeVar("Seen")

STEPS_PER_TICK = 10_000
MOST_TICKS = 1_000
"""Ten million steps: about a second."""


class Reader:
    """Answers queries from one member's state. Made by `Machine.reader`."""

    def __init__(self, place: Place, domains: Sequence[Domain]) -> None:
        self._ask: dict[type, Ask] = {}
        for domain in domains:
            self._ask.update(domain.queries)
        self._due: list[tuple[int, Due]] = [(domain.since, domain.due) for domain in domains if domain.due]
        self._contents: dict[str, ContentOf] = {}
        for domain in domains:
            self._contents.update(
                {str(kind.__struct_config__.tag): read for kind, read in domain.contents.items()}
            )
        self._ticks = 0
        self._place = place
        self._path: Path | None = place.path
        """The file that is open; None after one could not be opened."""
        self._db = self._opened()

    def query(self, query: Query, guard: Callable[[sqlite3.Connection, Ask], Any] | None = None) -> Any:
        """The answer as the domain's Struct. Raises NotFound, InvalidInput, NotReady (disk trouble).

        `guard(db, ask)` wraps the domain's function `ask`, and sees one state throughout.
        """
        self._ticks = 0
        kind = type(query)
        try:
            query.validate()
            self._follow()
            if guard is None:
                return self._ask[kind](self._db, query)
            with nullcontext() if self._db.in_transaction else self.together():
                return guard(self._db, self._ask[kind])
        except sqlite3.Error as error:
            raise self._sentence(query, error) from error
        except OverflowError as error:
            raise InvalidInput("a number in the query is too large") from error

    @contextmanager
    def together(self) -> Iterator[None]:
        """Answer the queries made meanwhile from one state, which spares each of them half of its time."""
        begun = None
        with suppress(sqlite3.Error, NotReady):  # Then each query says by itself what is wrong.
            self._follow()
            if not self._db.in_transaction:
                begun = self._db.execute("BEGIN").connection
        try:
            yield
        finally:
            with suppress(sqlite3.Error):
                if begun is self._db and self._db.in_transaction:  # Not if the state was replaced meanwhile.
                    self._db.execute("ROLLBACK")

    def due(self, now_ms: int) -> list[Command]:
        """What the domains want proposed because it is `now_ms` of cluster time. Raises NotReady."""
        self._ticks = 0
        try:
            self._follow()
            level = enabled_level(self._db)
            return [
                command for since, due in self._due if since <= level for command in due(self._db, now_ms)
            ]
        except sqlite3.Error as error:
            raise self._unreadable(error) from error

    def events(
        self, after_revision: int, most_bytes: int, wants: Callable[[dict[str, Any]], bool] | None = None
    ) -> events.Page:
        """The events kept after a revision, about `most_bytes` of them. Raises NotReady.

        With `wants`, those it accepts come with their content, about `most_bytes` of that.
        """

        def content(revision: int, event: dict[str, Any]) -> bytes | None:
            read = self._contents.get(event["type"])
            return read(self._db, event, revision) if read and wants and wants(event) else None

        self._ticks = 0
        try:
            self._follow()
            page = events.page(self._db, after_revision, most_bytes)
            return events.with_contents(page, content, most_bytes) if wants else page
        except sqlite3.Error as error:
            raise self._unreadable(error) from error

    def at_once(self, read: Callable[[sqlite3.Connection], Seen]) -> tuple[int, Seen]:
        """Read several things from one state; the result has its revision. Raises NotReady.

        For members alone: there is no limit to it.
        """
        self._ticks = -sys.maxsize
        try:
            self._follow()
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

    def _follow(self) -> None:
        """Go over to the file that holds the state now, if it is another one."""
        while self._place.path != self._path:
            self._db.close()
            self._path = self._place.path
            try:
                self._db = self._opened()
                # SQLite opens the rest of a database only when it is read.
                self._db.execute("SELECT 1 FROM machine").fetchone()
            except sqlite3.Error:
                # Replaced once more meanwhile: then the next one is tried.
                if self._place.path == self._path:
                    self._path = None
                    raise

    def _opened(self) -> sqlite3.Connection:
        assert self._path is not None
        db = storage.connect_reader(self._path)
        db.set_progress_handler(self._tick, STEPS_PER_TICK)
        return db

    def _sentence(self, query: Query, error: sqlite3.Error) -> RaftosError:
        tag = type(query).__struct_config__.tag
        if self._ticks > MOST_TICKS:
            return InvalidInput(f"{tag} searches too many rows; narrow the query")
        return self._unreadable(error)

    def _unreadable(self, error: sqlite3.Error) -> NotReady:
        if storage.is_damage(error):
            self._place.note_damage(self._path, error)
        return NotReady(f"this member cannot read its state: {error}; try another member")

    def _tick(self) -> bool:
        self._ticks += 1
        return self._ticks > MOST_TICKS

    def close(self) -> None:
        self._db.close()


class LocalReader(Reader):
    """Reads through the writer's connection, between two turns. Only scanning queries have a budget."""

    def __init__(
        self, place: Place, domains: Sequence[Domain], connection: Callable[[], sqlite3.Connection]
    ) -> None:
        self._connection = connection
        super().__init__(place, domains)

    def query(self, query: Query, guard: Callable[[sqlite3.Connection, Ask], Any] | None = None) -> Any:
        if query.point:
            return super().query(query, guard)
        db = self._opened()  # This may write, and the budget must never interrupt a write.
        with suppress(sqlite3.Error):  # On a closed connection, the query reports the error.
            db.set_progress_handler(self._tick, STEPS_PER_TICK)
        try:
            return super().query(query, guard)
        finally:
            with suppress(sqlite3.Error):
                db.set_progress_handler(None, 0)

    def _opened(self) -> sqlite3.Connection:
        try:
            return self._connection()
        except storage.CannotApply as error:
            raise NotReady(f"{error}; try another member") from error

    def _follow(self) -> None:
        self._db, self._path = self._opened(), self._place.path

    def close(self) -> None:
        """Do nothing: the machine owns the connection."""
