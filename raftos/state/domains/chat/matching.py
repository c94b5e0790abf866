"""Finds the messages that match a search: in the index where it covers them, and otherwise by a scan.

The result depends only on the state that the connection's transaction sees. The index makes it faster.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice

from raftos.errors import BuildingIndex, NotReady
from raftos.levels import LOCAL_INDEX_SINCE, SPELLINGS_SINCE
from raftos.state.domains.chat.apply import SPELLINGS
from raftos.state.domains.chat.texts import Batch, changed_in, existing, position_of, read_texts
from raftos.state.fulltext import look_up, matching
from raftos.state.reader import STEPS_PER_TICK
from raftos.state.search_index import Searcher, Segment
from raftos.state.search_query import SearchQuery
from raftos.state.search_terms import index_spellings
from raftos.state.tally import enabled_level

NEEDS_INDEX_BYTES = 512 * 1024
"""A search that scans this much asks for an index. Less takes a few milliseconds."""


class Matcher:
    """Runs one search. `room` is the number of its only room, if it has one."""

    def __init__(
        self, db: sqlite3.Connection, searcher: Searcher, query: SearchQuery, room: int | None
    ) -> None:
        self._db = db
        self._searcher = searcher
        self._query = query
        self._room = room
        self._level = enabled_level(db)
        history, self._revision = position_of(db)
        self._segments = [
            each
            for each in searcher.search_index.segments
            if each.coverage.history == history and each.coverage.revision <= self._revision
        ]
        self._scanned_bytes = 0
        self._scanned_s = 0.0

    def find(self, limit: int, before: int) -> list[int]:
        """Return the revisions below `before` of the newest matches. Raises NotReady if that takes long."""
        return list(islice(self._matches(limit, before), limit))

    def _matches(self, limit: int, before: int) -> Iterator[int]:
        """Yield the matches below `before`, newest first. Only the first `limit` are sure to be right."""
        if SPELLINGS_SINCE <= self._level < LOCAL_INDEX_SINCE:
            yield from self._scan(SPELLINGS.indexed(self._db), before)
            yield from look_up(self._db, SPELLINGS.name, self._query.expression, before, limit)
            return
        for segment in self._segments:
            if segment.coverage.after + 1 >= before:
                continue
            yield from self._scan(segment.coverage.through, before)
            before = min(before, segment.coverage.through + 1)
            found = self._in_segment(segment, limit, before)
            if found is not None:
                yield from found
                before = segment.coverage.after + 1
        yield from self._scan(0, before)

    def _in_segment(self, segment: Segment, limit: int, before: int) -> list[int] | None:
        """Return the newest matches in a segment's range; None if its file is damaged or was replaced."""
        changed = changed_in(self._db, segment)
        found: set[int] = set()
        if changed:
            found.update(self._match(read_texts(self._db, 0, before, only=changed, words=self._query.words)))
        current: set[int] = set()
        count = limit
        while len(current) < limit:
            candidates = self._look_up(segment, count, before)
            if candidates is None:
                return None
            if candidates:
                current |= existing(self._db, candidates).difference(changed)
            if len(candidates) < count:
                break
            before = candidates[-1]
            count *= 2  # Few lookups get past a long run of deleted messages.
        return sorted(found | current, reverse=True)

    def _look_up(self, segment: Segment, limit: int, before: int) -> list[int] | None:
        """Query a segment's file. Returns None, and discards the segment, if the file is unusable."""
        try:
            with closing(segment.connect()) as file:
                file.set_progress_handler(self._searcher.is_over_budget, STEPS_PER_TICK)
                return look_up(file, "words", self._query.expression, before, limit)
        except (OSError, sqlite3.Error) as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT:
                raise
            self._searcher.search_index.discard([segment])
            self._searcher.search_index.request()
            return None

    def _scan(self, after: int, before: int) -> Iterator[int]:
        """Yield the matches between two revisions, newest first, without an index."""
        if after + 1 < before:
            yield from self._match(
                read_texts(self._db, after, before, room=self._room, words=self._query.words)
            )

    def _match(self, batches: Iterable[Batch]) -> Iterator[int]:
        """Yield the matches in batches of texts, newest first. Raises NotReady once the time is up."""
        began_s = time.monotonic()
        for batch in batches:
            if self._scanned_s > self._searcher.scan_s:
                raise self._not_ready()
            folded = ((revision, room, index_spellings(text)) for revision, room, text in batch.rows)
            candidates = [
                (revision, room, text) for revision, room, text in folded if self._query.may_match(text)
            ]
            found = matching(candidates, self._query.expression)
            self._count(batch, time.monotonic() - began_s)
            yield from found
            began_s = time.monotonic()

    def _count(self, batch: Batch, elapsed_s: float) -> None:
        """Account for a scanned batch, and ask for an index once the search has scanned much."""
        self._searcher.reset_budget()  # Time limits a scan instead.
        self._scanned_s += elapsed_s
        scanned_bytes = self._scanned_bytes + batch.size_bytes
        if self._scanned_bytes < NEEDS_INDEX_BYTES <= scanned_bytes:
            self._searcher.search_index.request()
        self._scanned_bytes = scanned_bytes

    def _not_ready(self) -> NotReady:
        """Ask for an index, and return the error for a search that cannot finish without it."""
        index = self._searcher.search_index
        index.request()
        if index.obstacle:
            return NotReady(
                f"this member cannot build its search index: {index.obstacle}; try another member"
            )
        return BuildingIndex(
            "the member is building its search index; try again shortly", progress=index.progress
        )
