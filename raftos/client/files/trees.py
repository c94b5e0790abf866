"""Lists a local directory or a stored folder in one form, for comparison.

Names are relative to the root, which is "". All others start with a slash. Parents precede their entries.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from raftos.client.core import Core
from raftos.client.files.attributes import attributes_of
from raftos.client.files.excludes import Excludes
from raftos.errors import InvalidInput, NotFound
from raftos.state.domains.files import Attributes, FoundFiles, Walk, check_path

LISTINGS_AT_ONCE = 32
JUNCTION_TAG = 0xA0000003
"""IO_REPARSE_TAG_MOUNT_POINT: a link to a directory on Windows."""

Item = TypeVar("Item")
_decode_found = msgspec.msgpack.Decoder(FoundFiles).decode


class Node(msgspec.Struct, frozen=True, gc=False):
    """A file or folder. Only stored files have a version, and multipart uploads have no SHA-256."""

    is_folder: bool
    attributes: Attributes
    size_bytes: int = 0
    version: int = 0
    sha256: str = ""


class Tree:
    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.skipped: dict[str, str] = {}
        """Entries that cannot be transferred, each with the reason."""
        self.protected: set[str] = set()
        """Excluded and skipped entries and their parents, which must not be deleted."""

    def protect(self, name: str) -> None:
        self.protected.update(lineage(name))

    def skip(self, name: str, reason: str) -> None:
        self.nodes.pop(name, None)
        self.skipped[name] = reason
        self.protect(name)

    def files(self) -> list[str]:
        return [name for name, node in self.nodes.items() if not node.is_folder]

    def folders(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.is_folder]

    def has(self, name: str, like: Node) -> bool:
        """Whether there is an entry of the same kind."""
        return name in self.nodes and self.nodes[name].is_folder == like.is_folder


def lineage(name: str) -> Iterator[str]:
    """A name and its parents, without the root."""
    while name:
        yield name
        name = name.rpartition("/")[0]


def is_within(name: str, roots: Container[str]) -> bool:
    return any(each in roots for each in lineage(name))


def batches(items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    return (items[at : at + size] for at in range(0, len(items), size))


def scan_local(root: Path, excludes: Excludes, *, follow: bool) -> Tree:
    """With `follow`, a symbolic link to a file counts as that file. Blocks; raises InvalidInput, OSError."""
    if not root.is_dir():
        raise InvalidInput(f"{root} is not a directory; `put` and `get` copy single files")
    tree, pending = Tree(), [""]
    tree.nodes[""] = Node(True, attributes_of(root.stat()))
    while pending:
        parent = pending.pop()
        with os.scandir(root / parent[1:]) as listing:
            names = sorted(entry.name for entry in listing)
        for name in (f"{parent}/{each}" for each in names):
            path = root / name[1:]
            try:
                status = path.lstat()
            except FileNotFoundError:  # The entry was deleted after the listing.
                continue
            is_folder = stat.S_ISDIR(status.st_mode) and getattr(status, "st_reparse_tag", 0) != JUNCTION_TAG
            if excludes.match(name, is_folder=is_folder):
                tree.protect(name)
                continue
            if follow and stat.S_ISLNK(status.st_mode) and path.is_file():
                status = path.stat()
            if is_folder:
                pending.append(name)
            if is_folder or stat.S_ISREG(status.st_mode):
                tree.nodes[name] = Node(is_folder, attributes_of(status), status.st_size)
            else:
                tree.skip(name, _reason(path))
    return tree


def _reason(entry: Path) -> str:
    if entry.is_dir():
        return "a symbolic link to a folder"
    return "a broken symbolic link" if entry.is_symlink() and not entry.exists() else "not a regular file"


async def scan_remote(core: Core, root: str, excludes: Excludes) -> Tree:
    """`root` has no trailing slash. The tree is empty if there is no such folder."""
    tree, pending = Tree(), [""]

    async def scan(parent: str) -> None:
        after, more = "", True
        while more:
            try:
                page = await core.query(Walk(root + parent or "/", after=after, deep=False), _decode_found)
            except NotFound:
                return
            tree.nodes[parent], more = Node(True, page.attributes or Attributes()), page.more
            for each in page.items:
                after, name = each.name, f"{parent}/{each.name.removesuffix('/')}"
                check_path(name)
                if excludes.match(name, is_folder=not each.version):
                    tree.protect(name)
                elif each.version:
                    attributes = Attributes.from_headers(each.headers)
                    tree.nodes[name] = Node(False, attributes, each.size_bytes, each.version, each.sha256)
                else:
                    pending.append(name)

    while batch := pending[-LISTINGS_AT_ONCE:]:
        del pending[-LISTINGS_AT_ONCE:]
        await asyncio.gather(*map(scan, batch))
    return tree
