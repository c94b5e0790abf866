"""Applies the commands of batched uploads, which reserve chunks for many small files and create them.

Rows that are not read before the end of a command are inserted in one batch.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import released_text, reworded
from raftos.state.domain import Context
from raftos.state.domains.files.apply import Content, encode_headers
from raftos.state.domains.files.batch_writer import BatchWriter
from raftos.state.domains.files.bundle_types import (
    FENCES,
    Bundled,
    ClaimedMany,
    ClaimMany,
    ClaimStored,
    CommitMany,
    Fence,
    Fenced,
    Made,
    WrittenMany,
)
from raftos.state.domains.files.contents import (
    BUNDLE,
    SEGMENT_BITS,
    abort_upload,
    claim_chunks,
    count_stored,
    end_upload,
    hashes_in,
    release_segment,
)
from raftos.state.domains.files.spec import HASH_BYTES, UPLOAD_MS
from raftos.state.domains.files.tree import (
    ID_BITS,
    Ids,
)
from raftos.state.tally import ROW_BYTES, STATE_BYTES

_TAKEN = "SELECT 1 FROM file_uploads WHERE upload = ?"
_PLAIN = "SELECT content FROM file_uploads WHERE upload = ? AND segments > 0"
_NEW_UPLOAD = "INSERT INTO file_uploads (content, upload, segments, expires_ms) VALUES (?, ?, ?, ?)"
_NEW_CONTENT = "INSERT INTO file_contents (id, refs, bytes, chunks, sha256, grp) VALUES (?, ?, ?, ?, ?, ?)"
_NEW_SEGMENT = "INSERT INTO file_segments (id, bytes, hashes) VALUES (?, ?, ?)"
_UPLOAD = """
SELECT content, segments, grp, hashes FROM file_uploads
JOIN file_contents AS c ON c.id = content JOIN file_segments AS s ON s.id = content << ?
WHERE upload = ?
"""
_LEFT_OVER = "UPDATE file_segments SET hashes = ? WHERE id = ?"


def apply_claim_many(
    db: sqlite3.Connection, command: ClaimMany, context: Context, segments: int = BUNDLE
) -> Result:
    """Start an upload of one segment, and take a reference on each of its chunks."""
    if db.execute(_TAKEN, (command.upload,)).fetchone():
        return Rejected(
            "conflict", reworded("upload_exists", "an upload with this id already exists; generate a new id")
        )
    content = context.revision << ID_BITS
    size_bytes = sum(command.sizes)
    hashes = b"".join(command.hashes)
    db.execute(_NEW_UPLOAD, (content, command.upload, segments, context.time_ms + UPLOAD_MS))
    db.execute(_NEW_CONTENT, (content, 0, size_bytes, len(command.hashes), b"", command.group))
    db.execute(_NEW_SEGMENT, (content << SEGMENT_BITS, size_bytes, hashes))
    context.counts[STATE_BYTES] += 2 * ROW_BYTES + len(hashes)
    found = claim_chunks(db, command.hashes, command.sizes, command.group, context)
    groups, stored = zip(*[found[name] for name in command.hashes], strict=True)
    return Ok(ClaimedMany(list(groups), list(stored)))


def are_new(db: sqlite3.Connection, hashes: Iterable[bytes]) -> bool:
    """Return whether the state knows none of these chunks."""
    return not any(
        db.execute("SELECT 1 FROM file_chunks WHERE hash = ?", (each,)).fetchone() for each in hashes
    )


def apply_claim_stored(db: sqlite3.Connection, command: ClaimStored, context: Context) -> Result:
    """Claim chunks that are already on disk, unless they may have been collected or reassigned since."""
    if command.is_file is True and (earlier := db.execute(_PLAIN, (command.upload,)).fetchone()):
        # Another attempt's claim, whose chunk may not be stored yet. The commit that follows must not use it.
        abort_upload(db, earlier[0], context)
        return Ok(ClaimedMany([], []))
    placement = db.execute("SELECT revision FROM file_groups WHERE number = ?", (command.group,)).fetchone()
    if (
        command.fences != context.counts[FENCES]
        or placement != (command.placement,)
        or not are_new(db, command.hashes)
    ):
        return Rejected(
            "conflict", "the stored chunks may be gone or misplaced; claim them, and store them again"
        )
    return apply_claim_many(db, command, context, 1 if command.is_file is True else BUNDLE)


def apply_fence(_db: sqlite3.Connection, _command: Fence, context: Context) -> Result:
    """Count a fence, after which the claims of chunks that were stored before it are rejected."""
    context.counts[FENCES] += 1
    return Ok(Fenced(context.counts[FENCES]))


def apply_commit_many(db: sqlite3.Connection, command: CommitMany, context: Context) -> Result:
    """Create the files of a bundle, end its upload, and release the chunks that no file uses."""
    upload = db.execute(_UPLOAD, (SEGMENT_BITS, command.upload)).fetchone()
    if upload is None:
        return Rejected(
            "not_found",
            reworded("no_upload", "the upload has expired or was already committed; upload the file again"),
        )
    bundle, segments, group, blob = upload
    if segments != BUNDLE:
        return Rejected(
            "conflict", reworded("not_a_bundle", "this upload is not a bundle; commit it with `files.commit`")
        )
    hashes = hashes_in(blob)
    if max(each.chunk for each in command.files) >= len(hashes):
        return Rejected(
            "conflict",
            reworded(
                "bundle_chunk",
                "the bundle has {count} chunks, and a file refers to a chunk beyond them; correct its index",
                count=len(hashes),
            ),
        )
    writer = _BundleWriter(db, hashes, group, command.author, context)
    made = [writer.make(each) for each in command.files]
    writer.end()
    # Release the chunks that the upload reserved but no created file uses, as when an upload is aborted.
    left = b"".join(name for place, name in enumerate(hashes) if place not in writer.taken)
    db.execute(_LEFT_OVER, (left, bundle << SEGMENT_BITS))
    context.counts[STATE_BYTES] -= len(blob) - len(left)
    if left:
        abort_upload(db, bundle, context)
    else:
        end_upload(db, bundle)
        release_segment(db, bundle, 0, context)
    return Ok(WrittenMany(made))


class _BundleWriter:
    """Creates the small files of one `files.commit_many` command, batching their SQL writes."""

    def __init__(
        self, db: sqlite3.Connection, hashes: list[bytes], group: int, author: str, context: Context
    ) -> None:
        self._db = db
        self._hashes = hashes
        self._group = group
        self._context = context
        self._writer = BatchWriter(db, author, context)
        self._numbers = Ids(context)
        self._contents: list[tuple[int, int, int, int, bytes, int]] = []
        self._segments: list[tuple[int, int, bytes]] = []
        self.taken: set[int] = set()
        """The indexes, in the upload's chunk list, of the chunks that a created file uses."""

    def make(self, file: Bundled) -> Made:
        """Write one file of the bundle; return its new version, or its rejection."""
        name = self._hashes[file.chunk]
        size_bytes = file.size_bytes
        spot = self._writer.find(file.path)
        if rejected := self._writer.check(spot, file.expect_version, size_bytes):
            return Made(0, rejected.code, released_text(rejected.message))
        number = self._numbers.mint()
        content = Content(number, size_bytes, file.sha256, encode_headers(file.headers))
        version = self._writer.write(spot, content, by_s3=bool(file.by_s3))
        self._contents.append((number, 1, size_bytes, 1, bytes.fromhex(file.sha256), self._group))
        self._segments.append((number << SEGMENT_BITS, size_bytes, name))
        self.taken.add(file.chunk)
        return Made(version)

    def end(self) -> None:
        """Write the buffered content rows and folder sizes of all created files to the database."""
        db = self._db
        counts = self._context.counts
        self._writer.write_totals()
        db.executemany(_NEW_CONTENT, self._contents)
        db.executemany(_NEW_SEGMENT, self._segments)
        counts[STATE_BYTES] += len(self._contents) * (2 * ROW_BYTES + HASH_BYTES)
        count_stored(db, [self._hashes[place] for place in sorted(self.taken)], self._context)
