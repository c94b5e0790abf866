"""The apply functions of the users' file commands. Each validates everything before it writes.

Whether the content comes from an upload, another file or an old version, a new version is written in the same
two steps: `check_target`, then `write`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from raftos.levels import FILE_HISTORY_SINCE, FOLDER_CONDITION_SINCE, INODES_SINCE
from raftos.state.command import Event, Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files import trash_copy
from raftos.state.domains.files.bucket_retention import record_choice, retention_ms
from raftos.state.domains.files.charges import charge_write, check_retained, release
from raftos.state.domains.files.conditions import Expected, is_expected, version_number
from raftos.state.domains.files.contents import add_content_reference, seal, wrong_upload_kind
from raftos.state.domains.files.empty_folders import delete_empty_folder, prune, restore_ancestors
from raftos.state.domains.files.history import link_predecessor, owner_of
from raftos.state.domains.files.moves import record_file_return, record_folder_return, record_move
from raftos.state.domains.files.multipart_types import Written
from raftos.state.domains.files.past import Readable, location_of, may_read, under
from raftos.state.domains.files.replication import replicate_content, replicate_folder
from raftos.state.domains.files.retention import (
    EMPTY_FOLDER,
    FILE,
    FOLDER,
    add_version,
    current,
    date_deletion,
    remove_from_trash,
    retain_file,
    retain_folder,
    supersede,
)
from raftos.state.domains.files.spec import OLD_BYTES, parts_of
from raftos.state.domains.files.status import folder_status, status_of
from raftos.state.domains.files.tree import (
    ROOT,
    Folder,
    Ids,
    Spot,
    add_totals,
    check_ancestors,
    check_room,
    find,
    find_in,
    folder_of,
    inode_of,
    is_empty,
    link,
    make_folder,
    make_folders,
    missing,
    rules_of,
    unlink,
)
from raftos.state.domains.files.types import (
    INHERITED,
    Commit,
    Copy,
    FileMoved,
    FileRemoved,
    FileWritten,
    FolderMade,
    Kind,
    Loosen,
    Loosened,
    Mkdir,
    Move,
    Moved,
    Remove,
    Removed,
    Restore,
    Set,
)
from raftos.state.limits import shown

Tidy = Callable[[sqlite3.Connection, list[Folder], Context], None]
"""Handles the folders that an entry has left: `prune` or `keep_parent`."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode


def encode_headers(headers: dict[str, str]) -> bytes:
    """Encode a file's headers for storage; empty bytes if there are none, as for most files."""
    return _encode(headers) if headers else b""


def decode_headers(headers: bytes) -> dict[str, str]:
    return _decode(headers) if headers else {}


# Writing a new version of a file, from an upload or by copying

_UPLOAD = """
SELECT content, segments, bytes FROM file_uploads JOIN file_contents ON id = content WHERE upload = ?
"""
_OF_VERSION = """
SELECT version, content, bytes, lower(hex(sha256)), headers
FROM file_versions JOIN file_contents ON id = content
WHERE file = ?1 AND (version = ?2 OR ?2 IS NULL) ORDER BY version DESC LIMIT 1
"""
_TRASHED = "SELECT id, kind, subject FROM file_trash WHERE path = ? ORDER BY id DESC LIMIT 10"


class Content(NamedTuple):
    """The content and headers of a version that is about to be written."""

    number: int
    size_bytes: int
    sha256: str
    headers: bytes


def check_target(
    db: sqlite3.Connection, spot: Spot, expect_version: Expected, size_bytes: int
) -> Rejected | None:
    """Reject a write to `spot` if its path is blocked, its version is unexpected, or a quota is exceeded."""
    if rejected := check_ancestors(spot):
        return rejected
    if spot.folder is not None:
        return Rejected("conflict", f"{shown(spot.path)} is a folder; a file needs another name")
    version, content, before = (0, 0, 0) if spot.file is None else current(db, spot.file)
    if not is_expected(expect_version, version, content):
        number = version_number(expect_version)
        if number == version:
            return Rejected("conflict", f"{shown(spot.path)} has been replaced by another file")
        actual = f"is at version {version}" if version else "does not exist"
        expected = f"not at version {number}" if number else "but was expected not to exist"
        return Rejected("conflict", f"{shown(spot.path)} {actual}, {expected}")
    return check_room(db, spot.chain, size_bytes - before)


