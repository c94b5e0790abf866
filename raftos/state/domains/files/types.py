"""A tree of folders and versioned files.

The state holds names, versions and chunk references (`chunk_types.py`); the bytes are on the members' disks.

**Versions.** Each commit, copy, restore and deletion gives a file its next version. A new file at the path of
a deleted one continues that file's version numbers. Old versions and deleted files are retained for the
`keep_ms` of their folder. `expect_version` makes a write conditional (`conditions.py`).

**Folders** are created implicitly with their first file, and such folders are deleted with their last. A
folder has a policy: replication factor, retention and quota. Unset values are inherited from its parent.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import FILE_HISTORY_SINCE, FILES_SINCE, OWN_PURGE_SINCE, S3_KEYS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.domains.files.attribute_types import Attributes, SetAttributes
from raftos.state.domains.files.bucket_types import ANSWERS as BUCKET_ANSWERS
from raftos.state.domains.files.bucket_types import ExpireFile
from raftos.state.domains.files.bundle_types import ANSWERS as BUNDLE_ANSWERS
from raftos.state.domains.files.chunk_types import ANSWERS as HOLDING_ANSWERS
from raftos.state.domains.files.chunk_types import Upload, check_upload
from raftos.state.domains.files.conditions import ExpectVersion, VersionId, check_expected, condition_level
from raftos.state.domains.files.copy_types import ANSWERS as COPY_ANSWERS
from raftos.state.domains.files.multipart_types import ANSWERS as PART_ANSWERS
from raftos.state.domains.files.multipart_types import Written
from raftos.state.domains.files.purge_types import ANSWERS as PURGE_ANSWERS
from raftos.state.domains.files.restore_types import ANSWERS as RESTORE_ANSWERS
from raftos.state.domains.files.spec import (
    MAX_COPIES,
    MAX_KEEP_MS,
    MAX_SEGMENTS,
    SEGMENT_BYTES,
    Author,
    ByS3,
    Headers,
    LeaveCopyField,
    Path,
    ReadableField,
    Sha256,
    check_file,
    check_headers,
    check_path,
    check_sha256,
    path_level,
)
from raftos.state.features import since as since_level
from raftos.state.limits import check_number

INHERITED = -1
"""The value of a folder setting (replication factor, retention or quota) that means "inherit from the parent
folder".
"""

VersionNumber = Annotated[int | None, described("The version; the newest one by default.", minimum=1)]


def _check_version(version: int | None) -> None:
    if version is not None:
        check_number("version", version, 1)


def _check_path(request: Loosen | Stat | Policy) -> None:
    check_path(request.path)


# Commands that change files and folders through the Raft log


class Commit(Command, frozen=True, tag="files.commit"):
    """Create a file from an upload whose chunks are synced by a majority of their replicas.

    Parent folders are created. Rejected with `not_found` without the upload, and with `conflict` when the
    file does not have `expect_version`, when the size is not that of the upload, or when a folder blocks the
    path; with `limit_reached` when a folder would exceed its quota.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    path: Path
    size_bytes: Annotated[int, described("The size of the file.", minimum=0)]
    sha256: Sha256
    expect_version: ExpectVersion = None
    author: Author = ""
    headers: Headers = msgspec.field(default_factory=dict)
    by_s3: ByS3 = msgspec.UNSET

    def value_level(self) -> int:
        return max(path_level(self.path), condition_level(self.expect_version))

    def validate(self) -> None:
        check_upload(self.upload)
        check_file(self.path)
        check_number("size_bytes", self.size_bytes, 0, SEGMENT_BYTES * MAX_SEGMENTS)
        check_sha256(self.sha256)
        check_expected(self.expect_version)
        check_headers(self.headers)


