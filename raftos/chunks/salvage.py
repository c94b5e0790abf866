"""Reads the intact chunks of a damaged small-chunk database, without SQLite and without changing it.

Records are found by their header bytes, so the file header, the schema, the index and the page headers may
all be lost. A record counts only if its hash matches. The layout: https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from raftos.chunks.content import CHUNK_BYTES, NAME_BYTES, Content, name_of, unpacked

DATABASE = "chunks.sqlite3"
PAGE_BYTES = 8192

_HEADER = re.compile(rb"(?=([\x04-\x07]\x4c.[\x80-\xff]{0,3}[\x00-\x7f]))", re.DOTALL)
"""The header's length, then the types of the name (a blob of 32 bytes), `is_packed` and the body."""
_MIN_LOCAL = (PAGE_BYTES - 12) * 32 // 255 - 23
_MAX_LOCALS = (PAGE_BYTES - 35, (PAGE_BYTES - 12) * 64 // 255 - 23)
"""The most bytes of a record in its own page: with row ids, and without."""
_WAL_HEADER_BYTES = 32
_FRAME = struct.Struct(">II8s8x")


class _RawFile:
    """A file that may be missing, cut off or unreadable; those bytes read as zeros."""

    def __init__(self, path: Path) -> None:
        self.size_bytes = path.stat().st_size if path.exists() else 0
        self._file: BinaryIO | None = None
        with suppress(OSError):
            self._file = path.open("rb", buffering=0)

    def read(self, offset: int, size_bytes: int) -> bytes:
        found = b""
        if self._file is not None:
            with suppress(OSError):
                found = os.pread(self._file.fileno(), size_bytes, offset)
        return found.ljust(size_bytes, b"\0")

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


class DamagedFile:
    """The database in `folder`. Opening it reads all of it. Not thread-safe.

    Its files stay open until `close`: a chunk that cannot be read is forgotten, so a read must not depend on
    a free descriptor.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._database = _RawFile(folder / DATABASE)
        self._wal = _RawFile(folder / f"{DATABASE}-wal")
        self._frames = self._committed_frames()
        self.chunks: dict[bytes, tuple[int, int]] = {}
        """The position and stored size of each intact chunk that the owner still needs."""
        pages = -(-self._database.size_bytes // PAGE_BYTES)
        for number in sorted({*range(1, pages + 1), *self._frames}):
            page = self._page(number)
            for match in _HEADER.finditer(page):
                if found := self._record(page, match):
                    self.chunks[found[0]] = (number * PAGE_BYTES + match.start(), _body_bytes(match[1]))
        self.stored_bytes = sum(size_bytes for _, size_bytes in self.chunks.values())

    def close(self) -> None:
        self._database.close()
        self._wal.close()

    def forget(self, name: bytes) -> None:
        self.stored_bytes -= self.chunks.pop(name, (0, 0))[1]

    def read(self, name: bytes) -> Content | None:
        if name not in self.chunks:
            return None
        number, offset = divmod(self.chunks[name][0], PAGE_BYTES)
        page = self._page(number)
        match = _HEADER.match(page, offset)
        found = self._record(page, match) if match else None
        if found and found[0] == name:
            return found[1]
        self.forget(name)
        return None

    def _committed_frames(self) -> dict[int, int]:
        """By page number, the offset of its newest committed version in the write-ahead log."""
        committed: dict[int, int] = {}
        pending: dict[int, int] = {}
        first_salt = b""
        frame_bytes = _FRAME.size + PAGE_BYTES
        for offset in range(_WAL_HEADER_BYTES, self._wal.size_bytes - frame_bytes + 1, frame_bytes):
            number, is_commit, salt = _FRAME.unpack(self._wal.read(offset, _FRAME.size))
            first_salt = first_salt or salt
            if salt == first_salt:  # Other frames are left from before the log was restarted.
                pending[number] = offset + _FRAME.size
                if is_commit:
                    committed.update(pending)
                    pending.clear()
        return committed

    def _page(self, number: int) -> bytes:
        if number in self._frames:
            return self._wal.read(self._frames[number], PAGE_BYTES)
        return self._database.read((number - 1) * PAGE_BYTES, PAGE_BYTES)

    def _record(self, page: bytes, match: re.Match[bytes]) -> tuple[bytes, Content] | None:
        header = match[1]
        if header[0] != len(header) or not 0 < _body_bytes(header) <= CHUNK_BYTES:
            return None
        for payload in self._payloads(page, match.start(), len(header) + NAME_BYTES + _body_bytes(header)):
            stored_name = payload[len(header) :][:NAME_BYTES]
            body = payload[len(header) + NAME_BYTES :]
            for content in (body, unpacked(body)):
                name = name_of(content) if content else b""
                # Half of the hash is proof enough, and recovers a record whose name is damaged.
                if content and (name[:16] == stored_name[:16] or name[16:] == stored_name[16:]):
                    return name, content
        return None

    def _payloads(self, page: bytes, start: int, size_bytes: int) -> Iterator[bytes]:
        """A record with its overflow pages, once for each table layout."""
        for max_local in _MAX_LOCALS:
            local = _MIN_LOCAL + (size_bytes - _MIN_LOCAL) % (PAGE_BYTES - 4)
            local = size_bytes if size_bytes <= max_local else local if local <= max_local else _MIN_LOCAL
            payload = bytearray(page[start : start + local])
            following = int.from_bytes(page[start + local : start + local + 4], "big")
            while following and len(payload) < size_bytes:
                overflow = self._page(following)
                following = int.from_bytes(overflow[:4], "big")
                payload += overflow[4:]
            yield bytes(payload[:size_bytes])


def _body_bytes(header: bytes) -> int:
    serial_type = 0
    for byte in header[3:]:
        serial_type = serial_type << 7 | byte & 0x7F
    return (serial_type - 12) // 2
