"""The file namespace as mounts use it.

Every file and folder has an **inode number**, which follows it through writes and moves and ends with its
deletion. A command names a path, by which it is authorized, and the numbers that it expects there. After a
`conflict`, `inodes.lookup` finds a number's new path. A folder stays when these commands empty it.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import Denied, InvalidInput
from raftos.levels import INODES_SINCE, RESTORED_FOLDERS_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.files import (
    Author,
    Opened,
    Path,
    SetAttributes,
    Sha256,
    check_path,
    check_sha256,
    check_upload,
)
from raftos.state.domains.files.spec import LeaveCopyField
from raftos.state.domains.files.types import Set
from raftos.state.limits import check_count, check_integers, check_name, check_number

NEW_NUMBERS = range(2**52, 2**53)
"""A client picks a new file's number from these, so that it is known before the file is stored."""
EMPTY_SHA256 = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
MAX_OWNER = 2**32 - 2
MAX_LAYOUT_CHUNKS = 4_000
MAX_LOCKS = 10_000
"""The limit of the files that one mount locks, and of its ranges in one file."""
LOCK_TTL_MS = 15_000
LOCKS_LOST = "this mount was unresponsive and has lost its file locks; close the files that it had locked"

Number = Annotated[int, described("An inode number; 0 for any.", minimum=0)]


class LocksLost(Denied):
    """`LOCKS_LOST`, as a mount raises it. Members send it as `denied`, which the state hash covers."""