def write(
    db: sqlite3.Connection,
    spot: Spot,
    content: Content,
    author: str,
    context: Context,
    event: Event | None = None,
    *,
    by_s3: bool = False,
) -> Written:
    """Write `content`, whose reference count the caller has raised, as the next file version at `spot`."""
    ids = Ids(context)
    chain = make_folders(db, spot, ids, context)
    version, more_bytes = add_to(db, chain, spot, content, author, ids, context, event, by_s3=by_s3)
    add_totals(db, chain, int(spot.file is None), more_bytes)
    return Written(spot.path, version, content.size_bytes, content.sha256)


def add_to(
    db: sqlite3.Connection,
    chain: list[Folder],
    spot: Spot,
    content: Content,
    author: str,
    ids: Ids,
    context: Context,
    event: Event | None = None,
    *,
    by_s3: bool = False,
) -> tuple[int, int]:
    """Add a version to a file whose folder exists, without updating its ancestors' file and byte counts.

    Returns the new version number and the change in the file's size in bytes.
    """
    if spot.file is None:
        (file, version) = _create_file(db, chain, spot, ids, context, by_s3=by_s3)
        before = 0
    else:
        file = spot.file
        keep_ms = retention_ms(db, chain, context, by_s3=by_s3)
        version, before = supersede(db, spot.path, file, keep_ms, context)
    if version:
        charge_write(db, spot.path, file, content.number, context)
    add_version(db, file, version + 1, content.number, author, context, content.headers)
    context.emit(event or FileWritten(spot.path, version + 1))
    return version + 1, content.size_bytes - before


def _create_file(
    db: sqlite3.Connection, chain: list[Folder], spot: Spot, ids: Ids, context: Context, *, by_s3: bool
) -> tuple[int, int]:
    """Create a file at an unused path; return its id, and the highest version that the path has had."""
    deleted = deleted_files(db, spot.path, context)
    last = max(deleted) if deleted else None
    inode = None
    if last is None or last.is_within:
        file = ids.mint()
        if last is not None:
            link_predecessor(db, file, last.file, last.version)
    else:
        file = last.file
        inode = ids.mint() if context.level >= INODES_SINCE else None
        record_file_return(db, spot.path, last.removal, context)
        remove_from_trash(db, last.removal, spot.path, context)
        supersede(db, spot.path, file, retention_ms(db, chain, context, by_s3=by_s3), context)
    link(db, chain[-1].number, spot.name, file, context, inode)
    return file, max(each.version for each in deleted) if deleted else 0


class _DeletedFile(NamedTuple):
    removal: int
    file: int
    version: int
    is_within: bool


def deleted_files(db: sqlite3.Connection, path: str, context: Context) -> list[_DeletedFile]:
    """Return the latest files deleted at `path`, either directly or along with an ancestor folder."""
    found = []
    for number, kind, file in db.execute(_TRASHED, (path,)).fetchall():
        if kind == FILE:
            found.append(_DeletedFile(number, file, current(db, file).version, is_within=False))
            break
    above = path
    while context.level >= FILE_HISTORY_SINCE and (above := above.rpartition("/")[0]):
        for number, kind, folder in db.execute(_TRASHED, (above,)).fetchall():
            if kind == FOLDER and (file := find(db, path.removeprefix(above), folder).file) is not None:
                found.append(_DeletedFile(number, file, current(db, file).version, is_within=True))
                break
    return found


def apply_commit(db: sqlite3.Connection, command: Commit, context: Context) -> Result:
    """Complete an upload, and write its content as the next version of the file."""
    upload = db.execute(_UPLOAD, (command.upload,)).fetchone()
    if upload is None:
        return Rejected(
            "not_found",
            reworded("no_upload", "the upload has expired or was already committed; upload the file again"),
        )
    number, segments, size_bytes = upload
    if segments <= 0:
        return Rejected("conflict", wrong_upload_kind(segments))
    if size_bytes != command.size_bytes:
        return Rejected(
            "conflict",
            reworded(
                "file_size",
                "the upload has {claimed} bytes, but the file's size is given as {size}; upload the "
                "file again",
                claimed=size_bytes,
                size=command.size_bytes,
            ),
        )
    spot = find(db, command.path)
    rejected = check_target(db, spot, command.expect_version, size_bytes)
    if rejected := rejected or check_retained(db, spot.path, size_bytes, context):
        return rejected
    seal(db, number, segments, command.sha256, context)
    content = Content(number, size_bytes, command.sha256, encode_headers(command.headers))
    return Ok(write(db, spot, content, command.author, context, by_s3=bool(command.by_s3)))


