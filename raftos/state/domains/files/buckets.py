"""Stores object tags and bucket rules, and deletes the files that lifecycle rules expire."""

from __future__ import annotations

import sqlite3
from functools import lru_cache

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import BUCKET_RULES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files.apply import apply_remove, decode_headers, encode_headers
from raftos.state.domains.files.bucket_types import (
    DAY_MS,
    BucketRules,
    ExpireFile,
    GetRules,
    SetRules,
    SetTags,
    Tags,
    with_tags,
)
from raftos.state.domains.files.spec import check_headers
from raftos.state.domains.files.tree import drop_rules, find, missing
from raftos.state.domains.files.types import Remove
from raftos.state.limits import shown
from raftos.state.tally import STATE_BYTES, enabled_level

AUTHOR = "lifecycle"
_NONE = BucketRules()
_NEWEST = "SELECT version, headers, time_ms FROM file_versions WHERE file = ? ORDER BY version DESC LIMIT 1"
_ALL = "SELECT name, body FROM file_entries JOIN file_rules ON folder = id WHERE parent = 0"
_ONE = "SELECT body FROM file_entries JOIN file_rules ON folder = id WHERE parent = 0 AND name = ?"
_UPLOADS = """
SELECT upload FROM file_joins JOIN file_uploads USING (content)
WHERE path >= ?1 AND path < ?1 || x'ff' AND began_ms < ?2
"""


def apply_set_tags(db: sqlite3.Connection, command: SetTags, context: Context) -> Result:
    """Replace the S3 tags of a bucket, or of a file's newest version."""
    if command.bucket:
        rules = msgspec.structs.replace(
            bucket_rules(db, command.path[1:]), tags=command.tags or msgspec.UNSET
        )
        return _store_rules(db, command.path, rules, context) or Ok(Tags(command.tags))
    file = find(db, command.path).file
    if file is None:
        return Rejected("not_found", f"there is no file {shown(command.path)}")
    version, before, _ = db.execute(_NEWEST, (file,)).fetchone()
    headers = with_tags(decode_headers(before), command.tags)
    try:
        check_headers(headers)
    except InvalidInput as error:
        return Rejected("invalid", f"the tags do not fit beside the file's metadata: {error.message}")
    after = encode_headers(headers)
    db.execute("UPDATE file_versions SET headers = ? WHERE file = ? AND version = ?", (after, file, version))
    context.counts[STATE_BYTES] += len(after) - len(before)
    return Ok(Tags(command.tags))


@lru_cache(maxsize=64)
def _decode(body: bytes) -> BucketRules:
    return msgspec.msgpack.decode(body, type=BucketRules)


def bucket_rules(db: sqlite3.Connection, bucket: str) -> BucketRules:
    """The rules of the top-level folder with this name, at any feature level."""
    row = enabled_level(db) >= BUCKET_RULES_SINCE and db.execute(_ONE, (f"{bucket}/",)).fetchone()
    return _decode(row[0]) if row else _NONE


def get_rules(db: sqlite3.Connection, query: GetRules) -> BucketRules:
    return bucket_rules(db, query.path[1:])


def all_rules(db: sqlite3.Connection) -> dict[str, BucketRules]:
    """The rules of each bucket that has any, by its path."""
    rows = db.execute(_ALL) if enabled_level(db) >= BUCKET_RULES_SINCE else ()
    return {f"/{name[:-1]}": _decode(body) for name, body in rows}


def uploads_before(db: sqlite3.Connection, prefix: str, time_ms: int) -> list[bytes]:
    """The incomplete multipart uploads under a path prefix that began before a cluster time."""
    return [upload for (upload,) in db.execute(_UPLOADS, (prefix, time_ms))]


def rules_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the bucket rules add to the state size."""
    if enabled_level(db) < BUCKET_RULES_SINCE:
        return 0
    return int(db.execute("SELECT total(length(body)) FROM file_rules").fetchone()[0])


def apply_set_rules(db: sqlite3.Connection, command: SetRules, context: Context) -> Result:
    before = bucket_rules(db, command.path[1:])
    rules = BucketRules(
        before.cors if command.cors is None else command.cors,
        before.lifecycle if command.lifecycle is None else command.lifecycle,
        before.tags,
    )
    return _store_rules(db, command.path, rules, context) or Ok(rules)


def _store_rules(db: sqlite3.Connection, path: str, rules: BucketRules, context: Context) -> Rejected | None:
    """Replace a bucket's stored rules. Returns a rejection if the bucket does not exist."""
    folder = find(db, path).folder
    if folder is None:
        return missing(path)
    drop_rules(db, folder.number, context)
    if rules != _NONE:
        body = msgspec.msgpack.encode(rules)
        db.execute("INSERT INTO file_rules (folder, body) VALUES (?, ?)", (folder.number, body))
        # An implicit folder would be deleted, and its rules with it, when its last file expires.
        db.execute("UPDATE file_folders SET lasting = 1 WHERE id = ?", (folder.number,))
        context.counts[STATE_BYTES] += len(body)
    return None


def apply_expire_file(db: sqlite3.Connection, command: ExpireFile, context: Context) -> Result:
    """Delete a file if it is older than its bucket's lifecycle rules allow.

    The age is measured in cluster time, so a wall clock that runs ahead deletes nothing early.
    """
    bucket, _, key = command.path[1:].partition("/")
    file = find(db, command.path).file
    expiry = bucket_rules(db, bucket).expiry(key)
    if file is not None and expiry is not None:
        _, _, written_ms = db.execute(_NEWEST, (file,)).fetchone()
        if written_ms + expiry[0] * DAY_MS <= context.time_ms:
            return apply_remove(db, Remove(command.path, author=AUTHOR, by_s3=True), context)
    return Rejected("conflict", f"{shown(command.path)} has not expired")