class Mkdir(Command, frozen=True, tag="files.mkdir"):
    """Create a folder and its parents. The folder, new or existing, then persists when empty.

    Rejected with `conflict` when a file blocks the path.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    keep_ms: Annotated[
        int | None,
        described(
            "The retention of old versions and deleted files, if the folder is new. At the top level, 0 "
            "applies only to S3 clients.",
            minimum=0,
        ),
    ] = None
    keep_parents: Annotated[
        bool | msgspec.UnsetType,
        since_level(S3_KEYS_SINCE),
        described("Whether new parents also persist when empty; true by default."),
    ] = msgspec.UNSET

    def value_level(self) -> int:
        return path_level(self.path)

    def validate(self) -> None:
        check_path(self.path)
        if self.keep_ms is not None:
            check_number("keep_ms", self.keep_ms, 0, MAX_KEEP_MS)


class Loosen(Command, frozen=True, tag="files.loosen"):
    """Make a folder implicit again, so that it is deleted as soon as it is empty.

    This reverses `files.mkdir`. A folder with a policy of its own stays. Rejected with `not_found`.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path

    def value_level(self) -> int:
        return path_level(self.path)

    validate = _check_path


class Move(Command, frozen=True, tag="files.move"):
    """Move a file or folder atomically.

    Rejected with `not_found`, and with `conflict` when the new path exists (a file is overwritten if
    `replace` is set, and counts as deleted) or when a folder would move into itself; `limit_reached` by
    quota.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    to: Annotated[str, described("The new path.", examples=["/docs/b.txt"])]
    replace: Annotated[bool, described("Overwrite a file at the new path.")] = False
    author: Author = ""
    leave_copy: LeaveCopyField = msgspec.UNSET

    def value_level(self) -> int:
        return path_level(self.path, self.to)

    def validate(self) -> None:
        check_path(self.path)
        check_path(self.to, "new path")


class Copy(Command, frozen=True, tag="files.copy"):
    """Copy a file as the next version of another path, without copying its chunks.

    Rejected with `not_found`, with `conflict` as `files.commit`, and with `limit_reached` by quota.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    to: Annotated[str, described("The path of the copy.", examples=["/docs/b.txt"])]
    version: Annotated[
        int | str | None, described("The number or id of the version; the newest by default.", examples=[1])
    ] = None
    expect_version: ExpectVersion = None
    author: Author = ""
    headers: Annotated[
        dict[str, str] | None, described("The headers of the copy; defaults to those of the source.")
    ] = None
    readable: ReadableField = msgspec.UNSET
    by_s3: ByS3 = msgspec.UNSET

    def value_level(self) -> int:
        return max(path_level(self.path, self.to), condition_level(self.version, self.expect_version))

    def validate(self) -> None:
        check_file(self.path)
        check_file(self.to, "new path")
        check_expected(self.version, "version", 1)
        check_expected(self.expect_version)
        check_headers(self.headers or {})


class Remove(Command, frozen=True, tag="files.remove"):
    """Delete a file, or an empty folder; with `recursive` a folder with its contents.

    `files.restore` can restore it during the retention period. Rejected with `not_found`, and with `conflict`
    when the folder is not empty or the file not at `expect_version`.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    recursive: Annotated[bool, described("Delete folders that are not empty, too.")] = False
    expect_version: ExpectVersion = None
    author: Author = ""
    only_file: Annotated[bool, described("Reject a folder with `not_found`.")] = False
    by_s3: ByS3 = msgspec.UNSET

    def value_level(self) -> int:
        return max(path_level(self.path), condition_level(self.expect_version))

    def validate(self) -> None:
        check_path(self.path)
        check_expected(self.expect_version)


class Restore(Command, frozen=True, tag="files.restore"):
    """Restore the most recent deletion at a path, or an old version of a file.

    Rejected with `not_found` if nothing restorable is retained, with `conflict` if the path is blocked.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    version: VersionNumber = None
    to: Annotated[str | None, described("The destination; defaults to the same path.")] = None
    author: Author = ""
    readable: ReadableField = msgspec.UNSET
    leave_copy: LeaveCopyField = msgspec.UNSET

    def value_level(self) -> int:
        return path_level(self.path, self.to or "")

    def validate(self) -> None:
        check_path(self.path)
        _check_version(self.version)
        if self.to is not None:
            check_path(self.to, "new path")