def apply_copy(db: sqlite3.Connection, command: Copy, context: Context) -> Result:
    """Write a version's content as the next version of another path. Both share the chunks."""
    content = source_content(db, find(db, command.path), command.version, context, under(command.readable))
    if isinstance(content, Rejected):
        return content
    target = find(db, command.to)
    rejected = check_target(db, target, command.expect_version, content.size_bytes)
    if rejected := rejected or check_retained(db, target.path, content.size_bytes, context):
        return rejected
    if command.headers is not None:
        content = content._replace(headers=encode_headers(command.headers))
    return Ok(write_copy(db, target, content, command.author, context, by_s3=bool(command.by_s3)))


def source_content(
    db: sqlite3.Connection, source: Spot, wanted: Expected, context: Context, readable: Readable = None
) -> Content | Rejected:
    """Return the content of the version to copy, by default the newest."""
    if source.folder is not None:
        return Rejected("conflict", f"{shown(source.path)} is a folder; copy the files in it")
    if source.file is None:
        return missing(source.path)
    version = version_number(wanted)
    content = content_of(db, source.file, version, context, readable)
    if content is None or not is_expected(wanted, version or 0, content.number):
        return _no_version(source.path, wanted)
    return content


def write_copy(
    db: sqlite3.Connection,
    spot: Spot,
    content: Content,
    author: str,
    context: Context,
    *,
    by_s3: bool = False,
) -> Written:
    """Write another file's content as the next version at `spot`."""
    add_content_reference(db, content.number)
    replicate_content(db, content.number, spot.chain, context)
    return write(db, spot, content, author, context, by_s3=by_s3)


def content_of(
    db: sqlite3.Connection, file: int, version: int | None, context: Context, readable: Readable = None
) -> Content | None:
    """Return the content of a file's version, by default the newest; None unless stored and readable."""
    owner = owner_of(db, file, version, context.level)
    row = db.execute(_OF_VERSION, (owner, version)).fetchone()
    if row is None or not may_read(db, owner, row[0], readable, context.level):
        return None
    return Content(*row[1:])


def _no_version(path: str, version: Expected) -> Rejected:
    return Rejected(
        "not_found",
        reworded(
            "no_version",
            "{path} has no stored version {version}; `raftos fs log` lists its versions",
            path=shown(path),
            version=version,
        ),
    )


# Commands that create folders and change their settings


def apply_mkdir(db: sqlite3.Connection, command: Mkdir, context: Context) -> Result:
    """Create a folder and its ancestors, or make an existing folder persist when empty."""
    spot = find(db, command.path)
    if rejected := check_ancestors(spot):
        return rejected
    if spot.file is not None:
        return Rejected("conflict", f"{shown(command.path)} is a file; the folder needs another name")
    if spot.folder is None:
        ids = Ids(context)
        chain = make_folders(db, spot, ids, context, lasting=command.keep_parents is not False)
        folder = make_folder(db, chain[-1].number, spot.name, ids, context, lasting=True)
        if command.keep_ms is not None:
            db.execute(_KEEP, (command.keep_ms, folder.number))
            folder.keep_ms = command.keep_ms
            record_choice(db, folder.number, context, is_chosen=len(chain) > 1)
        context.emit(FolderMade(command.path))
        return Ok(folder_status(command.path, [*chain, folder], context.wall_of(context.time_ms)))
    if not spot.folder.lasting:
        db.execute(_LAST, (spot.folder.number,))
    return Ok(status_of(db, command.path))


def apply_loosen(db: sqlite3.Connection, command: Loosen, context: Context) -> Result:
    """Make a folder without a policy implicit again, and delete it if it is empty."""
    spot = find(db, command.path)
    if spot.folder is None:
        return missing(command.path)
    folder = spot.folder
    if folder.number != ROOT and (folder.copies, folder.keep_ms, folder.quota_bytes) == (None, None, None):
        db.execute(_LOOSEN, (folder.number,))
        folder.lasting = 0
        prune(db, [*spot.chain, folder], context)
    return Ok(Loosened(command.path))


_LAST = "UPDATE file_folders SET lasting = 1 WHERE id = ?"
_LOOSEN = "UPDATE file_folders SET lasting = 0 WHERE id = ?"
_KEEP = "UPDATE file_folders SET keep_ms = ? WHERE id = ?"
_RETAINED = """
INSERT INTO file_quotas (path, quota, charged) VALUES (?1, ?2, 0) ON CONFLICT (path) DO UPDATE SET quota = ?2
"""
_POLICY = "UPDATE file_folders SET lasting = 1, copies = ?, keep_ms = ?, quota_bytes = ? WHERE id = ?"


