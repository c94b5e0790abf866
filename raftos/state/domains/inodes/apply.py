"""Applies the commands that change inodes. Each raises its errors before it writes."""

from __future__ import annotations

import sqlite3

from raftos.errors import Conflict, NotFound, error_for
from raftos.levels import SYNC_METADATA_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files import (
    LINK_HEADER,
    MAX_MTIME_NS,
    OLD_BYTES,
    Attributes,
    AttributesChanged,
    Claim,
    Commit,
    FileMoved,
    Mkdir,
    Move,
    Remove,
    apply,
    groups_of,
    is_derived,
    trash_copy,
    tree,
    without_sync_metadata,
)
from raftos.state.domains.files.attributes import set_headers
from raftos.state.domains.files.contents import add_content_reference, apply_claim
from raftos.state.domains.files.moves import record_merge
from raftos.state.domains.files.replication import replicate_content
from raftos.state.domains.files.retention import drop_file, drop_version, find_version
from raftos.state.domains.inodes.locks import require_token
from raftos.state.domains.inodes.rows import inode_at, parent_of, subject_of
from raftos.state.domains.inodes.types import (
    ChangeInode,
    CreateFolder,
    Inode,
    InodeAttributes,
    InodeCommand,
    InodeResult,
    RenameInode,
    RestoreFolder,
    SaveInode,
    UnlinkInode,
)
from raftos.state.limits import shown

BACKUP_SUFFIXES = ("~", ".bak", ".orig", ".old")
"""An editor renames a file to such a backup before it writes a new one, so the history stays at the path."""

_NUMBER = "UPDATE file_entries SET inode = ? WHERE parent = ? AND name = ?"
_HAS_HISTORY = "SELECT 1 FROM file_versions WHERE file = ? LIMIT 1 OFFSET 1"
_SET_FOLDER = """
UPDATE file_folders SET mode = ifnull(?1, mode), mtime_ns = ifnull(?2, mtime_ns), uid = ifnull(?3, uid),
    gid = ifnull(?4, gid), changed_us = CASE WHEN ?2 IS NULL THEN changed_us END WHERE id = ?5
"""


def _require(result: Result | None) -> None:
    """Raise the error of a rejected result."""
    if isinstance(result, Rejected):
        raise error_for(result.code, result.message)


def _find(db: sqlite3.Connection, path: str, parent: int) -> tuple[tree.Spot, Inode | None]:
    """Resolve a path and its inode. Raises Conflict if its folder is not the inode `parent` (0: any)."""
    spot = tree.find(db, path)
    if parent and parent != parent_of(spot):
        raise Conflict(f"the folder of {shown(path)} was moved or deleted")
    return spot, inode_at(db, spot)


def _subject(db: sqlite3.Connection, command: InodeCommand) -> tuple[tree.Spot, Inode | None]:
    """Check a command's fencing token, and resolve its path and inode."""
    require_token(db, command.token)
    return _find(db, command.path, command.parent)


def _existing(db: sqlite3.Connection, command: InodeCommand, number: int = 0) -> tuple[tree.Spot, Inode]:
    """Resolve a command's path, which must exist and be the inode `number` (0: any)."""
    spot, inode = _subject(db, command)
    if inode is None:
        raise NotFound(tree.missing(command.path).message)
    if number not in {0, inode.number}:
        raise Conflict(f"{shown(command.path)} was replaced")
    return spot, inode


def _changed(inode: Inode | None, removed: Inode | None, context: Context) -> Ok:
    """Return the result of a command that has changed a folder's entries."""
    time_ns = min(tree.change_time_us(context) * 1000, MAX_MTIME_NS)
    return Ok(InodeResult(inode, removed.number if removed else 0, time_ns, context.revision))


def _headers(given: InodeAttributes) -> dict[str, str]:
    """Return the given attributes as the headers of a file version."""
    owner = {
        name: str(value) for name, value in (("uid", given.uid), ("gid", given.gid)) if value is not None
    }
    return Attributes(given.mode, given.mtime_ns).headers() | owner


def _set_attributes(
    db: sqlite3.Connection, spot: tree.Spot, given: InodeAttributes, context: Context
) -> None:
    if spot.folder is not None:
        db.execute(_SET_FOLDER, (given.mode, given.mtime_ns, given.uid, given.gid, spot.folder.number))
    elif spot.file is not None:
        set_headers(db, spot.file, _headers(given), context)


def apply_change(db: sqlite3.Connection, command: ChangeInode, context: Context) -> Result:
    """Set the mode, time or owner of a file or folder."""
    spot, _ = _existing(db, command, command.number)
    _set_attributes(db, spot, command.attributes, context)
    context.emit(AttributesChanged(command.path))
    return Ok(InodeResult(inode_at(db, spot), revision=context.revision))


def apply_mkdir(
    db: sqlite3.Connection, command: CreateFolder, context: Context, *, keep_parents: bool = True
) -> Result:
    """Create a folder with its attributes. Raises Conflict if the path exists."""
    if _subject(db, command)[1]:
        raise Conflict(f"{shown(command.path)} exists already")
    _require(apply.apply_mkdir(db, Mkdir(command.path, keep_parents=keep_parents), context))
    spot = tree.find(db, command.path)
    _set_attributes(db, spot, command.attributes, context)
    return _changed(inode_at(db, spot), None, context)


def apply_restore_folder(db: sqlite3.Connection, command: RestoreFolder, context: Context) -> Result:
    """Create a folder with its attributes and its policy."""
    created = apply_mkdir(db, command, context, keep_parents=False)
    _require(apply.apply_set(db, command.policy(), context, is_chosen=None))
    return created


