"""The SQL schema and invariants of the file namespace, and its registration with the state machine."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import FILES_SINCE, LATE_CLAIMS_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.files.apply import (
    apply_commit,
    apply_copy,
    apply_loosen,
    apply_mkdir,
    apply_move,
    apply_remove,
    apply_restore,
    apply_set,
)
from raftos.state.domains.files.apply_bundles import (
    apply_claim_many,
    apply_claim_stored,
    apply_commit_many,
    apply_fence,
)
from raftos.state.domains.files.apply_copies import apply_copy_many
from raftos.state.domains.files.apply_multipart import apply_begin, apply_join, apply_part
from raftos.state.domains.files.apply_placement import apply_enroll, apply_place, apply_withdraw, list_stores
from raftos.state.domains.files.apply_restores import apply_restore_many
from raftos.state.domains.files.attribute_types import SetAttributes
from raftos.state.domains.files.attributes import apply_set_attributes
from raftos.state.domains.files.bucket_types import ExpireFile, GetRules, SetRules, SetTags
from raftos.state.domains.files.buckets import (
    apply_expire_file,
    apply_set_rules,
    apply_set_tags,
    get_rules,
    rules_bytes,
)
from raftos.state.domains.files.bundle_types import FENCES, ClaimMany, ClaimStored, CommitMany, Fence
from raftos.state.domains.files.charges import check_charges
from raftos.state.domains.files.chunk_sizes import sizes_bytes
from raftos.state.domains.files.chunk_types import (
    Abandon,
    Chunks,
    ChunksReleased,
    ChunksStored,
    Claim,
    Enroll,
    Expire,
    Groups,
    GroupsPlaced,
    Needed,
    Place,
    Replicate,
    Segment,
    Stores,
    Withdraw,
)
from raftos.state.domains.files.contents import apply_abandon, apply_claim
from raftos.state.domains.files.copy_types import CopyMany
from raftos.state.domains.files.drop import apply_drop
from raftos.state.domains.files.move_queries import list_moves
from raftos.state.domains.files.multipart_types import Begin, Begun, Join, Part, Parts, Uploads, Walk
from raftos.state.domains.files.origin_queries import find_origins
from raftos.state.domains.files.origin_types import FindOrigins, Origins
from raftos.state.domains.files.origins import miscounted_runs, origin_bytes
from raftos.state.domains.files.purge import apply_purge, retained
from raftos.state.domains.files.purge_types import ChunksPurged, Purge, Retained
from raftos.state.domains.files.queries import (
    begun_file,
    chunks,
    due,
    groups,
    in_one_transaction,
    list_folder,
    log,
    needed,
    open_file,
    parts,
    policy,
    segment,
    stat,
    uploads,
)
from raftos.state.domains.files.replication import apply_replicate
from raftos.state.domains.files.restore_queries import list_deleted, plan_restore
from raftos.state.domains.files.restore_types import (
    ListDeleted,
    ListMoves,
    PlanMoved,
    PlanRestore,
    RestoreMany,
)
from raftos.state.domains.files.retention import apply_expire, path_bytes
from raftos.state.domains.files.spec import OLD_BYTES
from raftos.state.domains.files.types import (
    ANSWERS,
    Commit,
    Copy,
    Drop,
    FileMoved,
    FileRemoved,
    FileWritten,
    FolderMade,
    List,
    Log,
    Loosen,
    Mkdir,
    Move,
    Open,
    Policy,
    Remove,
    Restore,
    Set,
    Stat,
)
from raftos.state.domains.files.walk import walk
from raftos.state.tally import ROW_BYTES, Tally

SCHEMA = """
CREATE TABLE IF NOT EXISTS file_entries (
    parent INTEGER NOT NULL,
    name TEXT NOT NULL,
    id INTEGER NOT NULL,
    PRIMARY KEY (parent, name)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS file_folders (
    id INTEGER PRIMARY KEY,
    parent INTEGER NOT NULL,
    name TEXT NOT NULL,
    files INTEGER NOT NULL,
    bytes INTEGER NOT NULL,
    lasting INTEGER NOT NULL,
    copies INTEGER,
    keep_ms INTEGER,
    quota_bytes INTEGER,
    made_ms INTEGER NOT NULL
) STRICT;
INSERT OR IGNORE INTO file_folders (id, parent, name, files, bytes, lasting, made_ms)
VALUES (0, 0, '', 0, 0, 1, 0);
CREATE TABLE IF NOT EXISTS file_versions (
    file INTEGER NOT NULL,
    version INTEGER NOT NULL,
    content INTEGER NOT NULL,
    time_ms INTEGER NOT NULL,
    author TEXT NOT NULL,
    headers BLOB NOT NULL,
    PRIMARY KEY (file, version)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS file_contents (
    id INTEGER PRIMARY KEY,
    refs INTEGER NOT NULL,
    bytes INTEGER NOT NULL,
    chunks INTEGER NOT NULL,
    sha256 BLOB NOT NULL,
    grp INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS file_segments (
    id INTEGER PRIMARY KEY,
    bytes INTEGER NOT NULL,
    hashes BLOB NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS file_chunks (
    hash BLOB PRIMARY KEY,
    bytes INTEGER NOT NULL,
    grp INTEGER NOT NULL,
    refs INTEGER NOT NULL,
    revision INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS file_chunks_stored ON file_chunks (grp, revision) WHERE revision > 0;
CREATE TABLE IF NOT EXISTS file_uploads (
    content INTEGER PRIMARY KEY,
    upload BLOB NOT NULL UNIQUE,
    segments INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL
) STRICT;
CREATE INDEX IF NOT EXISTS file_uploads_expiring ON file_uploads (expires_ms);
CREATE TABLE IF NOT EXISTS file_joins (
    content INTEGER PRIMARY KEY,
    path TEXT NOT NULL,
    headers BLOB NOT NULL,
    began_ms INTEGER NOT NULL
) STRICT;
CREATE INDEX IF NOT EXISTS file_joins_path ON file_joins (path, content);
CREATE TABLE IF NOT EXISTS file_parts (
    whole INTEGER NOT NULL,
    number INTEGER NOT NULL,
    content INTEGER NOT NULL,
    time_ms INTEGER NOT NULL,
    headers BLOB NOT NULL,
    PRIMARY KEY (whole, number)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS file_trash (
    id INTEGER PRIMARY KEY,
    path TEXT NOT NULL,
    kind INTEGER NOT NULL,
    subject INTEGER NOT NULL
) STRICT;
CREATE INDEX IF NOT EXISTS file_trash_path ON file_trash (path);
CREATE TABLE IF NOT EXISTS file_leaving (
    id INTEGER PRIMARY KEY,
    due_ms INTEGER NOT NULL,
    kind INTEGER NOT NULL,
    subject INTEGER NOT NULL,
    part INTEGER NOT NULL
) STRICT;
CREATE INDEX IF NOT EXISTS file_leaving_due ON file_leaving (due_ms);
CREATE TABLE IF NOT EXISTS file_groups (
    number INTEGER PRIMARY KEY,
    holders BLOB NOT NULL,
    former BLOB NOT NULL,
    revision INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS file_stores (
    member TEXT PRIMARY KEY,
    zone TEXT NOT NULL,
    capacity_bytes INTEGER NOT NULL,
    leaving INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""

_KEPT_BYTES = """
SELECT (SELECT ifnull(sum(?1 + length(CAST(name AS BLOB))), 0) FROM file_entries)
    + (SELECT ?1 * (count(*) - 1) FROM file_folders)
    + (SELECT ifnull(sum(?1 + length(headers)), 0) FROM file_versions)
    + (SELECT ifnull(sum(?1 + length(headers)), 0) FROM file_parts)
    + (SELECT ifnull(sum(?1 + length(CAST(path AS BLOB)) + length(headers)), 0) FROM file_joins)
    + (SELECT ?1 * count(*) FROM file_contents)
    + (SELECT ?1 * count(*) FROM file_chunks)
    + (SELECT ifnull(sum(?1 + length(hashes)), 0) FROM file_segments)
    + (SELECT ifnull(sum(?1 + length(CAST(path AS BLOB))), 0) FROM file_trash)
"""


def kept_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the file tables add to the state size."""
    [(rows_bytes,)] = db.execute(_KEPT_BYTES, (ROW_BYTES,))
    return int(rows_bytes) + sizes_bytes(db) + rules_bytes(db) + path_bytes(db) + origin_bytes(db)


# Consistency checks: stored folder sizes and reference counts must match the rows that they summarize

_TOTALS = """
SELECT name, files, bytes,
    (SELECT count(*) FROM file_entries AS e WHERE e.parent = f.id AND substr(name, -1) <> '/')
    + (SELECT ifnull(sum(files), 0) FROM file_folders AS s WHERE s.parent = f.id AND s.id <> 0 AND EXISTS
        (SELECT 1 FROM file_entries AS e WHERE e.parent = f.id AND e.name = s.name || '/' AND e.id = s.id)),
    (SELECT ifnull(sum((SELECT ifnull(bytes, 0) FROM file_versions LEFT JOIN file_contents ON id = content
        WHERE file = e.id ORDER BY version DESC LIMIT 1)), 0)
        FROM file_entries AS e WHERE e.parent = f.id AND substr(name, -1) <> '/')
    + (SELECT ifnull(sum(bytes), 0) FROM file_folders AS s WHERE s.parent = f.id AND s.id <> 0 AND EXISTS
        (SELECT 1 FROM file_entries AS e WHERE e.parent = f.id AND e.name = s.name || '/' AND e.id = s.id))
FROM file_folders AS f WHERE f.id = 0 OR f.id NOT IN
    (SELECT subject FROM file_leaving WHERE kind = 2)
"""
_OLD = """
SELECT (SELECT ifnull(sum(bytes), 0) FROM file_versions JOIN file_contents ON id = content)
    - (SELECT bytes FROM file_folders WHERE id = 0)
"""
_REFERENCES = """
SELECT id, refs, (SELECT count(*) FROM file_versions WHERE content = id)
    + (SELECT count(*) FROM file_parts WHERE content = id) FROM file_contents
"""
_TWICE = """
SELECT a.name FROM file_entries AS a JOIN file_entries AS b
ON a.parent = b.parent AND b.name = a.name || '/'
"""


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each folder total or reference count that does not match the rows."""
    for name, files, size, real_files, real_size in db.execute(_TOTALS):
        if (files, size) != (real_files, real_size):
            yield f"folder {name!r} counts {files} files, {size} bytes, but has {real_files}, {real_size}"
    for number, refs, real in db.execute(_REFERENCES):
        if refs != real:
            yield f"content {number} has {refs} references, but {real} versions and parts use it"
    [(old,)] = db.execute(_OLD)
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (OLD_BYTES,))
    if old != tallied:
        yield f"{tallied} bytes of old versions are counted, {old} are stored"
    occurring: dict[bytes, int] = {}
    for (hashes,) in db.execute("SELECT hashes FROM file_segments"):
        for at in range(0, len(hashes), 32):
            name = hashes[at : at + 32]
            occurring[name] = occurring.get(name, 0) + 1
    known = dict(db.execute("SELECT hash, refs FROM file_chunks"))
    if known != occurring:
        yield f"{len(known)} chunk rows and {len(occurring)} chunks in segments differ in hashes or counts"
    for (name,) in db.execute(_TWICE):
        yield f"{name!r} is both a file and a folder"
    yield from check_charges(db)
    yield from (f"the origins of submission {run} are miscounted" for run in miscounted_runs(db))


DOMAIN = Domain(
    name="files",
    schema=SCHEMA,
    commands={
        Claim: apply_claim,
        Abandon: apply_abandon,
        Commit: apply_commit,
        ClaimMany: apply_claim_many,
        ClaimStored: apply_claim_stored,
        Fence: apply_fence,
        CommitMany: apply_commit_many,
        Mkdir: apply_mkdir,
        Move: apply_move,
        Copy: apply_copy,
        CopyMany: apply_copy_many,
        Remove: apply_remove,
        Restore: apply_restore,
        RestoreMany: apply_restore_many,
        Set: apply_set,
        SetAttributes: apply_set_attributes,
        Loosen: apply_loosen,
        Begin: apply_begin,
        Part: apply_part,
        Join: apply_join,
        Enroll: apply_enroll,
        Withdraw: apply_withdraw,
        Place: apply_place,
        Expire: apply_expire,
        Replicate: apply_replicate,
        Drop: apply_drop,
        Purge: apply_purge,
        SetTags: apply_set_tags,
        SetRules: apply_set_rules,
        ExpireFile: apply_expire_file,
    },
    queries={
        Stat: stat,
        List: list_folder,
        Log: log,
        FindOrigins: find_origins,
        Policy: policy,
        Open: open_file,
        Segment: segment,
        Begun: begun_file,
        Uploads: uploads,
        Parts: parts,
        Walk: walk,
        Retained: in_one_transaction(retained),
        ListDeleted: in_one_transaction(list_deleted),
        PlanRestore: in_one_transaction(plan_restore),
        PlanMoved: in_one_transaction(plan_restore),
        ListMoves: in_one_transaction(list_moves),
        GetRules: get_rules,
        Needed: needed,
        Chunks: chunks,
        Groups: groups,
        Stores: list_stores,
    },
    answers={**ANSWERS, FindOrigins: Origins},
    events=(
        FileWritten,
        FileRemoved,
        FileMoved,
        FolderMade,
        ChunksStored,
        ChunksReleased,
        ChunksPurged,
        GroupsPlaced,
    ),
    tallies={OLD_BYTES: Tally(since=FILES_SINCE), FENCES: Tally(since=LATE_CLAIMS_SINCE)},
    kept_bytes=kept_bytes,
    grows={
        each: lambda _: True
        for each in (Claim, ClaimMany, Commit, CommitMany, Mkdir, Copy, Begin, Part, Join, SetAttributes)
    }
    | {ClaimStored: lambda _: True}
    | {RestoreMany: lambda _: True}
    | {CopyMany: lambda _: True}
    | {SetTags: lambda command: bool(command.tags), SetRules: lambda command: bool(command.cors)},
    due=due,
    check=check,
)
