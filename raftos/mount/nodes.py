"""The inodes that the kernel knows, as **nodes**.

The kernel keeps one size and one page cache per node. So a version that another client wrote gets a new node
with the same inode number, and descriptors of the older version keep theirs.

Linux reports success for a rename whose two names have one node id, without a request. So a node that another
client has renamed gets a new id, an **alias**, and the cluster decides every rename.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from itertools import count, islice
from posixpath import basename
from typing import Generic, Protocol, TypeVar

from raftos.mount.kernel import ROOT, failure
from raftos.mount.metadata import is_under
from raftos.state.domains.inodes import Inode

MAX_CLOSED_FILES = 40_000
ALIAS_STEP = 1 << 40
"""A node's aliases differ from its id by multiples of this."""
RENAME_S = 2.0
"""How long after its lookup a folder's name may be the source of a rename."""


class _Open(Protocol):
    @property
    def is_dirty(self) -> bool: ...


File = TypeVar("File", bound=_Open)


@dataclass(slots=True, eq=False)
class Node(Generic[File]):
    id: int
    path: str
    """Where the kernel has it."""
    inode: Inode
    """With the changes that are not stored yet. The version is 0 until a new file is stored."""
    number: int
    """The number by which it is found and locked. Appends can move on to a file that replaced it."""
    shown_number: int
    """The number that programs see. It differs if another mount created the file first."""
    parent: Node[File] | None = None
    lookups: int = 0
    named: tuple[int, str] | None = None
    """The place at which the kernel last got it, at `named_s`."""
    named_s: float = 0.0
    renames: int = 0
    open_alias: int = 0
    """The alias that all its descriptors have, so that they share one page cache."""
    file: File | None = None
    is_deleted: bool = False
    is_gone: bool = False
    """Whether another client is known to have deleted it."""

    @property
    def place(self) -> tuple[int, str]:
        """Its folder's node and its name. After another client's rename, two nodes can have one path."""
        return self.parent.id if self.parent else 0, basename(self.path)

    @property
    def alias(self) -> int:
        return (self.id + self.renames * ALIAS_STEP) % 2**64

    @property
    def expected(self) -> int:
        """The number that a command must find. The mounted folder is whichever one has its path."""
        return 0 if self.id == ROOT else self.inode.number


class Nodes(Generic[File]):
    def __init__(self, root: str) -> None:
        self._ids = count(ROOT + 1)
        self._nodes: dict[int, Node[File]] = {ROOT: Node(ROOT, root, Inode(0, "folder", 0), 0, ROOT)}
        self._by_number: dict[int, list[Node[File]]] = {}
        self._limit = MAX_CLOSED_FILES
        self.open: set[File] = set()
        self.unstored: dict[tuple[int, str], Node[File]] = {}
        """The new files that only this mount knows, by place."""

    def __getitem__(self, alias: int) -> Node[File]:
        if (node_id := alias % ALIAS_STEP) not in self._nodes:
            raise failure(errno.ESTALE)  # It was evicted, and the kernel looks its name up again.
        return self._nodes[node_id]

    def files_of(self, number: int) -> list[File]:
        return [each.file for each in self._by_number.get(number, ()) if each.file]

    def matching(self, inode: Inode) -> Node[File] | None:
        """The node that stands for an inode: the one being written, or else one with its contents."""
        nodes = [each for each in self._by_number.get(inode.number, ()) if each.inode.kind == inode.kind]
        for node in nodes:
            if node.file and node.file.is_dirty:
                return node
        return next((each for each in nodes if each.inode.content == inode.content), None)

    def found(self, parent: Node[File], path: str, inode: Inode) -> Node[File]:
        """The node for the inode at a path, which is created if necessary."""
        if (node := self.matching(inode)) is None:
            self._evict()
            others = self._by_number.setdefault(inode.number, [])
            node = Node(
                next(self._ids), path, inode, inode.number, others[0].shown_number if others else inode.number
            )
            node.open_alias = node.id
            others.append(node)
        elif not (node.file and node.file.is_dirty):
            node.inode = inode
        if node.path != path:
            self.moved(node, path)
        node.parent = parent
        self._nodes.pop(node.id, None)
        self._nodes[node.id] = node
        return node

    def change_alias(self, node: Node[File], asked_s: float) -> None:
        """Call it when a lookup that began at `asked_s` finds a node at a new place."""
        if node.inode.kind != "folder":
            node.renames += 1
        elif node.named_s > asked_s - RENAME_S:  # Otherwise it keeps its alias, so that `getcwd` follows it.
            for each in self._nodes.values():  # In the kernel, a folder has only one parent.
                each.renames += each.inode.kind == "folder" and is_under(each.path, node.path)

    def moved(self, node: Node[File], to: str) -> None:
        path = node.path
        for each in self._nodes.values() if node.inode.kind == "folder" else (node,):
            if is_under(each.path, path):
                rest = each.path.removeprefix(path)
                above = each
                for _ in range(rest.count("/")):
                    above = above.parent or above
                if above is node:
                    each.path = to + rest

    def renamed(self, number: int, parent: Node[File], to: str) -> None:
        for node in self._by_number.get(number, ()):
            self.moved(node, to)
            node.parent = parent
            node.named = node.place

    def update(self, node: Node[File], inode: Inode) -> None:
        """Give a node the inode that the cluster has, which can have another number."""
        if inode.number != node.inode.number or not node.inode.version:
            self.retire(node)
        if not node.inode.version:
            node.number = inode.number
            self._by_number.setdefault(inode.number, []).append(node)
        node.inode = inode

    def retire(self, node: Node[File]) -> None:
        """Stop returning a node from lookups."""
        if self.unstored.get(node.place) is node:
            del self.unstored[node.place]
        if others := [each for each in self._by_number.pop(node.number, ()) if each is not node]:
            self._by_number[node.number] = others

    def forget(self, alias: int, lookups: int) -> None:
        if (node_id := alias % ALIAS_STEP) != ROOT and (node := self._nodes.get(node_id)):
            node.lookups -= lookups
            if node.lookups <= 0 and node.file is None:
                self.retire(self._nodes.pop(node_id))

    def _evict(self) -> None:
        """Drop the closed files that were looked up longest ago."""
        if len(self._nodes) > self._limit:
            closed = [each for each in self._nodes.values() if each.inode.version and each.file is None]
            for node in islice(closed, len(closed) // 4):
                self.retire(self._nodes.pop(node.id))
            self._limit = max(MAX_CLOSED_FILES, len(self._nodes) + MAX_CLOSED_FILES // 4)