def apply_set(
    db: sqlite3.Connection, command: Set, context: Context, *, is_chosen: bool | None = True
) -> Result:
    """Update a folder's replication factor, retention and quotas."""
    spot = find(db, command.path)
    if spot.file is not None:
        return Rejected("conflict", f"{shown(command.path)} is a file; only folders have a policy")
    if spot.folder is None:
        return missing(command.path)
    now = spot.folder
    pairs = (
        (now.copies, command.copies),
        (now.keep_ms, command.keep_ms),
        (now.quota_bytes, command.quota_bytes),
    )
    policy = [before if to is None else None if to == INHERITED else to for before, to in pairs]
    db.execute(_POLICY, (*policy, now.number))
    if command.keep_ms is not None:
        record_choice(db, now.number, context, is_chosen=is_chosen)
    if command.retained_quota_bytes is not msgspec.UNSET:
        db.execute(_RETAINED, (command.path, command.retained_quota_bytes))
    return Ok(status_of(db, command.path))


_RENUMBER = "UPDATE file_versions SET version = ? WHERE file = ? AND version = ?"
_RENAME = "UPDATE file_folders SET parent = ?, name = ? WHERE id = ?"


def _attach_folder(db: sqlite3.Connection, folder: Folder, spot: Spot, context: Context) -> None:
    """Insert `folder`, with its whole subtree, into the directory tree at the unused path `spot`."""
    chain = make_folders(db, spot, Ids(context), context)
    link(db, chain[-1].number, f"{spot.name}/", folder.number, context)
    db.execute(_RENAME, (chain[-1].number, spot.name, folder.number))
    add_totals(db, chain, folder.files, folder.size_bytes)


def _detach_folder(db: sqlite3.Connection, folder: Folder, spot: Spot, context: Context) -> None:
    """Unlink `folder` from its parent, and subtract its totals from its ancestors."""
    unlink(db, spot.chain[-1].number, f"{spot.name}/", context)
    add_totals(db, spot.chain, -folder.files, -folder.size_bytes)


def check_free(db: sqlite3.Connection, spot: Spot, more_bytes: int, beside: list[Folder]) -> Rejected | None:
    """Return a rejection if `spot` exists, lies below a file, or has no quota left for `more_bytes`.

    The quotas of the folders in `beside` are not checked, because their sizes already include `more_bytes`.
    """
    if rejected := check_ancestors(spot):
        return rejected
    if spot.exists:
        return Rejected("conflict", f"{shown(spot.path)} exists already; delete it, or take another path")
    return check_room(db, [each for each in spot.chain if each not in beside], more_bytes)


# Commands that move, delete and restore files and folders


def apply_move(db: sqlite3.Connection, command: Move, context: Context, tidy: Tidy = prune) -> Result:
    """Move a file or folder. `tidy` then handles the folders that it has left."""
    source = find(db, command.path)
    if not source.exists:
        return missing(command.path)
    if source.folder is not None and source.folder.number == ROOT:
        return Rejected(
            "conflict", reworded("move_root", "the root folder cannot be moved; move its contents instead")
        )
    folder, _, name = command.to.rpartition("/")
    if name and command.path == f"{folder}/{source.name}":
        # The destination is in the source's folder, as in most moves, so reuse the source's ancestor folders
        # instead of looking them up again.
        target = find_in(db, source.chain, command.to, name)
    else:
        target = find(db, command.to)
    if source.folder is not None and source.folder in target.chain:
        return Rejected(
            "conflict",
            reworded(
                "move_into_itself",
                "{path} cannot be moved into itself; choose a destination outside it",
                path=shown(command.path),
            ),
        )
    overwrites = command.replace and source.file is not None and target.file not in {None, source.file}
    free = target._replace(file=None) if overwrites else target
    more_bytes = _size_of(db, source) - (_size_of(db, target) if overwrites else 0)
    if rejected := check_free(db, free, more_bytes, source.chain):
        return rejected
    if trash_copy.is_needed(db, command.leave_copy, source, target, context):
        if rejected := trash_copy.check(db, source, context):
            return rejected
        trash_copy.leave(db, source, command.author, context)
    if source.folder is not None:
        _detach_folder(db, source.folder, source, context)
        _attach_folder(db, source.folder, free, context)
        replicate_folder(db, source.folder, free.chain, rules_of(source.chain).copies, context)
    else:
        _move_file(db, source, target, command.author, context)
    tidy(db, source.chain, context)
    record_move(db, command.path, command.to, context)
    kind = _kind(source)
    context.emit(FileMoved(command.path, command.to, kind))
    return Ok(Moved(command.to, kind))


