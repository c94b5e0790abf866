"""Contents and their chunks: claimed by an upload, shared by versions, and taken apart at the end.

A content has one reference for each version that has it, and none while it is uploaded. Each of its chunks
has a reference for each time that it occurs in a segment, from the claim on. So a copy touches one row, and
a chunk is known for exactly as long as anybody needs it.

A content may be made of **parts**, each a content itself, that stand in `file_parts` (`apply_multipart.py`).
Then it has no segments, and each of its parts one reference.

What time ends stands in one queue, `file_leaving`, with the moment from which on it may be taken apart:

| kind    | subject, part     | is taken apart                                          |
|---------|-------------------|---------------------------------------------------------|
| VERSION | file, version     | if it is still there                                    |
| TRASH   | the removal       | a file with its versions at once; a folder becomes TREE |
| TREE    | folder            | some entries at a time                                  |
| CONTENT | content, segment  | a segment at a time; its chunks lose their references   |

PURGED_CONTENT is a CONTENT whose chunks members delete even while they spare others (`files/gc.py`).
Uploads stand in no queue but their own table, which most of them leave within a moment.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Sequence

from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files.chunk_sizes import store_sizes, stored_sizes
from raftos.state.domains.files.chunk_types import (
    Abandon,
    Abandoned,
    ChunksReleased,
    ChunksStored,
    Claim,
    Claimed,
)
from raftos.state.domains.files.purge_types import ChunksPurged
from raftos.state.domains.files.spec import (
    HASH_BYTES,
    READERS_MS,
    UPLOAD_MS,
    copies_of,
    fixed_sizes,
)
from raftos.state.domains.files.tree import ID_BITS
from raftos.state.tally import ROW_BYTES, STATE_BYTES

VERSION, TRASH, TREE, CONTENT, PURGED_CONTENT = range(5)

TAKES_PARTS, BUNDLE = 0, -1
"""Uploads with these instead of a number of segments are no contents that a file could have."""
SEGMENT_BITS = 10
"""A segment's id is that of its content, shifted by these, and its number."""

_LEAVE = "INSERT INTO file_leaving (due_ms, kind, subject, part) VALUES (?, ?, ?, ?)"

_UPLOAD = "SELECT content, segments FROM file_uploads WHERE upload = ?"
_NEW_UPLOAD = "INSERT INTO file_uploads VALUES (?, ?, ?, ?)"
_RENEW = "UPDATE file_uploads SET segments = ?, expires_ms = ? WHERE content = ?"
_NO_UPLOAD = "DELETE FROM file_uploads WHERE content = ?"
_NEW_CONTENT = "INSERT INTO file_contents VALUES (?, 0, ?, ?, x'', ?)"
_GROW = "UPDATE file_contents SET bytes = bytes + ?, chunks = chunks + ? WHERE id = ?"
_SEGMENT = "SELECT bytes, hashes FROM file_segments WHERE id = ?"
_NEW_SEGMENT = "INSERT INTO file_segments VALUES (?, ?, ?)"
_REWRITE = "UPDATE file_segments SET bytes = ?, hashes = ? WHERE id = ?"
_DROP_SEGMENT = "DELETE FROM file_segments WHERE id = ?"
_CHUNK = "SELECT grp, refs, revision FROM file_chunks WHERE hash = ?"
_NEW_CHUNK = "INSERT INTO file_chunks VALUES (?, ?, ?, ?, 0)"
_REFER = "UPDATE file_chunks SET refs = refs + ? WHERE hash = ?"
# A stored chunk that moves is new to the holders there: they follow revisions.
_REGROUP = """
UPDATE file_chunks SET refs = refs + ?, grp = ?, revision = CASE WHEN revision THEN ? ELSE 0 END
WHERE hash = ?
"""
_DROP_CHUNK = "DELETE FROM file_chunks WHERE hash = ?"
_STORE = "UPDATE file_chunks SET revision = ifnull(noted(grp), ?) WHERE hash = ? AND revision = 0"
_REFER_CONTENT = "UPDATE file_contents SET refs = refs + ? WHERE id = ?"
_REFS = "SELECT refs FROM file_contents WHERE id = ?"
_SEAL = "UPDATE file_contents SET refs = 1, sha256 = ? WHERE id = ?"
_DROP_CONTENT = "DELETE FROM file_contents WHERE id = ?"
_JOIN = "SELECT length(CAST(path AS BLOB)) + length(headers) FROM file_joins WHERE content = ?"
_DROP_JOIN = "DELETE FROM file_joins WHERE content = ?"
_PARTS = "SELECT number, content, length(headers) FROM file_parts WHERE whole = ? ORDER BY number LIMIT ?"
_DROP_PART = "DELETE FROM file_parts WHERE whole = ? AND number = ?"


