"""Full-text search over a domain's texts, with SQLite's FTS5.

Indexing a text costs more than storing it, especially one command at a time. So commands do not index what
they store. The domain proposes indexing steps (`steps`) later, and a search scans the unindexed tail itself,
so that its results are always current. A tally holds the last indexed id.

Texts have an integer id that grows with time, so descending id order is newest first. Each belongs to a part
(a chat room), whose number is indexed as a token: a common word is found in a small part without reading all
its other occurrences. For a prefix, FTS5 collects every occurrence of every matching word before it returns
the first. A common prefix is sure to occur in the newest texts, so those are scanned too, and the index is
needed only for rare prefixes.

FTS5 flushes its in-memory data when a transaction ends. Transaction boundaries differ between members, and so
would the segments on disk. Every function here that changes an index therefore ends with a flush.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Any

from raftos.state.domain import Context
from raftos.state.search_query import SearchQuery, parse_search

STEP_TEXTS = 500
STEP_BYTES = 256 * 1024
"""A batch of texts to index ends once it reaches this size, which takes about 25 ms to index."""
MAX_STEPS = 10
"""The maximum number of indexing commands, one batch of texts each, that are proposed together."""
NEWEST_TEXTS = 2_000
"""The number of newest texts that a prefix search scans before it uses the index."""
MAX_TAIL = 10_000
MAX_TAIL_CHARACTERS = 4 * 1024 * 1024
"""The maximum number of characters of unindexed text that a search scans. Only a burst of writes leaves more
text unindexed.
"""
BATCH_TEXTS = 100

_TOKENS = "columnsize = 0, tokenize = 'unicode61 remove_diacritics 2'"
# Override FTS5's default merge settings, which take 20 % more work per text to speed up searches that are
# already fast.
_SCHEMA = """
CREATE VIEW IF NOT EXISTS {name}_texts AS SELECT id, part, text FROM ({texts})
    WHERE id <= (SELECT value FROM tallies WHERE name = '{tally}');
CREATE VIRTUAL TABLE IF NOT EXISTS {name}
    USING fts5 (part, text, content = '{name}_texts', content_rowid = 'id', {tokens});
INSERT INTO {name} ({name}, rank) SELECT 'automerge', 8
    WHERE NOT EXISTS (SELECT 1 FROM {name}_config WHERE k = 'automerge');
INSERT INTO {name} ({name}, rank) SELECT 'crisismerge', 64
    WHERE NOT EXISTS (SELECT 1 FROM {name}_config WHERE k = 'crisismerge');
