"""Brings a member's search index up to date with its saved state. It runs on a thread, and only reads that.

The state alone shows what is out of date, so a restart or an installed snapshot needs no special step.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import pairwise

from raftos.state.domains.chat.texts import changed_in, existing, position_of, read_texts
from raftos.state.reader import Reader
from raftos.state.search_index import Coverage, SearchIndex, Segment, Staging
from raftos.state.search_terms import index_spellings
from raftos.state.space import require_room

SEGMENT_BYTES = 8 * 2**20
"""The size of the messages in a full segment. An edit rewrites one segment, and a search opens them all."""
TAIL_BYTES = 64 * 1024
"""The newest messages are indexed once they reach this size. Scanning less is as fast as a lookup."""
MERGE_RATIO = 2
"""A segment absorbs an older one of up to this times its size, so each message is rewritten few times."""


class Indexer:
    """Updates an index from a reader's state. Its methods raise NotReady, OSError and sqlite3.Error.

    `raise_if_cancelled` is called between steps, and `require_space` before the index grows. `run_write` runs
    the writing of a segment, which needs no GIL, and waits for it.
    """

    def __init__(
        self,
        index: SearchIndex,
        reader: Reader,
        raise_if_cancelled: Callable[[], None] = lambda: None,
        require_space: Callable[[], None] = lambda: None,
        run_write: Callable[[Callable[[], None]], None] = lambda write: write(),
    ) -> None:
        self._index = index
        self._reader = reader
        self._raise_if_cancelled = raise_if_cancelled
        self._require_space = require_space
        self._run_write = run_write

    def update(self) -> None:
        """Replace the segments that hold removed words, and index new messages."""
        outdated = self._outdated()
        try:
            for segment in outdated:
                self._build(segment.coverage.after, segment.coverage.through)
        except InterruptedError:
            raise
        except (OSError, sqlite3.Error):
            self._index.discard(outdated)  # A full disk must not keep the words.
            raise
        revision, _ = self._reader.at_once(lambda _: None)
        if any(each.coverage.revision > revision for each in self._index.segments):
            return
        for after, through in self._gaps(revision):
            self._build(after, through, before_each=self._require_space)
        for after, through in self._merges():
            self._build(after, through)

    def erase(self) -> None:
        """Delete the segments that hold removed words, which is faster than `update`."""
        self._index.discard(self._outdated())

    def _outdated(self) -> list[Segment]:
        """Return the segments with edited, redacted or deleted messages, and delete those of another history.

        A segment is ahead of the state while the member replays what it had not synced before a crash.
        """
        _, (history, revision) = self._reader.at_once(position_of)
        self._index.discard(each for each in self._index.segments if each.coverage.history != history)
        outdated = []
        for segment in self._index.segments:
            if segment.coverage.revision > revision:
                continue
            checked_revision, is_current = self._reader.at_once(partial(_is_current, segment))
            if is_current:
                segment.checked_revision = max(segment.checked_revision, checked_revision)
            else:
                outdated.append(segment)
        return outdated

    def _gaps(self, revision: int) -> list[tuple[int, int]]:
        """Return the ranges `(after, through)` that no segment covers, newest first, without a short tail."""
        gaps = []
        through = revision
        for segment in self._index.segments:
            gaps.append((segment.coverage.through, through))
            through = segment.coverage.after
        tail, *older = [*gaps, (0, through)]
        _, is_long = self._reader.at_once(partial(_has_size, TAIL_BYTES, *tail))
        return [tail, *older] if is_long else older

    def _merges(self) -> list[tuple[int, int]]:
        """Return the ranges of adjacent small segments that should become one."""
        merges = {}
        through = 0
        size_bytes = 0
        for newer, older in pairwise(each.coverage for each in self._index.segments):
            if not through:
                through = newer.through
                size_bytes = newer.size_bytes
            is_similar = older.size_bytes <= MERGE_RATIO * size_bytes
            size_bytes += older.size_bytes
            if is_similar and size_bytes < SEGMENT_BYTES and newer.after == older.through:
                merges[through] = older.after
            else:
                through = 0
        return [(after, through) for through, after in merges.items()]

    def _build(self, after: int, through: int, before_each: Callable[[], None] = lambda: None) -> None:
        """Write the segments for a range of revisions, newest first."""
        while through > after:
            before_each()
            with closing(Staging()) as staging:
                _, coverage = self._reader.at_once(partial(self._stage, staging, after, through))
                require_room(self._index.folder.parent, coverage.size_bytes)
                self._run_write(partial(self._index.add, coverage, staging))
            through = coverage.after

    def _stage(self, staging: Staging, after: int, through: int, db: sqlite3.Connection) -> Coverage:
        """Stage the newest messages of a range, as many as fill a segment."""
        self._raise_if_cancelled()
        history, revision = position_of(db)
        oldest: dict[int, int] = {}
        size_bytes = 0
        reached = after
        for batch in read_texts(db, after, through + 1):
            self._raise_if_cancelled()
            rows = sorted(batch.rows, reverse=True)
            oldest.update((room, message) for message, room, _ in rows)
            staging.add([(message, room, index_spellings(text)) for message, room, text in rows])
            self._index.progress += len(rows)
            size_bytes += batch.size_bytes
            if size_bytes >= SEGMENT_BYTES:
                reached = batch.oldest - 1
                break
        return Coverage(
            history=history,
            revision=revision,
            after=reached,
            through=through,
            size_bytes=size_bytes,
            oldest=list(oldest.values()),
        )


def _is_current(segment: Segment, db: sqlite3.Connection) -> bool:
    """Whether no message of a segment has been changed or deleted."""
    oldest = segment.coverage.oldest
    return not changed_in(db, segment) and len(existing(db, oldest)) == len(oldest)


def _has_size(min_bytes: int, after: int, through: int, db: sqlite3.Connection) -> bool:
    """Whether the messages of a range have at least this size."""
    size_bytes = 0
    for batch in read_texts(db, after, through + 1):
        size_bytes += batch.size_bytes
        if size_bytes >= min_bytes:
            return True
    return False
