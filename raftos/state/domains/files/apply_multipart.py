"""Applies the commands of multipart uploads.

The file's content id is allocated when the upload begins, and its parts are stored under that id in
`file_parts`. Joining 10 000 parts therefore changes only a few rows, plus those of unused parts.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from raftos.levels import PARTS_QUOTA_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files.apply import Content, check_target, decode_headers, encode_headers, write
from raftos.state.domains.files.charges import check_retained
from raftos.state.domains.files.contents import drop_join, drop_part, seal
from raftos.state.domains.files.multipart_types import Begin, BegunFile, FilePart, Join, Part
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.spec import JOINING_MS
from raftos.state.domains.files.tree import ID_BITS, check_room, find, rules_of
from raftos.state.tally import ROW_BYTES, STATE_BYTES

MAX_UNUSED_PARTS = 200
"""The maximum number of uploaded parts that may be left out when a multipart upload is completed. The limit
bounds the command's work: deleting each unused part touches four rows.
"""

_TAKEN = "SELECT 1 FROM file_uploads WHERE upload = ?"
_NEW_UPLOAD = "INSERT INTO file_uploads (content, upload, segments, expires_ms) VALUES (?, ?, 0, ?)"
_NEW_CONTENT = "INSERT INTO file_contents (id, refs, bytes, chunks, sha256, grp) VALUES (?, 0, 0, 0, x'', ?)"
_NEW_JOIN = "INSERT INTO file_joins (content, path, headers, began_ms) VALUES (?, ?, ?, ?)"
BEGUN = f"""
SELECT upload, path, content, {wall_of("began_ms")}, headers FROM file_joins JOIN file_uploads USING (content)
"""  # noqa: S608 - constants only
_BEGUN_ONE = f"{BEGUN} WHERE upload = ?"
_UPLOAD = """
SELECT content, segments, bytes, grp FROM file_uploads JOIN file_contents ON id = content WHERE upload = ?
"""
_OLD_PART = "SELECT content, length(headers) FROM file_parts WHERE whole = ? AND number = ?"
_NEW_PART = "INSERT INTO file_parts (whole, number, content, time_ms, headers) VALUES (?, ?, ?, ?, ?)"
_RENEW = "UPDATE file_uploads SET expires_ms = ? WHERE content = ?"
_GROUP = "UPDATE file_contents SET grp = ? WHERE id = ?"
PARTS = f"""
SELECT number, content, bytes, {wall_of("time_ms")}, file_parts.headers
FROM file_parts JOIN file_contents ON id = content
"""  # noqa: S608
_ONE_PART = f"{PARTS} WHERE whole = ? AND number = ?"
_SIZES = """
SELECT content, number, bytes, chunks, length(headers) FROM file_parts JOIN file_contents ON id = content
WHERE whole = ? ORDER BY number
"""
_OTHER_PARTS = """
SELECT count(*), ifnull(sum(bytes), 0) FROM file_parts JOIN file_contents ON id = content
WHERE whole = ? AND number <> ?
"""
_SEAL = "UPDATE file_contents SET refs = 1, bytes = ?, chunks = ? WHERE id = ?"
_NO_UPLOAD = "DELETE FROM file_uploads WHERE content = ?"
_FIRST_GROUP = 2


def begun(db: sqlite3.Connection, upload: bytes) -> BegunFile | None:
    """Return the incomplete multipart upload with this id, or None."""
    return next(begun_in(db.execute(_BEGUN_ONE, (upload,))), None)


def begun_in(rows: Iterable[Any]) -> Iterator[BegunFile]:
    """Convert database rows to `BegunFile` records, each describing an incomplete multipart upload."""
    for upload, path, content, began_ms, headers in rows:
        yield BegunFile(upload, path, content, began_ms, decode_headers(headers))


def parts_in(rows: Iterable[Any]) -> Iterator[FilePart]:
    """Convert database rows to `FilePart` records, each describing one part of a multipart upload."""
    for number, content, size_bytes, modified_ms, headers in rows:
        yield FilePart(number, content, size_bytes, modified_ms, decode_headers(headers))


def _no_such_upload() -> Rejected:
    return Rejected(
        "not_found",
        reworded(
            "no_multipart",
            "the multipart upload has expired, or was completed or aborted; start a new upload",
        ),
    )


def apply_begin(db: sqlite3.Connection, command: Begin, context: Context) -> Result:
    """Start a multipart upload, and allocate the content id of its file."""
    if db.execute(_TAKEN, (command.upload,)).fetchone():
        return Rejected(
            "conflict", reworded("upload_exists", "an upload with this id already exists; generate a new id")
        )
    content = context.revision << ID_BITS
    headers = encode_headers(command.headers)
    expires_ms = context.time_ms + JOINING_MS
    db.execute(_NEW_UPLOAD, (content, command.upload, expires_ms))
    # A row of `file_contents` must name a placement group (a set of replica nodes). `_FIRST_GROUP` is a
    # placeholder until the first part of the multipart upload arrives.
    db.execute(_NEW_CONTENT, (content, _FIRST_GROUP))
    db.execute(_NEW_JOIN, (content, command.path, headers, context.time_ms))
    context.counts[STATE_BYTES] += 2 * ROW_BYTES + len(command.path.encode()) + len(headers)
    found = begun(db, command.upload)
    assert found is not None
    return Ok(found)


def apply_part(db: sqlite3.Connection, command: Part, context: Context) -> Result:
    """Complete an upload as a part of a multipart upload, replacing any part with its number."""
    whole = begun(db, command.whole)
    upload = db.execute(_UPLOAD, (command.upload,)).fetchone()
    if whole is None or upload is None:
        return _no_such_upload()
    content, segments, size_bytes, group = upload
    if segments <= 0 or size_bytes != command.size_bytes:
        return Rejected(
            "conflict",
            reworded(
                "part_size",
                "the upload has {claimed} bytes, but the part's size is given as {size}; upload the "
                "part again",
                claimed=size_bytes,
                size=command.size_bytes,
            ),
        )
    if context.level >= PARTS_QUOTA_SINCE and (rejected := _check_quota(db, whole, command, context)):
        return rejected
    headers = encode_headers(command.headers)
    seal(db, content, segments, command.sha256, context)
    for old, old_headers in db.execute(_OLD_PART, (whole.content, command.number)).fetchall():
        drop_part(db, whole.content, command.number, old, old_headers, context)
    db.execute(_NEW_PART, (whole.content, command.number, content, context.time_ms, headers))
    db.execute(_GROUP, (group, whole.content))
    db.execute(_RENEW, (context.time_ms + JOINING_MS, whole.content))
    context.counts[STATE_BYTES] += ROW_BYTES + len(headers)
    return Ok(next(parts_in(db.execute(_ONE_PART, (whole.content, command.number)))))


def _check_quota(db: sqlite3.Connection, whole: BegunFile, part: Part, context: Context) -> Rejected | None:
    """Reject a part with which the file would not fit. Other uploads may never finish, and do not count."""
    spot = find(db, whole.path)
    if rules_of(spot.chain).room_bytes is None:
        return None
    count, other_bytes = db.execute(_OTHER_PARTS, (whole.content, part.number)).fetchone()
    context.count_rows(count)
    replaced_bytes = 0 if spot.file is None else current(db, spot.file).size_bytes
    return check_room(db, spot.chain, other_bytes + part.size_bytes - replaced_bytes)


class _PartSizes(NamedTuple):
    """An uploaded part of a multipart upload, with its data size, header size and chunk count."""

    content: int
    number: int
    size_bytes: int
    chunks: int
    headers_bytes: int


def apply_join(db: sqlite3.Connection, command: Join, context: Context) -> Result:
    """Complete a multipart upload: write the listed parts as a file version, and drop the others."""
    whole = begun(db, command.upload)
    if whole is None:
        return _no_such_upload()
    rows = [_PartSizes(*row) for row in db.execute(_SIZES, (whole.content,))]
    requested = set(command.parts)
    joined = [row for row in rows if row.content in requested]
    if tuple(row.content for row in joined) != command.parts:
        return Rejected(
            "conflict",
            reworded("part_changed", "a part is missing or was replaced; list the parts and retry"),
        )
    if len(rows) - len(joined) > MAX_UNUSED_PARTS:
        return Rejected(
            "conflict",
            reworded(
                "unused_parts",
                "more than {limit} uploaded parts are unused; start a new upload without them",
                limit=MAX_UNUSED_PARTS,
            ),
        )
    size_bytes = sum(row.size_bytes for row in joined)
    spot = find(db, whole.path)
    rejected = check_target(db, spot, command.expect_version, size_bytes)
    if rejected := rejected or check_retained(db, spot.path, size_bytes, context):
        return rejected
    for content, number, _, _, headers in rows:
        if content not in requested:
            drop_part(db, whole.content, number, content, headers, context)
    db.execute(_SEAL, (size_bytes, sum(row.chunks for row in joined), whole.content))
    db.execute(_NO_UPLOAD, (whole.content,))
    drop_join(db, whole.content, context)
    made = Content(whole.content, size_bytes, "", encode_headers(command.headers))
    return Ok(write(db, spot, made, command.author, context, by_s3=bool(command.by_s3)))
