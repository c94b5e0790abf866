"""Read-only access to the directory tree, file versions and chunks, and to pending cleanup work."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Generator
from contextlib import closing
from functools import wraps
from itertools import chain, islice, takewhile
from typing import Concatenate, ParamSpec, TypeVar

from raftos.errors import Conflict, NotFound
from raftos.state.clock import wall_of
from raftos.state.command import Command
from raftos.state.domains.files.apply import decode_headers, find_removed
from raftos.state.domains.files.apply_multipart import BEGUN, PARTS, begun, begun_in, parts_in
from raftos.state.domains.files.apply_placement import decode_members
from raftos.state.domains.files.chunk_sizes import stored_sizes
from raftos.state.domains.files.chunk_types import (
    AllGroups,
    Chunks,
    Expire,
    GroupHolders,
    Groups,
    Needed,
    NeededChunk,
    NeededChunks,
    Segment,
    SegmentChunks,
    StoredChunk,
    StoredChunks,
)
from raftos.state.domains.files.conditions import version_id
from raftos.state.domains.files.contents import SEGMENT_BITS, hashes_in
from raftos.state.domains.files.history import owner_of, predecessors
from raftos.state.domains.files.multipart_types import (
    Begun,
    BegunFile,
    BegunFiles,
    FileParts,
    Parts,
    Uploads,
)
from raftos.state.domains.files.past import Readable, may_read
from raftos.state.domains.files.replication import replication_due
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.spec import copies_of
from raftos.state.domains.files.status import status_of
from raftos.state.domains.files.tree import ID_BITS, check_ancestors, find, missing, rules_of
from raftos.state.domains.files.types import (
    Entries,
    Entry,
    Kept,
    List,
    Log,
    Open,
    Opened,
    Piece,
    Policies,
    Policy,
    Stat,
    Status,
    Versions,
)
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

MAX_EXPIRED = 100
"""The maximum number of expired items (file versions, trash entries, uploads) that the leader puts in one
`files.expire` command.
"""
MAX_EXPIRED_PER_ROUND = 2_000

_TIME = wall_of("time_ms")
# Read a whole page of a folder listing in one SQL statement: one statement per entry would take three times
# as long.
_LIST = f"""
SELECT e.name, f.files IS NOT NULL, ifnull(f.bytes, c.bytes), ifnull(v.version, 0),
    {wall_of("ifnull(v.time_ms, f.made_ms)")}, v.content
FROM file_entries AS e
LEFT JOIN file_folders AS f ON f.id = e.id
LEFT JOIN file_versions AS v
    ON v.file = e.id AND v.version = (SELECT max(version) FROM file_versions WHERE file = e.id)
