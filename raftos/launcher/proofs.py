"""Merkle proofs that a stored file is one of a job's inputs.

The job's spec has the root. A member therefore lets the launcher's token read exactly those versions, without
reading the job's manifest. Siblings are hashed in sorted order, so a proof is only their concatenation.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from raftos.launcher.layout import StoredTable

_HASH_BYTES = hashlib.sha256().digest_size


def leaf(path: str, content: int) -> bytes:
    return hashlib.sha256(f"\0{content}:{path}".encode()).digest()


def _parent(pair: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b"\1" + b"".join(sorted(pair))).digest()


class Tree:
    """A tree over hashes, which are leaves or the roots of other trees."""

    def __init__(self, hashes: Iterable[bytes]) -> None:
        level = sorted(set(hashes)) or [bytes(_HASH_BYTES)]
        self._positions = {each: at for at, each in enumerate(level)}
        self._levels: list[list[bytes]] = []
        while len(level) > 1:
            if len(level) % 2:
                level.append(level[-1])
            self._levels.append(level)
            level = [_parent(level[at : at + 2]) for at in range(0, len(level), 2)]
        self.root = level[0]

    def proof(self, member: bytes) -> bytes:
        position = self._positions[member]
        return b"".join(level[(position >> height) ^ 1] for height, level in enumerate(self._levels))


def tree_of(tables: Iterable[StoredTable]) -> Tree:
    """Return the tree of the shared inputs, or of one shard's."""
    entries = (entry for table in tables for entry in table.values())
    return Tree(leaf(path, content) for path, content, _, _ in entries if content)


def is_proven(root: str, path: str, content: int, proof: str) -> bool:
    """Whether a proof leads from a version to the root. Both are in hex."""
    try:
        siblings = bytes.fromhex(proof)
    except ValueError:
        return False
    found = leaf(path, content)
    for at in range(0, len(siblings), _HASH_BYTES):
        found = _parent((found, siblings[at : at + _HASH_BYTES]))
    return found.hex() == root