def _move_file(db: sqlite3.Connection, source: Spot, target: Spot, author: str, context: Context) -> None:
    """Link a file at `target` instead of `source`. A file at `target` goes to the trash."""
    assert source.file is not None
    version, content, size_bytes = current(db, source.file)
    last_version = 0
    if target.file is not None:
        last_version = current(db, target.file).version
        trash_file(db, target, author, context)
    elif context.level >= FILE_HISTORY_SINCE:
        last_version = max((each.version for each in deleted_files(db, target.path, context)), default=0)
    # If another file existed at the destination path, give the moved file a higher version number than that
    # file had, so that a conditional write meant for the old file fails.
    if last_version:
        db.execute(_RENUMBER, (max(version, last_version + 1), source.file, version))
    inode = inode_of(db, source, context)
    unlink(db, source.chain[-1].number, source.name, context)
    chain = make_folders(db, target, Ids(context), context)
    link(db, chain[-1].number, target.name, source.file, context, inode)
    if chain != source.chain:
        add_totals(db, source.chain, -1, -size_bytes)
        add_totals(db, chain, 1, size_bytes)
    replicate_content(db, content, chain, context)


def _size_of(db: sqlite3.Connection, spot: Spot) -> int:
    if spot.folder is not None:
        return spot.folder.size_bytes
    return 0 if spot.file is None else current(db, spot.file).size_bytes


def trash_file(
    db: sqlite3.Connection,
    spot: Spot,
    author: str,
    context: Context,
    keep_ms: int | None = None,
    removal: int = 0,
) -> int:
    """Move a file to the trash and return its size; parent folders are kept even if now empty.

    `removal` is the id of the trash entry, by default the command's revision.
    """
    assert spot.file is not None
    keep_ms = retention_ms(db, spot.chain, context) if keep_ms is None else keep_ms
    size_bytes = retain_file(db, spot.path, spot.file, author, keep_ms, context, removal or context.revision)
    unlink(db, spot.chain[-1].number, spot.name, context)
    add_totals(db, spot.chain, -1, -size_bytes)
    return size_bytes


def apply_remove(db: sqlite3.Connection, command: Remove, context: Context, tidy: Tidy = prune) -> Result:
    """Move a file or folder to the trash. `tidy` then handles the folders that it has left."""
    spot = find(db, command.path)
    if spot.file is None and (spot.folder is None or command.only_file):
        return missing(command.path)
    if spot.folder is not None and spot.folder.number == ROOT:
        return Rejected("conflict", "the root folder cannot be deleted; delete what is in it")
    if spot.folder is None:
        if rejected := check_target(db, spot, command.expect_version, 0):
            return rejected
        files = 1
        keep_ms = retention_ms(db, spot.chain, context, by_s3=bool(command.by_s3))
        size_bytes = trash_file(db, spot, command.author, context, keep_ms)
    elif command.expect_version and context.level >= FOLDER_CONDITION_SINCE:  # A folder's version is 0.
        return Rejected("conflict", f"{shown(command.path)} is a folder, which has no version")
    else:
        folder = spot.folder
        empty = is_empty(db, folder.number)
        if not empty and not command.recursive:
            return Rejected("conflict", f"{shown(command.path)} is not empty; use `-r` to delete all of it")
        files = folder.files
        size_bytes = folder.size_bytes
        _detach_folder(db, folder, spot, context)
        if empty:
            delete_empty_folder(db, [*spot.chain, folder], context, by_s3=bool(command.by_s3))
        else:
            keep_ms = retention_ms(db, [*spot.chain, folder], context)
            retain_folder(db, spot.path, folder.number, size_bytes, keep_ms, context)
    tidy(db, spot.chain, context)
    context.emit(FileRemoved(command.path, _kind(spot)))
    return Ok(Removed(command.path, files, size_bytes))