class Drop(Command, frozen=True, tag="files.drop"):
    """Permanently delete a version that fsck lists as lost. Dropping the newest one deletes the file.

    The command does not check that the contents are lost. Rejected with `not_found`, and with `conflict`
    if it is the newest version and the file has moved.
    """

    since: ClassVar[int] = FILE_HISTORY_SINCE

    path: Path
    version: Annotated[int, described("The version.", minimum=1)]
    file: Annotated[int, described("The file's id, as fsck lists it.", minimum=1)]
    deletion: Annotated[int, described("The id of its deleted folder, as fsck lists it.", minimum=0)] = 0
    author: Author = ""

    def value_level(self) -> int:
        return path_level(self.path)

    def validate(self) -> None:
        check_file(self.path)
        _check_version(self.version)
        check_number("file", self.file, 1)
        check_number("deletion", self.deletion, 0)


class Set(Command, frozen=True, tag="files.set"):
    """Set a folder's policy. Omitted fields are unchanged, and -1 inherits from the parent.

    The replication factor applies to later writes, and the retention period to later deletions and
    overwrites.
    """

    since: ClassVar[int] = FILES_SINCE

    path: Path
    copies: Annotated[int | None, described("The replication factor.", maximum=MAX_COPIES)] = None
    keep_ms: Annotated[
        int | None, described("How long old versions and deleted files are kept.", maximum=MAX_KEEP_MS)
    ] = None
    quota_bytes: Annotated[int | None, described("The quota for the whole subtree, in bytes.")] = None
    retained_quota_bytes: Annotated[
        int | msgspec.UnsetType,
        described("The quota for its old and deleted data."),
        since_level(OWN_PURGE_SINCE),
    ] = msgspec.UNSET

    def value_level(self) -> int:
        return path_level(self.path)

    def validate(self) -> None:
        check_path(self.path)
        if self.copies not in {None, INHERITED}:
            check_number("copies", self.copies or 0, 1, MAX_COPIES)
        if self.keep_ms is not None:
            check_number("keep_ms", self.keep_ms, INHERITED, MAX_KEEP_MS)
        if self.quota_bytes is not None:
            check_number("quota_bytes", self.quota_bytes, INHERITED)
        check_number("retained_quota_bytes", self.retained_quota_bytes or 0, INHERITED)


# Read-only queries of files and folders


class Stat(Query, frozen=True, tag="files.stat"):
    """One file or folder. `not_found` when there is none."""

    point: ClassVar[bool] = True

    path: Path

    validate = _check_path


class List(Query, frozen=True, tag="files.list"):
    """List a folder's entries by name, a page at a time. Subfolders sort as if their names ended in `/`."""

    listing: ClassVar[bool] = True

    path: Path = "/"
    after: Annotated[str, described("The `next` of the previous page.")] = ""
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Log(Query, frozen=True, tag="files.log"):
    """List the retained versions of a file, newest first. The file may be deleted."""

    path: Path
    before: Annotated[int | None, described("Only versions before this one.", minimum=1)] = None
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        _check_version(self.before)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Policy(Query, frozen=True, tag="files.policy"):
    """Get the effective policy of a path, which need not exist.

    Fails with `conflict` if a file blocks the path, so a client can check before uploading.
    """

    point: ClassVar[bool] = True

    path: Path

    validate = _check_path


class Open(Query, frozen=True, tag="files.open"):
    """Open a file version for reading: get its content id and the sizes of its segments (chunk batches)."""

    point: ClassVar[bool] = True

    path: Path
    version: VersionNumber = None

    def validate(self) -> None:
        check_path(self.path)
        _check_version(self.version)


# Responses to the commands and queries about files and folders

Kind = Literal["file", "folder"]


class Entry(msgspec.Struct, frozen=True):
    """A folder entry. A subfolder has version 0 and the total size of its contents."""

    name: str
    kind: Kind
    size_bytes: int
    version: int
    modified_ms: int
    version_id: VersionId = ""

    @property
    def condition(self) -> int | str:
        """The `expect_version` that matches this version: its id or, during an upgrade, its number."""
        return self.version_id or self.version


class Entries(msgspec.Struct, frozen=True):
    """A page; `next` is the cursor of the next page, if any."""

    items: list[Entry]
    next: str | None = None


