"""Symbolic links. A link is stored as a file that contains its target, with the header `symlink`.

Members never follow a link. Clients that do not know the header see a small file.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftos.client.core import Core
from raftos.client.files.download import Download
from raftos.client.files.sender import Sender
from raftos.client.files.upload import Uploaded, bytes_source, upload
from raftos.common.part_files import new_part
from raftos.errors import InvalidInput
from raftos.state.domains.files import LINK_HEADER, MAX_TARGET_BYTES, Attributes, Expected
from raftos.state.domains.files import is_link as is_link


class LinkAttributes(Attributes, frozen=True):
    def headers(self) -> dict[str, str]:
        return {**super().headers(), LINK_HEADER: "1"}


def target_of(link: Path) -> bytes:
    return os.fsencode(os.readlink(link))  # noqa: PTH115 - a Path would normalize the target


async def put_link(
    core: Core,
    sender: Sender,
    path: str,
    target: bytes,
    mtime_ns: int | None,
    expect_version: Expected = None,
) -> Uploaded:
    """Store a symbolic link as a file that contains its target."""
    source = bytes_source(target)
    source.attributes = LinkAttributes(None, mtime_ns)
    return await upload(core, sender, path, source, expect_version=expect_version)


async def read_link(core: Core, path: str, version: int, *, stale: bool = False) -> bytes:
    """Download the target of a stored link. Raises InvalidInput if it is invalid, and as a download."""
    target = bytearray()

    def add(data: memoryview) -> None:
        target.extend(data)
        if len(target) > MAX_TARGET_BYTES or b"\0" in target:
            raise InvalidInput(f"{path!r} is not a valid symbolic link")

    await Download(core, path, version, add, stale=stale).run()
    return bytes(target)


def create_link(link: Path, target: bytes, mtime_ns: int | None) -> None:
    """Create or atomically replace a local link. Raises OSError."""
    part = new_part(link)
    os.symlink(os.fsdecode(target), part)  # noqa: PTH211
    try:
        set_link_time(part, mtime_ns)
        part.replace(link)
    finally:
        with suppress(FileNotFoundError):
            part.unlink()


def set_link_time(link: Path, mtime_ns: int | None) -> None:
    if mtime_ns is not None and os.utime in os.supports_follow_symlinks:
        os.utime(link, ns=(mtime_ns, mtime_ns), follow_symlinks=False)
