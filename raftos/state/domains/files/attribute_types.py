"""Types for the mode and modification time of files and folders.

A file's attributes are the headers `mode` (octal) and `mtime_ns` of its version, so they are committed,
copied and restored with its contents. The cluster does not use them for access control.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import FILE_ATTRIBUTES_SINCE
from raftos.state.command import Command, Event, described
from raftos.state.domains.files.conditions import check_expected, condition_level
from raftos.state.domains.files.spec import Path, check_path
from raftos.state.limits import check_number

MODE_BITS = 0o1777
"""The permissions and the sticky bit, without setuid and setgid."""
MAX_MTIME_NS = 2**63 - 1
LINK_HEADER = "symlink"
"""Marks a file as a symbolic link, whose target is its content. Members never follow one."""
MAX_TARGET_BYTES = 4095

_MODE = re.compile("[0-7]{1,6}")
_MTIME = re.compile("-?[0-9]{1,19}")


def is_link(headers: Mapping[str, str], size_bytes: int) -> bool:
    """Return whether a file is a symbolic link.

    Any client can write headers, so a file that cannot be a link counts as a regular one.
    """
    return headers.get(LINK_HEADER) == "1" and 0 < size_bytes <= MAX_TARGET_BYTES


def is_derived(header: str) -> bool:
    """Whether a header of an S3 object is derived from its contents."""
    return header in {"etag", "parts"} or header.startswith("x-amz-checksum-")


def without_sync_metadata(headers: Mapping[str, str]) -> dict[str, str]:
    """Drop the checksums and times of rclone and s3cmd, which would take an edited file for a damaged one."""
    outdated = {"x-amz-meta-md5chksum", "x-amz-meta-mtime", "x-amz-meta-s3cmd-attrs"}
    return {name: value for name, value in headers.items() if name not in outdated}


class Attributes(msgspec.Struct, frozen=True, gc=False):
    """A mode and a modification time; null if unknown."""

    mode: int | None = None
    mtime_ns: int | None = None

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Attributes:
        """Parse the attributes in a version's headers. Malformed values count as unknown."""
        mode = headers.get("mode", "")
        mtime = headers.get("mtime_ns", "")
        return cls(
            int(mode, 8) & MODE_BITS if _MODE.fullmatch(mode) else None,
            int(mtime) if _MTIME.fullmatch(mtime) else None,
        )

    def headers(self) -> dict[str, str]:
        """Return the known attributes as the headers of a version."""
        headers = {} if self.mode is None else {"mode": f"{self.mode:o}"}
        return headers if self.mtime_ns is None else {**headers, "mtime_ns": str(self.mtime_ns)}


class SetAttributes(Command, frozen=True, tag="files.set_attributes"):
    """Set the mode or modification time of a file or folder, without creating a version.

    Omitted fields are unchanged. Rejected with `not_found`, and with `conflict` if the version differs.
    """

    since: ClassVar[int] = FILE_ATTRIBUTES_SINCE

    path: Path
    version: Annotated[int | str, described("The file's version number or id; 0 for a folder.")] = 0
    mode: Annotated[int | None, described("The permission bits.", minimum=0, maximum=MODE_BITS)] = None
    mtime_ns: Annotated[int | None, described("The modification time, in nanoseconds since 1970.")] = None

    def value_level(self) -> int:
        return condition_level(self.version)

    def validate(self) -> None:
        check_path(self.path)
        check_expected(self.version, "version")
        check_number("mode", self.mode or 0, 0, MODE_BITS)
        check_number("mtime_ns", self.mtime_ns or 0, -MAX_MTIME_NS, MAX_MTIME_NS)


class AttributesChanged(Event, frozen=True, tag="inodes.changed"):
    """A mode, time or owner was set. It is outside the topic `files`, whose triggers must not fire for it."""

    path: Annotated[str, described("The absolute path.")]