class Status(msgspec.Struct, frozen=True):
    """A file with the number of its chunks, or a folder with the number of files beneath it.

    `copies` is the replication factor. A folder's own policy is null if it is inherited.
    """

    path: str
    kind: Kind
    size_bytes: int
    sha256: str
    version: int
    modified_ms: int
    chunks: int
    copies: int
    files: int
    keep_ms: int | None = None
    quota_bytes: int | None = None
    # Unset in the results of commands, whose encoding is part of the state hash.
    version_id: Annotated[
        str | msgspec.UnsetType, described("From `files.stat`: a value for `expect_version`.")
    ] = msgspec.UNSET

    @property
    def condition(self) -> int | str:
        """The `expect_version` that matches this version: its id or, during an upgrade, its number."""
        return self.version_id or self.version


class Loosened(msgspec.Struct, frozen=True):
    """The folder will be deleted with its last file."""

    path: str


class Moved(msgspec.Struct, frozen=True):
    """The new path of a moved file or folder."""

    path: str
    kind: Kind


class Removed(msgspec.Struct, frozen=True):
    """The deleted path, with the number of files and bytes that it held."""

    path: str
    files: int
    size_bytes: int


class Kept(msgspec.Struct, frozen=True):
    """One version of a file; `deleted` is true if this version records a deletion."""

    version: int
    size_bytes: int
    sha256: str
    author: str
    modified_ms: int
    deleted: bool


class Versions(msgspec.Struct, frozen=True):
    items: list[Kept]


class Policies(msgspec.Struct, frozen=True):
    """The effective policy. `room_bytes` is the largest file that the quota allows; null without a quota."""

    copies: int
    keep_ms: int
    room_bytes: int | None
    level: Annotated[int, described("The enabled feature level.")] = 0


class Piece(msgspec.Struct, frozen=True):
    """A segment (batch of chunks) of a file, identified by content id and segment number.

    A multipart file consists of the segments of all its parts.
    """

    content: int
    number: int
    size_bytes: int


class Opened(msgspec.Struct, frozen=True):
    """A version opened for reading. `group` is the upload's placement group; a chunk may be in another.

    The SHA-256 is empty for a multipart upload.
    """

    path: str
    version: int
    size_bytes: int
    sha256: str
    modified_ms: int
    group: int
    content: int
    segments: list[Piece]
    headers: dict[str, str]
    version_id: VersionId = ""

    @property
    def condition(self) -> int | str:
        """The `expect_version` that matches this version: its id or, during an upgrade, its number."""
        return self.version_id or self.version

    @property
    def etag(self) -> str:
        """The HTTP ETag: the version number, plus a prefix of the SHA-256 or else the content id.

        The version number alone is not unique, because another file at the same path may reuse it.
        """
        return f'"{self.version}-{self.sha256[:16] or f"{self.content:x}"}"'


# Events that notify watchers of changes to files and folders


class FileWritten(Event, frozen=True, tag="files.written"):
    """A file was created, overwritten, copied or restored."""

    path: Annotated[str, described("The absolute path.")]
    version: Annotated[int, described("The file's new version.")]


class FileRemoved(Event, frozen=True, tag="files.removed"):
    """A file or a folder was deleted."""

    path: Annotated[str, described("The absolute path.")]
    kind: Annotated[Kind, described("What the path named.")]


class FileMoved(Event, frozen=True, tag="files.moved"):
    """A file or a folder was moved."""

    path: Annotated[str, described("The absolute path.")]
    to: Annotated[str, described("The new path.")]
    kind: Annotated[Kind, described("What the path named.")]


class FolderMade(Event, frozen=True, tag="files.made"):
    """A folder was created or restored."""

    path: Annotated[str, described("The absolute path.")]


ANSWERS: Answers = {
    **HOLDING_ANSWERS,
    **PART_ANSWERS,
    **BUNDLE_ANSWERS,
    **PURGE_ANSWERS,
    **COPY_ANSWERS,
    **RESTORE_ANSWERS,
    **BUCKET_ANSWERS,
    ExpireFile: Removed,
    Commit: Written,
    Mkdir: Status,
    Loosen: Loosened,
    Move: Moved,
    Copy: Written,
    Remove: Removed,
    Drop: Removed,
    Restore: Status,
    Set: Status,
    SetAttributes: Attributes,
    Stat: Status,
    List: Entries,
    Log: Versions,
    Policy: Policies,
    Open: Opened,
}
"""Maps each command and query of the file store to its response type."""
