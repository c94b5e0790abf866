"""Encrypts the files of a move, because unrestricted users can reach every file and chunk in the store.

Each frame is bound to its file and position. Only the last is short, so a truncated file is noticed.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import IO, Any

from raftos.agent.transfer.tree import COPY_BYTES, TransferError
from raftos.backup.cipher import NONCE_BYTES, Cipher

OVERHEAD_BYTES = NONCE_BYTES + 16
FRAME_BYTES = COPY_BYTES + OVERHEAD_BYTES


def frames(pieces: Iterable[bytes], cipher: Cipher, path: str) -> Iterator[bytes]:
    """Yield the encrypted frames to store at `path`. Without a key, the contents are unchanged."""
    buffer = bytearray()
    number = 0
    for piece in pieces:
        buffer += piece
        while len(buffer) >= COPY_BYTES:
            yield bytes(cipher.encrypt(buffer[:COPY_BYTES], f"{number}{path}".encode()))
            del buffer[:COPY_BYTES]
            number += 1
    yield bytes(cipher.encrypt(buffer, f"{number}{path}".encode()))


class DecryptingReader(io.RawIOBase):
    def __init__(self, stored: IO[bytes], cipher: Cipher, path: str) -> None:
        self._stored = stored
        self._cipher = cipher
        self._path = path
        self._at = 0
        self._number = -1
        self._plain = memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Seek from the start or from the current position."""
        self._at = (0, self._at)[whence] + offset
        return self._at

    def readinto(self, buffer: Any, /) -> int:
        number, start = divmod(self._at, COPY_BYTES)
        if number != self._number:
            self._stored.seek(number * FRAME_BYTES)
            plain = self._cipher.decrypt(self._stored.read(FRAME_BYTES), f"{number}{self._path}".encode())
            if plain is None:
                raise TransferError(f"{self._path} or the cluster secret was changed during the move")
            self._number = number
            self._plain = memoryview(plain)
        content = self._plain[start : start + len(buffer)]
        buffer[: len(content)] = content
        self._at += len(content)
        return len(content)
