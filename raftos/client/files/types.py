"""Result types of `client.files`."""

from __future__ import annotations

from typing import Literal

import msgspec

from raftos.state.domains.files import Kept, ResultOrigin


class FileStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A file or folder. `copies` is the replication factor; `replicas` are the members with a full copy.

    `files`, `keep_ms` and `quota_bytes` apply to folders; inherited settings are null.
    `origin` is set for a job's result.
    """

    path: str
    kind: Literal["file", "folder"]
    size_bytes: int
    sha256: str
    version: int
    modified_ms: int
    chunks: int
    copies: int
    replicas: list[str]
    files: int = 1
    keep_ms: int | None = None
    quota_bytes: int | None = None
    version_id: str = ""
    origin: ResultOrigin | None = None

    @property
    def condition(self) -> int | str:
        """The `expect_version` that matches this version: its id or, during an upgrade, its number."""
        return self.version_id or self.version


class FileVersion(Kept, frozen=True):
    """A retained version of a file. `origin` is set for a job's result."""

    origin: ResultOrigin | None = None


class Usage(msgspec.Struct, frozen=True):
    """The number and total size of files under a path."""

    path: str
    files: int
    size_bytes: int


class Warmed(msgspec.Struct, frozen=True):
    """The files under a path, and the bytes that moved to the hot tier, summed over replicas."""

    path: str
    files: int
    moved_bytes: int