"""
_TALLY = "SELECT value FROM tallies WHERE name = ?"


class FullText:
    """The FTS5 index `name` over `texts`, a SELECT of the columns `id`, `part`, `place` and `text`.

    `part` is a partition, such as a chat room, and `place` is the text's position in it, which grows with
    `id`. SQLite must have an index on `(part, place)`. The replicated counter named `tally` holds the id up
    to which all texts are indexed. The SQL is built from names that the domain chose, never from user input.
    """

    def __init__(self, name: str, texts: str, tally: str) -> None:
        self.tally = tally
        self.schema = _SCHEMA.format(name=name, texts=texts, tally=tally, tokens=_TOKENS)
        self._add = (
            f"INSERT INTO {name} (rowid, part, text) SELECT id, part, text FROM ({texts}) "  # noqa: S608
            "WHERE id > ? AND id <= ?"
        )
        self._text = f"SELECT id, part, text FROM ({texts}) WHERE id = ?"  # noqa: S608
        self._remove = f"INSERT INTO {name} ({name}, rowid, part, text) VALUES ('delete', ?, ?, ?)"  # noqa: S608
        self._sizes = (
            f"SELECT id, length(CAST(text AS BLOB)) FROM ({texts}) "  # noqa: S608
            "WHERE id > ? AND id <= ? ORDER BY id LIMIT ?"
        )
        self._find = f"SELECT rowid FROM {name} WHERE {name} MATCH ? ORDER BY rowid DESC LIMIT ?"  # noqa: S608
        self._newest = f"SELECT id, part, text FROM ({texts}) ORDER BY id DESC LIMIT {MAX_TAIL}"  # noqa: S608
        self._newest_of_part = (
            f"SELECT id, part, text FROM ({texts}) WHERE part = ? "  # noqa: S608
            f"ORDER BY place DESC LIMIT {MAX_TAIL}"
        )
        self._compare = f"INSERT INTO {name} ({name}, rank) VALUES ('integrity-check', 1)"  # noqa: S608

    def remove(self, db: sqlite3.Connection, context: Context, ids: Iterable[int]) -> None:
        """Remove texts from the index before they are changed or deleted. Unindexed texts are skipped."""
        for at in ids:
            text = db.execute(self._text, (at,)).fetchone() if at <= context.counts[self.tally] else None
            # Avoid `INSERT ... SELECT`: FTS5 writes a segment after each one, which is slow for 500 texts.
            if text is not None:
                context.run(self._remove, text)
        _flush(context)

    def restore(self, context: Context, at: int) -> None:
        """Reindex the changed text with the id `at`, unless indexing has not reached it yet."""
        if at <= context.counts[self.tally]:
            context.run(self._add, (at - 1, at))
            _flush(context)

    def advance(self, db: sqlite3.Connection, context: Context, through: int) -> bool:
        """Index the next batch of texts, up to the id `through`. Returns False if there are none."""
        after = context.counts[self.tally]
        last = self._step(db, after, through)
        if last is None:
            return False
        context.run(self._add, (after, last))
        _flush(context)
        context.counts[self.tally] = last
        return True

    def steps(self, db: sqlite3.Connection) -> Iterator[tuple[int, int]]:
        """Yield the next batches of texts to index, each as the id range `(after, through)`."""
        (after,) = db.execute(_TALLY, (self.tally,)).fetchone()
        for _ in range(MAX_STEPS):
            through = self._step(db, after, 2**62)
            if through is None:
                return
            yield after, through
            after = through

    def find(self, db: sqlite3.Connection, text: str, part: int | list[int] | None, limit: int) -> list[int]:
        """The ids of the texts that match, the newest first. Raises InvalidInput, TooLarge."""
        query = parse_search(text, part)
        found = self._scan_newest(db, query, part if isinstance(part, int) else None, limit)
        if len(found) < limit:
            # A text that was indexed after the scan of unindexed texts is found twice; the set removes
            # duplicates.
            found.update(at for (at,) in db.execute(self._find, (query.expression, limit)))
        return sorted(found, reverse=True)[:limit]

    def _scan_newest(
        self, db: sqlite3.Connection, query: SearchQuery, part: int | None, limit: int
    ) -> set[int]:
        """Scan the unindexed texts and, for a prefix search, the newest ones; return the matching ids."""
        rows = db.execute(self._newest) if part is None else db.execute(self._newest_of_part, (part,))
        (indexed,) = db.execute(_TALLY, (self.tally,)).fetchone()
        found: set[int] = set()
        batch: list[tuple[int, int, str]] = []
        characters = 0
        for count, row in enumerate(rows):
            text_id, _, content = row
            characters += len(content)
            is_tail = text_id > indexed or (query.has_prefix and count < NEWEST_TEXTS)
            if not is_tail or characters > MAX_TAIL_CHARACTERS:
                break
            if query.may_match(content):
                batch.append(row)
            if len(batch) == BATCH_TEXTS:
                found |= _matching(batch, query.expression)
                batch.clear()
                if len(found) >= limit:
                    break
        return found | _matching(batch, query.expression)

    def _step(self, db: sqlite3.Connection, after: int, through: int) -> int | None:
        """Return the last text id of the next batch to index after the id `after`; None if none is left."""
        rows = until(STEP_BYTES, db.execute(self._sizes, (after, through, STEP_TEXTS)))
        return rows[-1][0] if rows else None

    def check(self, db: sqlite3.Connection) -> Iterator[str]:
        """Yield a message if the index does not match its texts."""
        try:
            db.execute(self._compare)
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_CORRUPT_VTAB:
                raise
            yield "the full-text index does not match its texts"


def _flush(context: Context) -> None:
    """Write the in-memory data of all FTS5 indexes to the database; opening a savepoint forces that."""
    context.run("SAVEPOINT written")
    context.run("RELEASE written")


def until(max_bytes: int, rows: Iterable[Any]) -> list[Any]:
    """Return the leading rows until their sizes, given in the last column, add up to `max_bytes`."""
    taken = []
    size_bytes = 0
    for row in rows:
        taken.append(row)
        size_bytes += row[-1]
        if size_bytes >= max_bytes:
            break
    return taken


def _matching(texts: list[tuple[int, int, str]], expression: str) -> set[int]:
    """Return the ids of the `(id, part, text)` rows that match, using a temporary in-memory FTS5 index."""
    if not texts:
        return set()
    with closing(sqlite3.connect(":memory:")) as memory:
        memory.execute(f"CREATE VIRTUAL TABLE tail USING fts5 (part, text, content = '', {_TOKENS})")
        memory.executemany("INSERT INTO tail (rowid, part, text) VALUES (?, ?, ?)", texts)
        return {at for (at,) in memory.execute("SELECT rowid FROM tail WHERE tail MATCH ?", (expression,))}