def apply_save(db: sqlite3.Connection, command: SaveInode, context: Context) -> Result:
    """Commit an upload as a file's next version, unless another client has changed the file."""
    spot, before = _subject(db, command)
    if command.base and not (
        before and before.content == command.base and command.number in {0, before.number}
    ):
        raise Conflict(f"{shown(command.path)} was changed by another client")
    if not command.base and (before or subject_of(db, command.number) is not None):
        raise Conflict(f"{shown(command.path)} or its inode number exists already")
    previous = spot.file and apply.content_of(db, spot.file, None, context)
    stored = apply.decode_headers(previous.headers) if previous else {}
    headers = {name: value for name, value in stored.items() if not is_derived(name)}
    if context.level >= SYNC_METADATA_SINCE:
        headers = without_sync_metadata(headers)
    headers.pop(LINK_HEADER, None)
    headers |= _headers(command.attributes) | ({LINK_HEADER: "1"} if command.is_link else {})
    if not command.upload:
        _require(apply.check_target(db, spot, None, 0))
        group = groups_of(tree.rules_of(spot.chain).copies)[0]
        apply_claim(db, Claim(b"", 0, group, (), 0), context)
    commit = Commit(
        upload=command.upload,
        path=command.path,
        size_bytes=command.size_bytes,
        sha256=command.sha256,
        expect_version=None,
        author=command.author,
        headers=headers,
    )
    _require(apply.apply_commit(db, commit, context))
    if before is None or spot.file is None:
        return _changed(_give_number(db, command.path, command.number), None, context)
    if (
        command.drop_empty
        and not before.size_bytes
        and (empty := find_version(db, spot.file, before.version))
    ):
        drop_version(db, spot.file, empty, context)
    return Ok(InodeResult(inode_at(db, spot), revision=context.revision))


def _give_number(db: sqlite3.Connection, path: str, number: int) -> Inode | None:
    """Set the inode number of the file at `path`, unless `number` is 0, and return its inode."""
    spot = tree.find(db, path)
    if number:
        db.execute(_NUMBER, (number, spot.chain[-1].number, spot.name))
    return inode_at(db, spot)


def apply_unlink(db: sqlite3.Connection, command: UnlinkInode, context: Context) -> Result:
    """Delete a file or an empty folder. Its parent folder stays."""
    _, inode = _existing(db, command)
    version = 0 if command.is_folder else None
    removal = Remove(command.path, False, version, command.author, not command.is_folder)
    _require(apply.apply_remove(db, removal, context, tree.keep_parent))
    return _changed(None, inode, context)


def apply_rename(db: sqlite3.Connection, command: RenameInode, context: Context) -> Result:
    """Move a file or folder. A file that replaces another becomes that file's next version."""
    source, inode = _existing(db, command)
    target, replaced = _find(db, command.to, command.to_parent)
    if replaced and not (
        command.replace
        and replaced != inode
        and (source.file is None) == (target.file is None)
        and (target.folder is None or tree.is_empty(db, target.folder.number))
    ):
        raise Conflict(f"{shown(command.to)} exists already")
    if source.folder in target.chain:
        raise Conflict(f"{shown(command.path)} cannot be moved into itself")
    more_bytes = source.folder.size_bytes if source.folder else inode.size_bytes
    more_bytes -= replaced.size_bytes if replaced else 0
    _require(apply.check_free(db, target._replace(file=None, folder=None), more_bytes, source.chain))
    leaves_copy = trash_copy.is_needed(db, command.leave_copy, source, target, context)
    if source.file is not None:
        is_backup = target.name in [source.name + suffix for suffix in BACKUP_SUFFIXES]
        has_history = db.execute(_HAS_HISTORY, (source.file,)).fetchone() is not None
        if replaced or is_backup or (not has_history and apply.deleted_files(db, command.to, context)):
            retain = is_backup or has_history or leaves_copy
            _move_as_version(db, source, target, command.author, context, retain=retain)
            return _changed(_give_number(db, command.to, inode.number), replaced, context)
    elif replaced:
        if leaves_copy:  # The move must not be rejected once the empty folder is deleted.
            _require(trash_copy.check(db, source, context))
        apply.apply_remove(db, Remove(command.to), context, tree.keep_parent)
    move = Move(command.path, command.to, author=command.author, leave_copy=command.leave_copy)
    _require(apply.apply_move(db, move, context, tree.keep_parent))
    return _changed(inode_at(db, tree.find(db, command.to)), replaced, context)


def _move_as_version(
    db: sqlite3.Connection,
    source: tree.Spot,
    target: tree.Spot,
    author: str,
    context: Context,
    *,
    retain: bool,
) -> None:
    """Continue the target's history with the source's contents. `retain` puts the source in the trash."""
    assert source.file is not None
    content = apply.content_of(db, source.file, None, context)
    assert content is not None
    add_content_reference(db, content.number)
    replicate_content(db, content.number, target.chain, context)
    apply.write(db, target, content, author, context, FileMoved(source.path, target.path, "file"))
    if retain:
        apply.trash_file(db, source, author, context)
    else:
        merged = target.file or tree.find(db, target.path).file
        assert merged is not None
        record_merge(db, source.path, target.path, source.file, merged, context)
        tree.unlink(db, source.chain[-1].number, source.name, context)
        tree.add_totals(db, source.chain, -1, -content.size_bytes)
        context.counts[OLD_BYTES] += content.size_bytes
        drop_file(db, source.file, 1, context)
    tree.keep_parent(db, source.chain, context)