LEFT JOIN file_contents AS c ON c.id = v.content
WHERE e.parent = ? AND e.name > ? {{}} ORDER BY e.name LIMIT ?
"""  # noqa: S608 - constants only
_NAMED = "AND e.name IN (SELECT value FROM json_each(?))"
_LOG = f"""
SELECT version, ifnull(bytes, 0), lower(hex(ifnull(sha256, x''))), author, {_TIME}, content = 0
FROM file_versions LEFT JOIN file_contents ON id = content
WHERE file = ?1 AND (?2 IS NULL OR version < ?2) ORDER BY version DESC
"""  # noqa: S608
_OPEN = f"""
SELECT version, bytes, lower(hex(sha256)), {_TIME}, grp, content, headers
FROM file_versions JOIN file_contents ON id = content
WHERE file = ?1 AND (version = ?2 OR ?2 IS NULL) ORDER BY version DESC LIMIT 1
"""  # noqa: S608
_SEGMENTS = "SELECT id, bytes FROM file_segments WHERE id >= ? AND id < ? ORDER BY id"
_JOINED = f"""
SELECT id, bytes FROM file_parts JOIN file_segments
ON id >= content << {SEGMENT_BITS} AND id < (content + 1) << {SEGMENT_BITS}
WHERE whole = ? ORDER BY number, id
"""  # noqa: S608
_UPLOADS = f"{BEGUN} WHERE (path, content) > (?, ?) ORDER BY path, content"
_PARTS = f"{PARTS} WHERE whole = ? AND number > ? ORDER BY number LIMIT ?"
_SEGMENT = "SELECT bytes, hashes FROM file_segments WHERE id = ?"
_CHUNK = "SELECT grp, revision FROM file_chunks WHERE hash = ?"
_CHUNKS = """
SELECT hash, bytes, revision FROM file_chunks
WHERE grp = ?1 AND revision > 0 AND (revision, hash) > (?2, ?3) ORDER BY revision, hash LIMIT ?4
"""
_UPLOAD = "SELECT content FROM file_uploads WHERE upload = ?"
_MOVED = "SELECT number FROM file_groups WHERE revision > ?"
_HASHES = "SELECT hashes FROM file_segments WHERE id >= ? AND id < ?"
_NEXT_GROUP = "SELECT min(grp) FROM file_chunks WHERE revision > 0 AND grp > ?"
_GROUPS = "SELECT number, holders, former, revision FROM file_groups WHERE revision > ? ORDER BY number"
_EXPIRED_UPLOADS = (
    "SELECT -content FROM file_uploads WHERE expires_ms <= ? ORDER BY expires_ms, content LIMIT ?"
)
_DUE = "SELECT id FROM file_leaving WHERE due_ms <= ? ORDER BY due_ms, id LIMIT ?"


Arguments = ParamSpec("Arguments")
Response = TypeVar("Response")


def in_one_transaction(
    run_query: Callable[Concatenate[sqlite3.Connection, Arguments], Response],
) -> Callable[Concatenate[sqlite3.Connection, Arguments], Response]:
    """Wrap a query function in a read transaction, so that all its statements see one state."""

    @wraps(run_query)
    def run(db: sqlite3.Connection, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Response:
        """Call the query function inside a transaction, and open one if necessary."""
        if db.in_transaction:
            return run_query(db, *args, **kwargs)
        db.execute("BEGIN")
        try:
            return run_query(db, *args, **kwargs)
        finally:
            db.execute("ROLLBACK")

    return run


@in_one_transaction
def stat(db: sqlite3.Connection, query: Stat) -> Status:
    return status_of(db, query.path, with_version_id=True)


@in_one_transaction
def list_folder(db: sqlite3.Connection, query: List) -> Entries:
    return list_entries(db, query, None)


def list_entries(db: sqlite3.Connection, query: List, names: list[str] | None) -> Entries:
    """Return one page of a folder's entries. The caller must have opened a transaction.

    If `names` is given, only entries with those names are listed; a subfolder's name must end in `/`.
    """
    spot = find(db, query.path)
    if spot.file is not None:
        raise Conflict(f"{shown(query.path)} is a file; `raftos fs stat` shows it")
    if spot.folder is None:
        raise NotFound(missing(query.path).message)
    condition, values = ("", []) if names is None else (_NAMED, [json.dumps(names)])
    bounds = (spot.folder.number, query.after, *values, query.limit + 1)
    rows = db.execute(_LIST.format(condition), bounds).fetchall()
    level = enabled_level(db)
    items = [
        Entry(
            name=name.removesuffix("/"),
            kind="folder" if is_folder else "file",
            size_bytes=size_bytes,
            version=version,
            modified_ms=modified_ms,
            version_id=version_id(version, content, level),
        )
        for name, is_folder, size_bytes, version, modified_ms, content in rows[: query.limit]
    ]
    more = len(rows) > query.limit
    return Entries(items, rows[query.limit - 1][0] if more else None)


@in_one_transaction
def log(db: sqlite3.Connection, query: Log, readable: Readable = None) -> Versions:
    """Return a page of a file's readable versions, newest first, including those of its predecessors."""
    with closing(_history(db, file_at(db, query.path), query.before)) as history:
        found = (kept for owner, kept in history if may_read(db, owner, kept.version, readable))
        return Versions(list(islice(found, query.limit)))


def _history(
    db: sqlite3.Connection, file: int, before: int | None
) -> Generator[tuple[int, Kept], None, None]:
    """Yield a file's versions below `before`, each with the file under which it is stored."""
    shared = ((each, min(last + 1, before or last + 1)) for each, last in predecessors(db, file))
    for owner, end in chain([(file, before)], shared):
        with closing(db.execute(_LOG, (owner, end))) as rows:
            for version, size_bytes, sha256, author, modified_ms, deleted in rows:
                kept = Kept(
                    version=version,
                    size_bytes=size_bytes,
                    sha256=sha256,
                    author=author,
                    modified_ms=modified_ms,
                    deleted=bool(deleted),
                )
                yield owner, kept


def file_at(db: sqlite3.Connection, path: str) -> int:
    """Return the id of the file at a path, or of the file that was last deleted there."""
    spot = find(db, path)
    if spot.file is None and spot.folder is None and (removal := find_removed(db, path)):
        spot = removal.spot
    if spot.folder is not None:
        raise Conflict(f"{shown(path)} is a folder; name a file in it")
    if spot.file is None:
        raise NotFound(missing(path).message)
    return spot.file


@in_one_transaction
def policy(db: sqlite3.Connection, query: Policy) -> Policies:
    """Return the effective replication factor, retention and free quota of a path."""
    spot = find(db, query.path)
    if rejected := check_ancestors(spot):
        raise Conflict(rejected.message)
    copies, keep_ms, room = rules_of(spot.chain if spot.folder is None else [*spot.chain, spot.folder])
    if room is not None and spot.file is not None:
        room += current(db, spot.file).size_bytes
    return Policies(copies, keep_ms, room, enabled_level(db))


