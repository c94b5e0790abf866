"""Describes a snapshot in an index, and packs the blocks that the previous checkpoint does not have."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from raftos.launcher.index import Entry, Index, Pack, digest_of
from raftos.launcher.snapshot import BusyError, Snapshot, data_ranges

BLOCK_BYTES = 1 << 20
"""What one changed byte costs. With smaller blocks, the index would cost more."""
PACK_BYTES = 64 << 20
"""Each unchanged pack costs a checkpoint one request, and each rewritten one its upload."""
MIN_USED_SHARE = 0.75
"""A pack with less in use is rewritten, so a checkpoint exceeds its files by a third at most."""
SMALL_PACK_BYTES = 4 << 20
MAX_SMALL_PACKS = 16
"""More are merged. Otherwise a job that adds a small file at each step would get slower at each step."""


class Packer:
    """Fills `index`, and writes the new packs into `directory`. Its methods raise BusyError, OSError."""

    def __init__(self, index: Index, previous: Index, directory: Path) -> None:
        self._index = index
        self._previous = previous
        self._directory = directory
        self._known = {digest for pack in previous["packs"].values() for digest in pack["blocks"]}
        self._number = max(map(int, previous["packs"]), default=0) + 1
        self.new_packs: dict[str, Path] = {}

    def pack(self, snapshot: Snapshot) -> None:
        entries = self._index["entries"]
        # Small files go first, before a background process can overwrite them.
        for name, status in sorted(snapshot.stats.items(), key=lambda each: each[1].st_size):
            entry = entries[name] = Entry(mode=status.st_mode, modified_ns=status.st_mtime_ns)
            if name in snapshot.links:
                entry["link"] = snapshot.links[name]
            elif name in snapshot.unchanged:
                entries[name] = self._previous["entries"][name].copy()
            elif name in snapshot.contents:
                entry["size_bytes"] = status.st_size
                entry["blocks"] = self._add_file(name, snapshot)
        self._note_hard_links(snapshot)
        self._number += 1  # The blocks that have lasted get packs of their own, which will last too.
        self._carry_over({**snapshot.unchanged, **snapshot.contents})

    def _note_hard_links(self, snapshot: Snapshot) -> None:
        """A program may write a file under one name, and read it under another."""
        first_names: dict[tuple[int, int], str] = {}
        for name in sorted([*snapshot.unchanged, *snapshot.contents]):
            status = snapshot.stats[name]
            entry = self._index["entries"][name]
            entry.pop("same_file_as", None)
            first_name = first_names.setdefault((status.st_dev, status.st_ino), name)
            if first_name != name and status.st_nlink > 1:
                entry["same_file_as"] = first_name

    def _add_file(self, name: str, snapshot: Snapshot) -> dict[str, str]:
        """Add a file up to its listed size, and return its blocks. It may grow meanwhile, as a log does."""
        listed = snapshot.stats[name]
        blocks = {}
        with snapshot.contents[name].open("rb", buffering=0) as file:
            for offset, block in _blocks(file.fileno(), listed.st_size):
                digest = blocks[str(offset)] = digest_of(block)
                if digest not in self._known:
                    self._known.add(digest)
                    self._append(digest, block)
            now = os.fstat(file.fileno())
        is_same = (now.st_size, now.st_mtime_ns) == (listed.st_size, listed.st_mtime_ns)
        is_intact = os.path.samestat(now, listed) and (is_same or now.st_size > listed.st_size)
        if not (is_intact or snapshot.is_copy):
            raise BusyError(name)
        return blocks

    def _carry_over(self, files: dict[str, Path]) -> None:
        """Keep the previous packs that are worth it, and pack what is in use of the others again."""
        places = {
            digest: (name, int(offset))
            for name, entry in self._index["entries"].items()
            for offset, digest in entry.get("blocks", {}).items()
        }
        packs = self._previous["packs"]
        small = {number for number, pack in packs.items() if pack["size_bytes"] < SMALL_PACK_BYTES}
        merged = small if len(small) > MAX_SMALL_PACKS else set()
        for number, pack in packs.items():
            used = {digest: span for digest, span in pack["blocks"].items() if digest in places}
            used_bytes = sum(length for _, length in used.values())
            if number not in merged and used_bytes >= MIN_USED_SHARE * pack["size_bytes"]:
                self._index["packs"][number] = Pack(size_bytes=pack["size_bytes"], blocks=used)
                continue
            for digest, (_, length) in used.items():
                name, offset = places[digest]
                with files[name].open("rb") as file:
                    file.seek(offset)
                    block = file.read(length)
                if digest_of(block) != digest:
                    raise BusyError(name)
                self._append(digest, block)

    def _append(self, digest: str, block: bytes) -> None:
        number = str(self._number)
        pack = self._index["packs"].setdefault(number, Pack(size_bytes=0, blocks={}))
        with self.new_packs.setdefault(number, self._directory / number).open("ab") as file:
            file.write(block)
        pack["blocks"][digest] = [pack["size_bytes"], len(block)]
        pack["size_bytes"] += len(block)
        if pack["size_bytes"] >= PACK_BYTES:
            self._number += 1


def _blocks(descriptor: int, size_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and bytes of a file's blocks, without the zeros at either end of each."""
    end = 0
    for start, range_end in data_ranges(descriptor, 0, size_bytes):
        for offset in range(max(end, start - start % BLOCK_BYTES), range_end, BLOCK_BYTES):
            end = min(offset + BLOCK_BYTES, size_bytes)
            leading = os.pread(descriptor, end - offset, offset).rstrip(b"\0")
            if block := leading.lstrip(b"\0"):
                yield offset + len(leading) - len(block), block
