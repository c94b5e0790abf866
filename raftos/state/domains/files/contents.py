"""Reference counting of file contents and their chunks, from the upload's claim to their release.

A content has one reference for each version that uses it, and none during its upload. From the claim on, each
chunk has one reference for each occurrence in a segment. So a copy touches one row, and a chunk's row exists
exactly as long as the chunk is needed.

A multipart content consists of **parts** in `file_parts`, each a content itself (`apply_multipart.py`). It
has no segments of its own, and holds one reference to each part.

Everything that expires is in one queue, `file_leaving`, with the time from which it may be deleted:

| kind    | subject, part     | is deleted                                              |
|---------|-------------------|---------------------------------------------------------|
| VERSION | file, version     | if it still exists                                      |
| TRASH   | removal, its age  | a file with its versions; a folder becomes a TREE       |
| TREE    | folder            | some entries at a time                                  |
| CONTENT | content, segment  | a segment at a time; its chunks lose their references   |
| MOVES   |                   | the oldest rows of the history of moves                 |

PURGED_CONTENT is a CONTENT whose chunks members delete even while they spare others (`files/gc.py`). Uploads
expire from their own table instead of the queue, because most are committed within moments.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files import origins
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

VERSION, TRASH, TREE, CONTENT, PURGED_CONTENT, MOVES = range(6)


# Special values of the column `file_uploads.segments`, which normally counts an upload's batches of chunks.
# `TAKES_PARTS` marks a multipart upload, and `BUNDLE` a batched upload of small files.
TAKES_PARTS = 0
BUNDLE = -1

SEGMENT_BITS = 10
"""The number of low bits that hold the segment number in the id of a segment (a batch of a file's chunks).
The id is `content << SEGMENT_BITS | number`.
"""

_LEAVE = "INSERT INTO file_leaving (due_ms, kind, subject, part) VALUES (?, ?, ?, ?)"

_UPLOAD = "SELECT content, segments FROM file_uploads WHERE upload = ?"
_NEW_UPLOAD = "INSERT INTO file_uploads (content, upload, segments, expires_ms) VALUES (?, ?, ?, ?)"
_RENEW = "UPDATE file_uploads SET segments = ?, expires_ms = ? WHERE content = ?"
_NO_UPLOAD = "DELETE FROM file_uploads WHERE content = ?"
_NEW_CONTENT = "INSERT INTO file_contents (id, refs, bytes, chunks, sha256, grp) VALUES (?, 0, ?, ?, x'', ?)"
_GROW = "UPDATE file_contents SET bytes = bytes + ?, chunks = chunks + ? WHERE id = ?"
_SEGMENT = "SELECT bytes, hashes FROM file_segments WHERE id = ?"
_NEW_SEGMENT = "INSERT INTO file_segments (id, bytes, hashes) VALUES (?, ?, ?)"
_REWRITE = "UPDATE file_segments SET bytes = ?, hashes = ? WHERE id = ?"
_DROP_SEGMENT = "DELETE FROM file_segments WHERE id = ?"
_CHUNK = "SELECT grp, refs, revision FROM file_chunks WHERE hash = ?"
_NEW_CHUNK = "INSERT INTO file_chunks (hash, bytes, grp, refs, revision) VALUES (?, ?, ?, ?, 0)"
_REFER = "UPDATE file_chunks SET refs = refs + ? WHERE hash = ?"
# A stored chunk that moves to another placement group gets a new revision, because that group's replica nodes
# find new chunks by revision.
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


def schedule_expiry(db: sqlite3.Connection, due_ms: int, kind: int, subject: int, part: int = 0) -> None:
    """Queue an item for deletion at `due_ms`. The module's table explains `subject` and `part`."""
    db.execute(_LEAVE, (due_ms, kind, subject, part))


def hashes_in(blob: bytes) -> list[bytes]:
    """Split concatenated chunk hashes into a list."""
    return [blob[at : at + HASH_BYTES] for at in range(0, len(blob), HASH_BYTES)]


# Uploads in progress: reserving their chunks, marking the chunks as stored, and aborting


def apply_claim(db: sqlite3.Connection, command: Claim, context: Context) -> Result:
    """Take references on the chunks of an upload's segment, and return their placement groups.

    The first claim starts the upload, and each claim extends its lifetime.
    """
    blob = b"".join(command.hashes)
    expires_ms = context.time_ms + UPLOAD_MS
    row = db.execute(_UPLOAD, (command.upload,)).fetchone()
    content, segments = row or (context.revision << ID_BITS, 0)
    if row is not None and segments <= 0:
        return Rejected("conflict", wrong_upload_kind(segments))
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
        # The client is continuing an upload that has expired. Reject the request: the chunks sent earlier may
        # have been deleted, and the client would not send them again.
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
    return Ok(Claimed([found[name].group for name in command.hashes]))


def wrong_upload_kind(segments: int) -> str:
    """Return the error message for a batched or multipart upload that is used as a plain upload."""
    if segments == BUNDLE:
        return "this upload is a bundle; `files.commit_many` makes files of it"
    return "this upload takes parts, each an upload with an id of its own; `files.join` makes the file"


class ChunkClaim(NamedTuple):
    """The result of reserving a chunk for an upload: its placement group, and whether it is stored."""

    group: int
    is_stored: bool


def claim_chunks(
    db: sqlite3.Connection, hashes: Sequence[bytes], sizes: Sequence[int], group: int, context: Context
) -> dict[bytes, ChunkClaim]:
    """Reserve chunks for an upload, by adding one reference for each occurrence in `hashes`.

    Returns, by hash, each chunk's placement group and whether the chunk is already stored.
    """
    size_of = dict(zip(hashes, sizes, strict=False))
    new: list[tuple[bytes, int, int, int]] = []
    found: dict[bytes, ChunkClaim] = {}
    moved = False
    for name, times in Counter(hashes).items():
        known = db.execute(_CHUNK, (name,)).fetchone()
        if known is None:
            new.append((name, size_of[name], group, times))
            found[name] = ChunkClaim(group, is_stored=False)
            continue
        known_group, _, revision = known
        if copies_of(known_group) < copies_of(group):
            db.execute(_REGROUP, (times, group, context.revision, name))
            found[name] = ChunkClaim(group, revision > 0)
            moved = moved or revision > 0
        else:
            db.execute(_REFER, (times, name))
            found[name] = ChunkClaim(known_group, revision > 0)
    db.executemany(_NEW_CHUNK, new)
    context.counts[STATE_BYTES] += ROW_BYTES * len(new)
    if moved:
        context.emit(ChunksStored([group]))
    return found


def _groups(db: sqlite3.Connection, hashes: Iterable[bytes]) -> list[int]:
    """Return the placement group of each chunk."""
    return [db.execute(_CHUNK, (name,)).fetchone()[0] for name in hashes]


def finish(db: sqlite3.Connection, content: int, number: int, context: Context) -> None:
    """Mark the chunks of segment (chunk batch) `number` of a file's content as stored."""
    _, blob = db.execute(_SEGMENT, (content << SEGMENT_BITS | number,)).fetchone()
    count_stored(db, hashes_in(blob), context)


def count_stored(db: sqlite3.Connection, hashes: Iterable[bytes], context: Context) -> None:
    """Mark chunks as stored, which means that a majority of their replicas has synced them."""
    db.executemany(_STORE, [(context.revision, name) for name in hashes])
    if context.noted:
        context.emit(ChunksStored(sorted(set(context.noted))))
        context.noted.clear()


def seal(db: sqlite3.Connection, content: int, segments: int, sha256: str, context: Context) -> None:
    """Complete an upload: mark its last batch of chunks as stored, and set its reference count to 1."""
    finish(db, content, segments - 1, context)
    db.execute(_SEAL, (bytes.fromhex(sha256), content))
    end_upload(db, content)


def end_upload(db: sqlite3.Connection, content: int) -> None:
    """Delete the record of an upload in progress, but not its content."""
    db.execute(_NO_UPLOAD, (content,))


def apply_abandon(db: sqlite3.Connection, command: Abandon, context: Context) -> Result:
    row = db.execute(_UPLOAD, (command.upload,)).fetchone()
    if row is None:
        return Rejected("not_found", "there is no such upload; it was committed, or has expired")
    content, _ = row
    abort_upload(db, content, context)
    return Ok(Abandoned())


def abort_upload(db: sqlite3.Connection, content: int, context: Context) -> None:
    """End an upload, and queue its content for deletion."""
    # Schedule the uploaded data for deletion without a grace period: it was never part of a file, so no
    # client can be reading it.
    end_upload(db, content)
    drop_join(db, content, context)
    schedule_expiry(db, context.time_ms, CONTENT, content)


def drop_join(db: sqlite3.Connection, content: int, context: Context) -> None:
    """Delete the `file_joins` row that tracks a multipart upload of `content`, if there is one."""
    for (size,) in db.execute(_JOIN, (content,)).fetchall():
        db.execute(_DROP_JOIN, (content,))
        context.counts[STATE_BYTES] -= ROW_BYTES + size


def drop_parts(db: sqlite3.Connection, whole: int, limit: int, context: Context, kind: int = CONTENT) -> int:
    """Schedule up to `limit` parts of the multipart file `whole` for deletion; return how many."""
    found = db.execute(_PARTS, (whole, limit)).fetchall()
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
    """Schedule one part of a multipart file for immediate deletion. No client may be reading the part."""
    db.execute(_DROP_PART, (whole, number))
    context.counts[STATE_BYTES] -= ROW_BYTES + headers
    db.execute(_REFER_CONTENT, (-1, content))
    schedule_expiry(db, context.time_ms, kind, content)


# Reference counting of file contents: each file version that uses a content holds one reference


def add_content_reference(db: sqlite3.Connection, content: int) -> None:
    db.execute(_REFER_CONTENT, (1, content))


def release_content(
    db: sqlite3.Connection, content: int, context: Context, *, is_purged: bool = False
) -> None:
    """Drop a reference to a file's content.

    Dropping the last reference schedules the content's deletion, after a grace period for reads in progress.
    """
    db.execute(_REFER_CONTENT, (-1, content))
    if db.execute(_REFS, (content,)).fetchone() == (0,):
        origins.drop(db, content, context)
        wait_ms, kind = (0, PURGED_CONTENT) if is_purged else (READERS_MS, CONTENT)
        schedule_expiry(db, context.time_ms + wait_ms, kind, content)


def release_segment(
    db: sqlite3.Connection, content: int, number: int, context: Context, kind: int = CONTENT
) -> tuple[int, int | None]:
    """Delete segment (batch of chunks) `number` of a file's content, and drop its chunk references.

    Returns the number of chunks in the segment, and the next segment's number, or None if this was the last.
    """
    chunks = 0
    segment = content << SEGMENT_BITS | number
    found = db.execute(_SEGMENT, (segment,)).fetchone()
    if found is not None:
        _, blob = found
        db.execute(_DROP_SEGMENT, (segment,))
        store_sizes(db, segment, (), context)
        context.counts[STATE_BYTES] -= ROW_BYTES + len(blob)
        chunks = len(blob) // HASH_BYTES
        _release(db, hashes_in(blob), context, kind)
        if db.execute(_SEGMENT, (segment + 1,)).fetchone() is not None:
            return chunks, number + 1
    db.execute(_DROP_CONTENT, (content,))
    context.counts[STATE_BYTES] -= ROW_BYTES
    return chunks, None


def _release(db: sqlite3.Connection, hashes: list[bytes], context: Context, kind: int) -> None:
    """Drop one reference for each occurrence of a chunk, and announce the chunks that have none left."""
    released: list[bytes] = []
    for name, times in Counter(hashes).items():
        _, refs, _ = db.execute(_CHUNK, (name,)).fetchone()
        if refs > times:
            db.execute(_REFER, (-times, name))
        else:
            db.execute(_DROP_CHUNK, (name,))
            released.append(name)
    context.counts[STATE_BYTES] -= ROW_BYTES * len(released)
    if released:
        context.emit(ChunksPurged(released) if kind == PURGED_CONTENT else ChunksReleased(released))
