"""FTS5 lookups, and the search indexes that the state holds below feature level 13.

Older journals need those indexes, and a cluster uses the newest of them until its upgrade is complete.
Commands do not index what they store. The domain proposes indexing steps (`steps`) later, and a tally holds
the last indexed id.

Texts have an integer id that grows with time, so descending id order is newest first. Each belongs to a part
(a chat room), whose number is indexed as a token: a common word is found in a small part without reading all
its other occurrences.

FTS5 flushes its in-memory data when a transaction ends. Transaction boundaries differ between members, and so
would the segments on disk. Every function here that changes an index therefore ends with a flush.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

from raftos.state.limits import MAX_INTEGER
from raftos.state.search_terms import index_spellings, index_text

if TYPE_CHECKING:
    from raftos.state.domain import Context

STEP_TEXTS = 500
FOLDED_STEP_TEXTS = 1_000
"""Each batch writes a segment, and larger segments need fewer merges."""
STEP_BYTES = 256 * 1024
"""A batch of texts to index ends once it reaches this size, which takes about 25 ms to index."""
MAX_STEPS = 10
"""The maximum number of indexing commands, one batch of texts each, that are planned together."""
FOLDED_TOKENS = "columnsize = 0, tokenize = 'ascii'"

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

Row = tuple[int, int, str]
"""A text with its id and part."""


class FullText:
    """The FTS5 index `name` over `texts`, a SELECT of the columns `id`, `part` and `text`.

    `part` is a partition, such as a chat room. The replicated counter named `tally` holds the id up to which
    all texts are indexed. The SQL is built from names that the domain chose, never from user input.

    SQLite splits the texts into words. From level 5, chat replaces this index with a `FoldedText`.
    """

    _step_texts = STEP_TEXTS

    def __init__(self, name: str, texts: str, tally: str) -> None:
        self.name = name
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
        self._compare = f"INSERT INTO {name} ({name}, rank) VALUES ('integrity-check', 1)"  # noqa: S608

    def remove(self, db: sqlite3.Connection, context: Context, ids: Iterable[int]) -> None:
        """Remove texts from the index before they are changed or deleted. Unindexed texts are skipped."""
        for at in ids:
            text = db.execute(self._text, (at,)).fetchone() if at <= context.counts[self.tally] else None
            # Avoid `INSERT ... SELECT`: FTS5 writes a segment after each one, which is slow for 500 texts.
            if text is not None:
                context.run(self._remove, self._prepared(text))
        _flush(context)

    def restore(self, context: Context, at: int) -> None:
        """Reindex the changed text with the id `at`, unless indexing has not reached it yet."""
        if at <= context.counts[self.tally]:
            self._insert(context, at - 1, at)
            _flush(context)

    def advance(self, db: sqlite3.Connection, context: Context, through: int) -> bool:
        """Index the next batch of texts, up to the id `through`. Returns False if there are none."""
        after = context.counts[self.tally]
        last = self._step(db, after, through)
        if last is None:
            return False
        self._insert(context, after, last)
        _flush(context)
        context.counts[self.tally] = last
        return True

    def _prepared(self, row: Row) -> Row:
        """Return a row in the form that is indexed."""
        return row

    def _insert(self, context: Context, after: int, through: int) -> None:
        """Index the texts whose ids are above `after`, up to `through`."""
        context.run(self._add, (after, through))

    def clear(self, context: Context) -> None:
        """Empty the index."""
        context.run(f"INSERT INTO {self.name} ({self.name}) VALUES ('delete-all')")  # noqa: S608
        _flush(context)
        context.counts[self.tally] = 0

    def indexed(self, db: sqlite3.Connection) -> int:
        """Return the id up to which all texts are indexed."""
        return int(db.execute(_TALLY, (self.tally,)).fetchone()[0])

    def steps(self, db: sqlite3.Connection) -> Iterator[tuple[int, int]]:
        """Yield the next batches of texts to index, each as the id range `(after, through)`."""
        after = self.indexed(db)
        for _ in range(MAX_STEPS):
            through = self._step(db, after, 2**62)
            if through is None:
                return
            yield after, through
            after = through

    def _step(self, db: sqlite3.Connection, after: int, through: int) -> int | None:
        """Return the last text id of the next batch to index after the id `after`; None if none is left."""
        rows = until(STEP_BYTES, db.execute(self._sizes, (after, through, self._step_texts)))
        return rows[-1][0] if rows else None

    def check(self, db: sqlite3.Connection) -> Iterator[str]:
        """Yield a message if the index does not match its texts."""
        try:
            db.execute(self._compare)
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_CORRUPT_VTAB:
                raise
            yield "the full-text index does not match its texts"


class FoldedText(FullText):
    """An index of the terms of `search_terms.py`. A migration creates its table, which stores no content."""

    _step_texts = FOLDED_STEP_TEXTS

    def __init__(self, name: str, texts: str, tally: str, *, has_spellings: bool = False) -> None:
        super().__init__(name, texts, tally)
        self.schema = ""
        self.has_spellings = has_spellings
        self._range = f"SELECT id, part, text FROM ({texts}) WHERE id > ? AND id <= ? ORDER BY id"  # noqa: S608
        self._add = f"INSERT INTO {name} (rowid, part, text) VALUES (?, ?, ?)"  # noqa: S608

    def _prepared(self, row: Row) -> Row:
        """Return a row with its text folded into search terms."""
        text_id, part, text = row
        return text_id, part, index_spellings(text) if self.has_spellings else index_text(text)

    def _insert(self, context: Context, after: int, through: int) -> None:
        """Index the texts whose ids are above `after`, up to `through`."""
        rows = context.run(self._range, (after, through))
        rows.executemany(self._add, [self._prepared(row) for row in rows])

    def check(self, db: sqlite3.Connection) -> Iterator[str]:
        """Yield a message if the index does not match its texts."""
        rows = map(self._prepared, db.execute(self._range, (0, self.indexed(db))))
        with closing(_in_memory(rows)) as memory:
            if _occurrences(db, self.name) != _occurrences(memory, "tail"):
                yield "the full-text index does not match its texts"


def look_up(db: sqlite3.Connection, index: str, expression: str, before: int, limit: int) -> list[int]:
    """Return the ids below `before` in an FTS5 table that match an expression, newest first."""
    statement = f"SELECT rowid FROM {index} WHERE {index} MATCH ? AND rowid < ? ORDER BY rowid DESC LIMIT ?"  # noqa: S608
    return [at for (at,) in db.execute(statement, (expression, before, limit))]


def matching(rows: list[Row], expression: str) -> list[int]:
    """Return the ids of the folded rows that match an FTS5 expression, newest first."""
    if not rows:
        return []
    # FTS5 flushes whenever an id is lower than the previous one.
    with closing(_in_memory(sorted(rows))) as memory:
        return look_up(memory, "tail", expression, MAX_INTEGER, len(rows))


def _in_memory(rows: Iterable[Row]) -> sqlite3.Connection:
    """Return a temporary database with the index `tail` of folded rows."""
    memory = sqlite3.connect(":memory:")
    memory.execute(f"CREATE VIRTUAL TABLE tail USING fts5 (part, text, content = '', {FOLDED_TOKENS})")
    memory.executemany("INSERT INTO tail (rowid, part, text) VALUES (?, ?, ?)", rows)
    return memory


def _occurrences(db: sqlite3.Connection, index: str) -> list[Any]:
    """List every occurrence of every term in an FTS5 index, so that two indexes can be compared."""
    db.execute(f"CREATE VIRTUAL TABLE temp.occurrences USING fts5vocab (main, {index}, instance)")
    try:
        return db.execute("SELECT * FROM temp.occurrences").fetchall()
    finally:
        db.execute("DROP TABLE temp.occurrences")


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