class Inode(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A folder, or the newest version of a file or link. `content` is the id of its contents."""

    number: int
    kind: Literal["file", "folder", "link"]
    mtime_ns: int
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size_bytes: int = 0
    version: int = 0
    content: int = 0
    sha256: str = ""


class InodeAttributes(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The attributes to change. The cluster does not use them for access control."""

    mode: int | None = None
    mtime_ns: int | None = None
    uid: int | None = None
    gid: int | None = None


class InodeCommand(Command, frozen=True, kw_only=True):
    since: ClassVar[int] = INODES_SINCE

    path: Path
    parent: Annotated[int, described("The inode number of the path's folder; 0 for any.", minimum=0)] = 0
    token: Annotated[int, described("The fencing token of `inodes.lock`, while locks are held.")] = 0
    author: Author = ""

    def validate(self) -> None:
        check_path(self.path)
        check_integers(self)


class ChangeInode(InodeCommand, frozen=True, kw_only=True, tag="inodes.change"):
    """Change attributes, without creating a version."""

    number: Number = 0
    attributes: Annotated[InodeAttributes, described("Omitted ones are unchanged.")] = InodeAttributes()

    def validate(self) -> None:
        InodeCommand.validate(self)
        SetAttributes(self.path, 0, self.attributes.mode, self.attributes.mtime_ns).validate()
        check_number("uid", self.attributes.uid or 0, 0, MAX_OWNER)
        check_number("gid", self.attributes.gid or 0, 0, MAX_OWNER)


class CreateFolder(ChangeInode, frozen=True, kw_only=True, tag="inodes.mkdir"):
    """Create a folder. Rejected with `conflict` if the path exists."""


class RestoreFolder(CreateFolder, frozen=True, kw_only=True, tag="inodes.restore_folder"):
    """Create a folder together with its policy. Rejected with `conflict` if the path exists."""

    since: ClassVar[int] = RESTORED_FOLDERS_SINCE

    copies: Annotated[int | None, described("The replication factor.")] = None
    keep_ms: Annotated[int | None, described("The retention of old versions and deleted files.")] = None
    quota_bytes: Annotated[int | None, described("The quota for the whole subtree, in bytes.")] = None

    def policy(self) -> Set:
        """Return the command that sets the folder's policy."""
        return Set(self.path, self.copies, self.keep_ms, self.quota_bytes)

    def validate(self) -> None:
        CreateFolder.validate(self)
        self.policy().validate()


class SaveInode(ChangeInode, frozen=True, kw_only=True, tag="inodes.save"):
    """Commit an upload as a file's next version, with the headers of the previous one.

    A new file gets `number`, which is from 2^52 to 2^53 - 1. Rejected as `files.commit` is.
    """

    base: Annotated[int, described("The file's content id; 0 if it must not exist.", minimum=0)] = 0
    upload: Annotated[bytes, described("The upload's id; empty for an empty file.")] = b""
    size_bytes: Annotated[int, described("The size of the file.", minimum=0)] = 0
    sha256: Sha256 = EMPTY_SHA256
    is_link: Annotated[bool, described("Whether the contents are the target of a symbolic link.")] = False
    drop_empty: Annotated[bool, described("Delete the previous version if it is empty.")] = False

    def validate(self) -> None:
        ChangeInode.validate(self)
        check_sha256(self.sha256)
        if self.upload or self.size_bytes:
            check_upload(self.upload)
        if self.number and not self.base and self.number not in NEW_NUMBERS:
            raise InvalidInput("the number of a new file must be from 2^52 to 2^53 - 1")


class UnlinkInode(InodeCommand, frozen=True, kw_only=True, tag="inodes.unlink"):
    """Delete a file or an empty folder."""

    is_folder: Annotated[bool, described("Whether the path must be a folder, or else a file.")] = False


class RenameInode(InodeCommand, frozen=True, kw_only=True, tag="inodes.rename"):
    """Move a file or folder atomically. A file that replaces another becomes that file's next version."""

    to: Annotated[str, described("The new path.", examples=["/docs/b.txt"])]
    to_parent: Annotated[int, described("The inode number of the new folder; 0 for any.", minimum=0)] = 0
    replace: Annotated[bool, described("Overwrite a file, or an empty folder.")] = False
    leave_copy: LeaveCopyField = msgspec.UNSET

    def validate(self) -> None:
        InodeCommand.validate(self)
        check_path(self.to, "new path")


class LockedRange(msgspec.Struct, frozen=True, order=True, forbid_unknown_fields=True):
    """The bytes from `start` through `end`. `flock` locks the byte -1."""

    start: int
    end: int
    exclusive: bool

    def conflicts_with(self, other: LockedRange) -> bool:
        return self.start <= other.end and other.start <= self.end and (self.exclusive or other.exclusive)


class LockInode(InodeCommand, frozen=True, kw_only=True, tag="inodes.lock"):
    """Replace the ranges that a mount has locked in a file, and renew all its locks for 15 seconds.

    Another mount can take an expired lock. Commands with the former holder's token are then `denied`.
    """

    holder: Annotated[str, described("A random secret that identifies the mount.", minLength=1)]
    number: Annotated[int, described("The file's inode number; 0 only renews.", minimum=0)] = 0
    ranges: Annotated[tuple[LockedRange, ...], described("Sorted, without overlaps.")] = ()
    sequence: Annotated[int, described("Rises with each request, so that a late one is ignored.")] = 0
    test: Annotated[bool, described("Only report a conflicting range.")] = False

    def validate(self) -> None:
        InodeCommand.validate(self)
        check_name("holder", self.holder, 64)
        check_count("ranges", len(self.ranges), 0, MAX_LOCKS)
        end = -2
        for each in self.ranges:
            check_number("start", each.start, end + 1, 2**63 - 1)
            check_number("end", each.end, each.start, 2**63 - 1)
            end = each.end


class InodeResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The resulting inode, the number of a deleted or replaced one, and the new time of changed folders."""

    inode: Inode | None = None
    removed: int = 0
    folder_mtime_ns: int = 0
    revision: int = 0


class InodeLock(msgspec.Struct, frozen=True, omit_defaults=True):
    """The mount's fencing token, or else another mount's conflicting range.

    Without `inode`, the file is not at the path, and a first lock is granted only if it was deleted.
    """

    token: int = 0
    blocker: LockedRange | None = None
    inode: Inode | None = None


class InodeQuery(Query, frozen=True):
    point: ClassVar[bool] = True
    min_level: ClassVar[int] = INODES_SINCE

    path: Path

    def validate(self) -> None:
        check_path(self.path)
        check_integers(self)


class LookupInode(InodeQuery, frozen=True, tag="inodes.lookup"):
    """Find the inode with this number; if there is none, the one at the path."""

    number: Number = 0


class LocatedInode(msgspec.Struct, frozen=True):
    """A path, its inode if any, and the number of its folder if that exists."""

    path: str
    inode: Inode | None
    parent: int | None


class ListInodes(InodeQuery, frozen=True, tag="inodes.list"):
    """List a folder, a page at a time."""

    point: ClassVar[bool] = False

    after: Annotated[str, described("The `next` of the previous page.")] = ""


class Inodes(msgspec.Struct, frozen=True):
    """The folder's number, and a page of its entries by name."""

    folder: int
    entries: dict[str, Inode]
    next: str | None = None


class OpenContent(InodeQuery, frozen=True, tag="inodes.open"):
    """Open the contents of a retained version as version 0, even if its file has left the path."""

    content: Annotated[int, described("The content id.", minimum=0)]
    proof: Annotated[
        str | msgspec.UnsetType, described("For a job's launcher: shows that it is an input of the job.")
    ] = msgspec.UNSET


class GetLayout(OpenContent, frozen=True, tag="inodes.layout"):
    """List the chunks of the contents that `inodes.open` finds."""


class ChunkLayout(msgspec.Struct, frozen=True):
    """The hash and size of each chunk; empty if there are more than 4,000."""

    hashes: list[bytes]
    sizes: list[int]


ANSWERS: Answers = {
    **dict.fromkeys((ChangeInode, CreateFolder, SaveInode, UnlinkInode, RenameInode), InodeResult),
    RestoreFolder: InodeResult,
    LockInode: InodeLock,
    LookupInode: LocatedInode,
    ListInodes: Inodes,
    OpenContent: Opened,
    GetLayout: ChunkLayout,
}