class Removal(NamedTuple):
    """A file or folder in the trash, deleted either directly or with a folder above it."""

    number: int
    spot: Spot
    """The location of the deleted file or folder. If an ancestor folder was deleted, the location is relative
    to that ancestor.
    """

    @property
    def is_within(self) -> bool:
        """Whether it was deleted together with an ancestor folder."""
        return bool(self.spot.chain)


def find_removed(db: sqlite3.Connection, path: str) -> Removal | None:
    """Return the latest deletion of a path, or of a folder that contained it."""
    return max(_removals(db, path), key=lambda removal: removal.number, default=None)


def _removals(db: sqlite3.Connection, path: str) -> Iterator[Removal]:
    """Yield the last deletion of the path itself, and that of each ancestor folder that contained it."""
    parts = parts_of(path)
    for cut in range(len(parts), 0, -1):
        above = "/" + "/".join(parts[:cut])
        rest = "/" + "/".join(parts[cut:])
        for number, kind, subject in db.execute(_TRASHED, (above,)).fetchall():
            if cut == len(parts) and kind != EMPTY_FOLDER:
                file, folder = (subject, None) if kind == FILE else (None, folder_of(db, subject))
                yield Removal(
                    number, Spot(path=path, chain=[], missing=[], name=parts[-1], file=file, folder=folder)
                )
                break
            if kind == FOLDER and (spot := find(db, rest, subject)).exists:
                yield Removal(number, spot)
                break


def apply_restore(db: sqlite3.Connection, command: Restore, context: Context) -> Result:
    """Restore the last deletion at a path, or write an old version as a file's next one."""
    source = find(db, command.path)
    removal = None
    if command.version is None and source.exists and command.to is None:
        return Rejected(
            "conflict",
            reworded(
                "restore_exists",
                "{path} already exists; give a version, a time (--at) or another destination",
                path=shown(command.path),
            ),
        )
    if source.file is None or command.version is None:
        removal = find_removed(db, command.path)
        if removal is None:
            return Rejected(
                "not_found",
                reworded(
                    "nothing_to_restore",
                    "no deleted file or folder at {path} can be restored; if its files were deleted singly, "
                    "`raftos fs ls --deleted` lists them, and `raftos fs restore --at` restores them",
                    path=shown(command.path),
                ),
            )
        source = removal.spot
    target = find(db, command.to or command.path)
    if source.file is None:
        assert removal is not None
        return _restore_folder(db, command, removal, target, context)
    content = content_of(db, source.file, command.version, context, under(command.readable))
    if content is None:
        return _no_version(command.path, command.version)
    expected = 0 if command.to is not None else None
    if rejected := check_target(db, target, expected, content.size_bytes):
        return rejected
    add_content_reference(db, content.number)
    replicate_content(db, content.number, target.chain, context)
    write(db, target, content, command.author, context)
    restore_ancestors(db, target, context)
    return Ok(status_of(db, target.path))


def _restore_folder(
    db: sqlite3.Connection, command: Restore, removal: Removal, target: Spot, context: Context
) -> Result:
    """Attach a deleted folder at `target`, unless that exists or would exceed a quota."""
    folder = removal.spot.folder
    assert folder is not None
    if rejected := check_free(db, target, folder.size_bytes, []):
        return rejected
    # The deleted folder has the retention of the folders above it, whether they still exist or not.
    above = [*find(db, command.path).chain, *removal.spot.chain]
    source = removal.spot._replace(path=command.path, chain=above)
    if trash_copy.is_needed(db, command.leave_copy, source, target, context):
        if rejected := trash_copy.check(db, source, context):
            return rejected
        location = location_of(db, folder.number)
        assert location is not None
        date_deletion(db, trash_copy.leave(db, source, command.author, context), location.until.time_ms)
    record_folder_return(db, command.path, target.path, removal.number, context)
    if removal.is_within:
        _detach_folder(db, folder, removal.spot, context)
        release(db, (removal.spot.chain[0].number, 0), context, folder.size_bytes)
    else:
        remove_from_trash(db, removal.number, removal.spot.path, context)
    context.counts[OLD_BYTES] -= folder.size_bytes
    _attach_folder(db, folder, target, context)
    restore_ancestors(db, target, context)
    # The restored folder's former parent may be deleted, so the replication factor that it inherited is
    # unknown. Assume the lowest, 1.
    replicate_folder(db, folder, target.chain, 1, context)
    context.emit(FolderMade(target.path))
    return Ok(status_of(db, target.path))


def _kind(spot: Spot) -> Kind:
    return "folder" if spot.file is None else "file"
