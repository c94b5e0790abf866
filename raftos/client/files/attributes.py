"""Reads, compares and restores the mode and modification time of local files. Windows has no modes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from raftos.common.portable import IS_WINDOWS
from raftos.state.domains.files import LINK_HEADER, MAX_MTIME_NS, MODE_BITS, Attributes, is_derived

RESOLUTION_NS = 100
"""NTFS stores times in these steps."""
FAT_RESOLUTION_NS = 2 * 10**9
"""FAT stores times in these steps."""


def metadata_of(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that are neither attributes nor derived from the contents, such as S3 tags."""
    attributes = {"mode", "mtime_ns", LINK_HEADER}
    return {name: value for name, value in headers.items() if name not in attributes and not is_derived(name)}


class Inherited(Attributes, frozen=True):
    """The mode and the metadata that an edited file keeps."""

    metadata: dict[str, str] | None = None

    def headers(self) -> dict[str, str]:
        return (self.metadata or {}) | super().headers()


def attributes_of(status: os.stat_result) -> Attributes:
    """Return the mode and modification time to store for a local file."""
    mtime_ns = max(-MAX_MTIME_NS, min(status.st_mtime_ns, MAX_MTIME_NS))
    return Attributes(None if IS_WINDOWS else status.st_mode & MODE_BITS, mtime_ns)


def is_outdated(actual: Attributes, wanted: Attributes, resolution_ns: int = RESOLUTION_NS) -> bool:
    """Whether a mode or modification time that is wanted differs from the actual one."""
    if not IS_WINDOWS and wanted.mode not in {None, actual.mode}:
        return True
    if wanted.mtime_ns is None:
        return False
    return actual.mtime_ns is None or abs(actual.mtime_ns - wanted.mtime_ns) >= resolution_ns


def restore(path: Path, wanted: Attributes) -> None:
    """Set the attributes that are known. Raises OSError."""
    status = path.stat()
    if wanted.mtime_ns is not None and wanted.mtime_ns != status.st_mtime_ns:
        os.utime(path, ns=(status.st_atime_ns, wanted.mtime_ns))
    if not IS_WINDOWS and wanted.mode is not None and wanted.mode != status.st_mode & MODE_BITS:
        path.chmod(wanted.mode & MODE_BITS)
