"""Remembers what local files contain, so that a sync does not read an unchanged tree again.

An entry holds while the file's inode, size, mtime and ctime are unchanged. A program can set the mtime, but
not the ctime. A missing or damaged cache only costs time.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from raftos.client.files.change_guard import RECENT_NS
from raftos.common.home import home
from raftos.common.portable import IS_WINDOWS

_decode = msgspec.msgpack.Decoder(dict[str, tuple[str, str]]).decode


def signature_of(status: os.stat_result, now_ns: int) -> str:
    """Return a text that changes whenever a local file does.

    It is empty if a change could go unnoticed: within the resolution of file times, or without a ctime.
    """
    if IS_WINDOWS or now_ns - status.st_ctime_ns < 2 * RECENT_NS:
        return ""
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def cache_file(directory: Path) -> Path:
    """Return the file of a directory's cache. The names of its lock and its records start alike."""
    return home() / "sync" / sha256(os.fsencode(directory.resolve())).hexdigest()[:32]


def make_cache_folder() -> None:
    home().mkdir(0o700, parents=True, exist_ok=True)
    (home() / "sync").mkdir(0o700, exist_ok=True)


def cache_folder_in(directory: Path) -> str | None:
    """Return the name that the folder of caches has in a directory, if it is inside. Each sync changes it."""
    with suppress(ValueError):
        return f"/{(home() / 'sync').resolve().relative_to(directory.resolve()).as_posix()}"
    return None


class HashCache:
    """The cache of one local directory, or of none. Signatures must be taken before the file is read."""

    def __init__(self, directory: Path | None) -> None:
        self._file = None if directory is None else cache_file(directory)
        self._old: dict[str, tuple[str, str]] = {}
        self._new: dict[str, tuple[str, str]] = {}
        if self._file is not None:
            with suppress(OSError, ValueError):
                self._old = _decode(self._file.read_bytes())

    def get(self, name: str, signature: str) -> str:
        """Return the content's digest; empty if it is unknown."""
        known, digest = self._old.get(name, ("", ""))
        if not signature or known != signature:
            return ""
        self._new[name] = (signature, digest)
        return digest

    def put(self, name: str, signature: str, digest: str) -> None:
        """Cache a file's digest, unless it or the signature is empty."""
        if signature and digest:
            self._new[name] = (signature, digest)

    def save(self) -> None:
        """Write the entries that this run used to disk. Errors are ignored."""
        if self._file is None or self._new == self._old:
            return
        part = self._file.with_suffix(f".{os.getpid()}-{time.monotonic_ns()}")
        with suppress(OSError, UnicodeError):
            make_cache_folder()
            try:
                part.write_bytes(msgspec.msgpack.encode(self._new))
                part.replace(self._file)
            finally:
                part.unlink(missing_ok=True)
