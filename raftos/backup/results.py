"""Results and errors of backup operations."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import ClassVar

import msgspec

from raftos.errors import RaftosError

Progress = Callable[[int, int], None]
"""Called with the bytes processed so far and the total."""

MAX_PATHS = 1_000
"""The most affected file versions that a result names."""

REVOCATIONS = (
    "tokens, users and grants that were revoked after this state was saved work again; revoke them again "
    "(`raftos token ls`, `raftos user ls`)"
)
SUSPECT = (
    "backup %s may hold a changed value, because the members had different states; it does not count for "
    "`prune`. See 'Repair a member' in the manual"
)


class DamagedBackup(RaftosError):
    """An object in the target is missing or fails its checksum, or a state is damaged."""

    code: ClassVar[str] = "damaged"


class TargetError(RaftosError):
    """The target cannot be read or written."""


class TargetFull(TargetError):
    """The target's disk or quota has no room for a write."""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup. `size_bytes` is what a restore reads, `added_bytes` what this backup added to the target.

    It is not `complete` if no member had some contents; `missing` names up to 1,000 affected file versions.
    Without `has_store_key`, its `secrets` are locked after a restore under another cluster secret.
    It is `suspect` if the members had different states, and it is unknown whether this one is right.
    No backup holds the contents of volumes: `omitted_volumes` names those that the cluster had.
    `encrypted` describes the target. `encrypted_at_rest` means that a member's disk was encrypted; a backup
    from before 0.12.0 does not record that.
    """

    id: str
    created_ms: int
    cluster_id: str
    index: int
    revision: int
    files: int
    size_bytes: int
    added_bytes: int
    encrypted: bool
    complete: bool
    missing: list[str] = []
    secrets: int = 0
    has_store_key: bool = False
    suspect: bool = False
    encrypted_at_rest: bool = False
    omitted_volumes: list[str] = []


class Verification(msgspec.Struct, frozen=True):
    """The result of reading backups back: the ids of the `restorable` ones, and each problem found."""

    ok: bool
    restorable: list[str]
    problems: list[str]
    read_bytes: int


class Pruned(msgspec.Struct, frozen=True):
    """The ids of the backups that were removed and kept, and the space freed."""

    removed: list[str]
    kept: list[str]
    freed_bytes: int


class RestoredContents(msgspec.Struct, frozen=True):
    """The number of files in the cluster after a restore, and the bytes that had to be sent."""

    files: int
    sent_bytes: int


class Extracted(msgspec.Struct, frozen=True):
    """The backup that files were copied from, their local path, their number and their total size."""

    id: str
    path: str
    files: int
    size_bytes: int


class FilesFromBackup(msgspec.Struct, frozen=True):
    """The backup's id, and the destinations that a restore of files wrote, or in a dry run would write."""

    id: str
    created: list[str] = []
    replaced: list[str] = []
    folders: list[str] = []
    """The folders that were created with their former settings."""
    kept: list[str] = []
    """The existing files that differ from the backup, and were left as they are."""
    same: list[str] = []
    """The existing files that equal the backup."""
    skipped: dict[str, str] = {}
    """The paths that could not be restored, stay lost, or whose repair is unconfirmed, with the reasons."""
    repaired: list[str] = []
    """The existing files whose lost contents were sent again. They keep their versions. One that differs
    from the backup is also in `kept`.
    """


class BackupPath(msgspec.Struct, frozen=True):
    """A `file`, `link` or `folder` in a backup. `name` is its absolute path."""

    name: str
    kind: str
    size_bytes: int


def no_progress(_done_bytes: int, _total_bytes: int) -> None:
    """The default progress callback."""


def periodically(report: Progress, interval_s: float = 10.0) -> Progress:
    """Pass progress on at most once in each interval, as for a log."""
    due_s = time.monotonic() + interval_s

    def progress(done_bytes: int, total_bytes: int) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + interval_s
            report(done_bytes, total_bytes)

    return progress