@in_one_transaction
def open_file(db: sqlite3.Connection, query: Open, readable: Readable = None) -> Opened:
    """Return the metadata and segments of a file version. Raises NotFound, Conflict."""
    spot = find(db, query.path)
    if spot.folder is not None:
        raise Conflict(f"{shown(query.path)} is a folder; name a file in it")
    file = spot.file
    if file is None:
        if query.version is None:
            raise NotFound(missing(query.path).message)
        file = file_at(db, query.path)
    owner = owner_of(db, file, query.version)
    row = db.execute(_OPEN, (owner, query.version)).fetchone()
    if row is None or (query.version is not None and not may_read(db, owner, query.version, readable)):
        raise NotFound(
            f"{shown(query.path)} has no stored version {query.version}; `raftos fs log` lists its versions"
        )
    version, size_bytes, sha256, modified_ms, group, content, headers = row
    segments = pieces_of(db, content)
    return Opened(
        path=query.path,
        version=version,
        size_bytes=size_bytes,
        sha256=sha256,
        modified_ms=modified_ms,
        group=group,
        content=content,
        segments=segments,
        headers=decode_headers(headers),
        version_id=version_id(version, content, enabled_level(db)),
    )


def pieces_of(db: sqlite3.Connection, content: int) -> list[Piece]:
    """Return the segments of a content in order; for a multipart content, those of its parts."""
    first = content << SEGMENT_BITS
    found = db.execute(_SEGMENTS, (first, first + (1 << SEGMENT_BITS))).fetchall()
    return [
        Piece(number >> SEGMENT_BITS, number % (1 << SEGMENT_BITS), held_bytes)
        for number, held_bytes in found or db.execute(_JOINED, (content,))
    ]


@in_one_transaction
def segment(db: sqlite3.Connection, query: Segment) -> SegmentChunks:
    """Return the hashes, placement groups and sizes of a segment's chunks. Raises NotFound."""
    number = query.content << SEGMENT_BITS | query.number
    row = db.execute(_SEGMENT, (number,)).fetchone()
    if row is None:
        raise NotFound("this version of the file was deleted; open the file again")
    size_bytes, blob = row
    hashes = hashes_in(blob)
    groups = [db.execute(_CHUNK, (name,)).fetchone()[0] for name in hashes]
    return SegmentChunks(size_bytes, hashes, groups, tuple(stored_sizes(db, number, enabled_level(db))))


def only_chunk(db: sqlite3.Connection, piece: Piece) -> bytes | None:
    """Return the hash of the only chunk in the file segment `piece`; None unless it has exactly one."""
    row = db.execute(_SEGMENT, (piece.content << SEGMENT_BITS | piece.number,)).fetchone()
    if row is None:
        return None
    _, blob = row
    names = hashes_in(blob)
    return names[0] if len(names) == 1 else None


def begun_file(db: sqlite3.Connection, query: Begun) -> BegunFile:
    """Return an incomplete multipart upload. Raises NotFound."""
    found = begun(db, query.upload)
    if found is None:
        raise NotFound("the multipart upload has expired, or was completed or aborted; start a new upload")
    return found


def uploads(
    db: sqlite3.Connection, query: Uploads, visible: Callable[[str], bool] = lambda _path: True
) -> BegunFiles:
    """Return a page of the incomplete multipart uploads under a prefix whose paths are `visible`."""
    after = max((query.after, query.after_content), (query.prefix, 0))
    with closing(db.execute(_UPLOADS, after)) as rows:
        found = takewhile(lambda each: each.path.startswith(query.prefix), begun_in(rows))
        return BegunFiles(list(islice((each for each in found if visible(each.path)), query.limit)))


def upload_path(db: sqlite3.Connection, content: int) -> str | None:
    """The path of the incomplete multipart upload with this content id."""
    row = db.execute("SELECT path FROM file_joins WHERE content = ?", (content,)).fetchone()
    return row[0] if row else None


def parts(db: sqlite3.Connection, query: Parts) -> FileParts:
    """Return a page of the parts of a multipart content."""
    rows = db.execute(_PARTS, (query.content, query.after, query.limit))
    return FileParts(list(parts_in(rows)))


@in_one_transaction
def needed(db: sqlite3.Connection, query: Needed) -> NeededChunks:
    """Return those of the given chunks that a file or an upload still references."""
    rows = [(name, db.execute(_CHUNK, (name,)).fetchone()) for name in hashes_in(query.hashes)]
    known = [(name, row) for name, row in rows if row]
    return NeededChunks([NeededChunk(name, group, revision > 0) for name, (group, revision) in known])