def leave(db: sqlite3.Connection, due_ms: int, kind: int, subject: int, part: int = 0) -> None:
    db.execute(_LEAVE, (due_ms, kind, subject, part))


def hashes_in(blob: bytes) -> list[bytes]:
    return [blob[at : at + HASH_BYTES] for at in range(0, len(blob), HASH_BYTES)]


# Uploads


def apply_claim(db: sqlite3.Connection, command: Claim, context: Context) -> Result:
    blob = b"".join(command.hashes)
    expires_ms = context.time_ms + UPLOAD_MS
    row = db.execute(_UPLOAD, (command.upload,)).fetchone()
    content, segments = row or (context.revision << ID_BITS, 0)
    if row is not None and segments <= 0:
        return Rejected("conflict", refusal_of(segments))
    segment = content << SEGMENT_BITS | command.number
    sizes = list(command.sizes or fixed_sizes(command.size_bytes))
    if command.number < segments:
        known_bytes, known = db.execute(_SEGMENT, (segment,)).fetchone()
        more = command.hashes[len(known) // HASH_BYTES :]
        known_sizes = stored_sizes(db, segment, context.level) or fixed_sizes(known_bytes)
        is_finished = command.number < segments - 1
        if (more and is_finished) or not blob.startswith(known) or sizes[: len(known_sizes)] != known_sizes:
            return Rejected(
                "conflict", f"segment {command.number} of this upload has other chunks; begin a new upload"
            )
        db.execute(_RENEW, (segments, expires_ms, content))
        if more:
            db.execute(_REWRITE, (command.size_bytes, blob, segment))
            db.execute(_GROW, (command.size_bytes - known_bytes, len(more), content))
            context.counts[STATE_BYTES] += len(blob) - len(known)
            store_sizes(db, segment, command.sizes or (), context)
            claim_chunks(db, more, sizes[len(known_sizes) :], command.group, context)
        return Ok(Claimed(_groups(db, command.hashes)))
    if command.number > segments or command.sent:
        # Begun anew it would be a file of chunks that were released, deleted, and are not sent again.
        return Rejected(
            "conflict",
            reworded(
                "upload_expired", "the earlier segments of this upload have expired; upload the file again"
            ),
        )
    if row is None:
        db.execute(_NEW_UPLOAD, (content, command.upload, 1, expires_ms))
        db.execute(_NEW_CONTENT, (content, command.size_bytes, len(command.hashes), command.group))
        context.counts[STATE_BYTES] += ROW_BYTES
    else:
        finish(db, content, segments - 1, context)
        db.execute(_RENEW, (segments + 1, expires_ms, content))
        db.execute(_GROW, (command.size_bytes, len(command.hashes), content))
    db.execute(_NEW_SEGMENT, (segment, command.size_bytes, blob))
    context.counts[STATE_BYTES] += ROW_BYTES + len(blob)
    store_sizes(db, segment, command.sizes or (), context)
    found = claim_chunks(db, command.hashes, sizes, command.group, context)
    return Ok(Claimed([found[name][0] for name in command.hashes]))


def refusal_of(segments: int) -> str:
    """The reason why an upload without segments of its own is not taken for a content."""
    if segments == BUNDLE:
        return "this upload is a bundle; `files.commit_many` makes files of it"
    return "this upload takes parts, each an upload with an id of its own; `files.join` makes the file"


def claim_chunks(
    db: sqlite3.Connection, hashes: Sequence[bytes], sizes: Sequence[int], group: int, context: Context
) -> dict[bytes, tuple[int, bool]]:
    """Take a reference on every chunk, and each occurrence counts; the group of each, and if it is stored."""
    size_of = dict(zip(hashes, sizes, strict=False))
    new: list[tuple[bytes, int, int, int]] = []
    found: dict[bytes, tuple[int, bool]] = {}
    moved = False
    for name, times in Counter(hashes).items():
        known = db.execute(_CHUNK, (name,)).fetchone()
        if known is None:
            new.append((name, size_of[name], group, times))
            found[name] = (group, False)
        elif copies_of(known[0]) < copies_of(group):
            db.execute(_REGROUP, (times, group, context.revision, name))
            found[name] = (group, known[2] > 0)
            moved = moved or known[2] > 0
        else:
            db.execute(_REFER, (times, name))
            found[name] = (known[0], known[2] > 0)
    db.executemany(_NEW_CHUNK, new)
    context.counts[STATE_BYTES] += ROW_BYTES * len(new)
    if moved:
        context.emit(ChunksStored([group]))
    return found


def _groups(db: sqlite3.Connection, hashes: Iterable[bytes]) -> list[int]:
    return [db.execute(_CHUNK, (name,)).fetchone()[0] for name in hashes]


def finish(db: sqlite3.Connection, content: int, number: int, context: Context) -> None:
    """Count the chunks of a segment as stored."""
    _, blob = db.execute(_SEGMENT, (content << SEGMENT_BITS | number,)).fetchone()
    count_stored(db, hashes_in(blob), context)


def count_stored(db: sqlite3.Connection, hashes: Iterable[bytes], context: Context) -> None:
    """Count chunks as stored: a majority of their holders has them synced."""
    db.executemany(_STORE, [(context.revision, name) for name in hashes])
    if context.noted:
        context.emit(ChunksStored(sorted(set(context.noted))))
        context.noted.clear()


def seal(db: sqlite3.Connection, content: int, segments: int, sha256: str, context: Context) -> None:
    """End an upload: one version has the content now."""
    finish(db, content, segments - 1, context)
    db.execute(_SEAL, (bytes.fromhex(sha256), content))
    end_upload(db, content)


def end_upload(db: sqlite3.Connection, content: int) -> None:
    db.execute(_NO_UPLOAD, (content,))


def apply_abandon(db: sqlite3.Connection, command: Abandon, context: Context) -> Result:
    row = db.execute(_UPLOAD, (command.upload,)).fetchone()
    if row is None:
        return Rejected("not_found", "there is no such upload; it was committed, or has expired")
    forget_upload(db, row[0], context)
    return Ok(Abandoned())


def forget_upload(db: sqlite3.Connection, content: int, context: Context) -> None:
    # Nobody can be reading what was never a file.
    end_upload(db, content)
    forget_join(db, content, context)
    leave(db, context.time_ms, CONTENT, content)


def forget_join(db: sqlite3.Connection, content: int, context: Context) -> None:
    """Forget that parts are still to come, if any were."""
    for (size,) in db.execute(_JOIN, (content,)).fetchall():
        db.execute(_DROP_JOIN, (content,))
        context.counts[STATE_BYTES] -= ROW_BYTES + size


def drop_parts(db: sqlite3.Connection, whole: int, most: int, context: Context, kind: int = CONTENT) -> int:
    """Let some of the parts go that a content is made of; how many."""
    found = db.execute(_PARTS, (whole, most)).fetchall()
    for number, content, headers in found:
        drop_part(db, whole, number, content, headers, context, kind=kind)
    return len(found)


def drop_part(
    db: sqlite3.Connection,
    whole: int,
    number: int,
    content: int,
    headers: int,
    context: Context,
    *,
    kind: int = CONTENT,
) -> None:
    """Let one part go at once: nobody reads it any more."""
    db.execute(_DROP_PART, (whole, number))
    context.counts[STATE_BYTES] -= ROW_BYTES + headers
    db.execute(_REFER_CONTENT, (-1, content))
    leave(db, context.time_ms, kind, content)


# Versions take and give back references


def refer(db: sqlite3.Connection, content: int) -> None:
    db.execute(_REFER_CONTENT, (1, content))


def give_back(db: sqlite3.Connection, content: int, context: Context, *, is_purged: bool = False) -> None:
    """One version less has the content; the last one lets it go, late enough for those who read it."""
    db.execute(_REFER_CONTENT, (-1, content))
    if db.execute(_REFS, (content,)).fetchone() == (0,):
        wait_ms, kind = (0, PURGED_CONTENT) if is_purged else (READERS_MS, CONTENT)
        leave(db, context.time_ms + wait_ms, kind, content)


def take_apart(
    db: sqlite3.Connection, content: int, number: int, context: Context, kind: int = CONTENT
) -> tuple[int, int | None]:
    """Release one segment's chunks: how many, and the number of the next one, or None after the last."""
    chunks = 0
    segment = content << SEGMENT_BITS | number
    found = db.execute(_SEGMENT, (segment,)).fetchone()
    if found is not None:
        db.execute(_DROP_SEGMENT, (segment,))
        store_sizes(db, segment, (), context)
        context.counts[STATE_BYTES] -= ROW_BYTES + len(found[1])
        chunks = len(found[1]) // HASH_BYTES
        _release(db, hashes_in(found[1]), context, kind)
        if db.execute(_SEGMENT, (segment + 1,)).fetchone() is not None:
            return chunks, number + 1
    db.execute(_DROP_CONTENT, (content,))
    context.counts[STATE_BYTES] -= ROW_BYTES
    return chunks, None


def _release(db: sqlite3.Connection, hashes: list[bytes], context: Context, kind: int) -> None:
    gone: list[bytes] = []
    for name, times in Counter(hashes).items():
        _, refs, _ = db.execute(_CHUNK, (name,)).fetchone()
        if refs > times:
            db.execute(_REFER, (-times, name))
        else:
            db.execute(_DROP_CHUNK, (name,))
            gone.append(name)
    context.counts[STATE_BYTES] -= ROW_BYTES * len(gone)
    if gone:
        context.emit(ChunksPurged(gone) if kind == PURGED_CONTENT else ChunksReleased(gone))
