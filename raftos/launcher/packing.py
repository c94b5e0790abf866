"""Describes a snapshot in an index, and packs the blocks that the previous checkpoint does not have."""

from __future__ import annotations

import os
from collections.abc import Container
from pathlib import Path

from raftos.launcher.index import Entry, Index, Pack, digest_of
from raftos.launcher.rereading import Witnesses, has_changed, read_blocks
from raftos.launcher.snapshot import BusyError, Snapshot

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

    def __init__(self, index: Index, previous: Index, directory: Path, witnesses: Witnesses) -> None:
        self._witnesses = witnesses
        self._index = index
        self._previous = previous
        self._directory = directory
        self._known = {digest for pack in previous["packs"].values() for digest in pack["blocks"]}
        self._number = max(map(int, previous["packs"]), default=0) + 1
        self.new_packs: dict[str, Path] = {}

    def pack(self, snapshot: Snapshot, stamped: Container[str]) -> None:
        """`stamped` has the files whose every write changes their times. The others are read twice."""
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
                entry["blocks"] = self._add_file(name, snapshot, is_stamped=name in stamped)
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

    def _add_file(self, name: str, snapshot: Snapshot, *, is_stamped: bool) -> dict[str, str]:
        """Add a file up to its listed size, and return its blocks. It may grow meanwhile, as a log does."""
        listed = snapshot.stats[name]
        blocks = {}
        with snapshot.contents[name].open("rb", buffering=0) as file:
            for offset, block in read_blocks(file.fileno(), listed.st_size, BLOCK_BYTES):
                digest = blocks[str(offset)] = digest_of(block)
                if digest not in self._known:
                    self._known.add(digest)
                    self._append(digest, block)
            if not snapshot.is_copy:
                self._require_listed_bytes(name, file.fileno(), blocks, snapshot, is_stamped=is_stamped)
        return blocks

    def _require_listed_bytes(
        self, name: str, descriptor: int, blocks: dict[str, str], snapshot: Snapshot, *, is_stamped: bool
    ) -> None:
        """Raise BusyError unless `blocks` is what the file had when it was listed."""
        listed = snapshot.stats[name]
        now = os.fstat(descriptor)
        if not os.path.samestat(now, listed) or now.st_size < listed.st_size:
            raise BusyError(name)
        if has_changed(listed, now) or not is_stamped:
            again = read_blocks(descriptor, listed.st_size, BLOCK_BYTES)
            if blocks != {str(offset): digest_of(block) for offset, block in again}:
                raise BusyError(name)
        if has_changed(listed, now):
            self._witnesses.require_appended(name, descriptor, snapshot)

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