def chunks(db: sqlite3.Connection, query: Chunks) -> StoredChunks:
    """Return a page of a placement group's stored chunks."""
    # Without `after_hash`, use a value that sorts after every hash, so that the page starts at the next
    # revision.
    after = query.after_hash or b"\xff" * 33
    rows = db.execute(_CHUNKS, (query.group, query.after_revision, after, query.limit))
    return StoredChunks([StoredChunk(*row) for row in rows])


def groups_in_use(db: sqlite3.Connection) -> set[int]:
    """Return the placement groups that have at least one stored chunk."""
    found: set[int] = set()
    number = -1
    while (row := db.execute(_NEXT_GROUP, (number,)).fetchone())[0] is not None:
        [number] = row
        found.add(number)
    return found


def any_chunk(db: sqlite3.Connection) -> bool:
    """Return whether the state references any chunk."""
    return db.execute("SELECT 1 FROM file_chunks LIMIT 1").fetchone() is not None


def has_second_segment(db: sqlite3.Connection, upload: bytes) -> bool:
    """Return whether an upload in progress has claimed more than one segment."""
    row = db.execute(_UPLOAD, (upload,)).fetchone()
    return bool(row and db.execute(_SEGMENT, (row[0] << SEGMENT_BITS | 1,)).fetchone())


def claimed_chunks(db: sqlite3.Connection, upload: bytes) -> list[bytes]:
    """Return the hashes of the chunks reserved for an upload, in order; empty if the upload is unknown."""
    row = db.execute(_UPLOAD, (upload,)).fetchone()
    if row is None:
        return []
    segments = db.execute(f"{_HASHES} ORDER BY id", (row[0] << SEGMENT_BITS, (row[0] + 1) << SEGMENT_BITS))
    return [name for (blob,) in segments for name in hashes_in(blob)]


_OPEN_SEGMENTS = """
SELECT hashes FROM file_uploads CROSS JOIN file_segments ON id = (content << ?) + max(segments - 1, 0)
"""
_CHUNK_BYTES = "SELECT bytes FROM file_chunks WHERE hash = ?"


def uploading(db: sqlite3.Connection, chunks: set[bytes]) -> dict[bytes, int]:
    """The sizes of those chunks that are in the last segment of an upload in progress."""
    claimed = (name for (blob,) in db.execute(_OPEN_SEGMENTS, (SEGMENT_BITS,)) for name in hashes_in(blob))
    return {name: db.execute(_CHUNK_BYTES, (name,)).fetchone()[0] for name in chunks.intersection(claimed)}


def claimed_segment(db: sqlite3.Connection, upload: bytes, number: int) -> list[tuple[bytes, int, int]]:
    """Return the hash, placement group and size of each chunk in one segment of a plain upload."""
    row = db.execute(f"{_UPLOAD} AND segments > ?", (upload, number)).fetchone()
    return [] if row is None else segment(db, Segment(row[0], number)).chunks()


def moved_chunks(db: sqlite3.Connection, upload: bytes) -> dict[int, list[bytes]]:
    """Return an upload's chunks whose replica nodes changed since it began, by placement group.

    The result is usually empty.
    """
    row = db.execute(_UPLOAD, (upload,)).fetchone()
    if row is None:
        return {}
    [content] = row
    moved = {number for (number,) in db.execute(_MOVED, (content >> ID_BITS,))}
    found: dict[int, list[bytes]] = {}
    if moved:
        segments = db.execute(_HASHES, (content << SEGMENT_BITS, (content + 1) << SEGMENT_BITS))
        for name in dict.fromkeys(name for (blob,) in segments for name in hashes_in(blob)):
            group, _ = db.execute(_CHUNK, (name,)).fetchone()
            if group in moved:
                found.setdefault(group, []).append(name)
    return found


def groups(db: sqlite3.Connection, query: Groups) -> AllGroups:
    """Return the placement groups that have changed since a revision, with their replica nodes."""
    return AllGroups(
        [
            GroupHolders(number, copies_of(number), decode_members(holders), decode_members(former), revision)
            for number, holders, former, revision in db.execute(_GROUPS, (query.after_revision,))
        ]
    )


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the file maintenance commands that the leader should propose at `now_ms`.

    The commands delete the oldest expired versions, trash entries and uploads, and raise the replication
    factor of chunks that need more replicas.
    """
    rows = (
        row
        for query in (_EXPIRED_UPLOADS, _DUE)
        for row in db.execute(query, (now_ms, MAX_EXPIRED_PER_ROUND))
    )
    found = [number for (number,) in rows]
    expiries = [Expire(tuple(found[at : at + MAX_EXPIRED])) for at in range(0, len(found), MAX_EXPIRED)]
    return [*expiries, *replication_due(db)]
