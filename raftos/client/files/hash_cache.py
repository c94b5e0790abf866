"""Remembers what local files contain, so that a sync does not read an unchanged tree again.

An entry holds while the file's name, inode, size, mtime and ctime are unchanged. A program can set the mtime,
but not the ctime. A missing or damaged cache only costs time.
"""

from __future__ import annotations

import os
import struct
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b, sha256
from pathlib import Path

from raftos.client.files.change_guard import RECENT_NS
from raftos.common.home import home
from raftos.common.portable import IS_WINDOWS

SIGNATURE_BYTES = 15
"""The most that fits into 48 bytes of Python's memory."""
_ENTRY = struct.Struct(f"{SIGNATURE_BYTES}s32s")
"""A signature and a SHA-256. The file has these, and then their CRC-32."""
_CRC_BYTES = 4


def signature_of(name: str, status: os.stat_result, now_ns: int) -> bytes:
    """Return a value that changes whenever a local file does, unless the file is open for writing now.

    It is empty if a change could go unnoticed: within the resolution of file times, or without a ctime.
    """
    if IS_WINDOWS or now_ns - status.st_ctime_ns < 2 * RECENT_NS:
        return b""
    text = f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {name}"
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=SIGNATURE_BYTES).digest()


def cache_folder() -> Path:
    return home() / "sync"


def cache_file(directory: Path) -> Path:
    """Return the file of a directory's cache. The names of its lock and its records start alike."""
    return cache_folder() / sha256(os.fsencode(directory.resolve())).hexdigest()[:32]


def make_cache_folder() -> None:
    home().mkdir(0o700, parents=True, exist_ok=True)
    cache_folder().mkdir(0o700, exist_ok=True)


class HashCache:
    """The cache of one local directory, or of none. Signatures must be taken before the file is read."""

    def __init__(self, directory: Path | None) -> None:
        self._file = None if directory is None else cache_file(directory)
        self._used = bytearray()
        """The entries that this run has found or added."""
        self._has_changed = False

    def find(self, names: dict[bytes, str]) -> Iterator[tuple[str, str]]:
        """Yield the name and digest of each known file, and take it out of `names`, by signature.

        Blocks. Call it before `put`.
        """
        entries = self._read()
        end = 0
        for signature, digest in _ENTRY.iter_unpack(entries):
            name = names.pop(signature, None)
            if name is not None:
                _ENTRY.pack_into(entries, end, signature, digest)  # In place, to save memory.
                end += _ENTRY.size
                yield name, digest.hex()
        self._has_changed = end < len(entries)
        del entries[end:]
        self._used = entries

    def _read(self) -> bytearray:
        if self._file is not None:
            with suppress(OSError), self._file.open("rb") as file:
                entries = bytearray(max(0, os.fstat(file.fileno()).st_size - _CRC_BYTES))
                file.readinto(entries)
                if _crc_of(entries) == file.read():
                    return entries
        return bytearray()

    def put(self, signature: bytes, digest: str) -> None:
        """Cache a file's digest, unless it or the signature is empty."""
        if signature and digest:
            self._used += signature + bytes.fromhex(digest)
            self._has_changed = True

    def save(self) -> None:
        """Write the entries that this run used to disk. Errors are ignored."""
        if self._file is None or not self._has_changed:
            return
        part = self._file.with_suffix(f".{os.getpid()}-{time.monotonic_ns()}")
        entries = bytes(self._used)
        with suppress(OSError):
            make_cache_folder()
            try:
                part.write_bytes(entries + _crc_of(entries))
                part.replace(self._file)
            finally:
                part.unlink(missing_ok=True)


def _crc_of(entries: bytes | bytearray) -> bytes:
    return zlib.crc32(entries).to_bytes(_CRC_BYTES)
