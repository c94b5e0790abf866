"""Output of commands, in files on the node where they ran: each piece with its time and stream.

    FOLDER/
        000000000000    the first segment, about 1 MiB, which always stays
        000017825792    of the later ones the newest 16, about 1 MiB each; the last is being written
        ...

A task may have a higher limit. It applies only while a tenth of the disk is free.

A segment's name is the position of its first byte in all that was printed. So a gap is seen from the names:
what lies between the end of one segment and the begin of the next was printed and not kept. That is so for
the middle of long output, and for what came while the disk was full: no command is held up by its output.

A piece is a header (time in ms since 1970, stream, length) and its bytes. The keeper writes and the daemon
reads, at the same time: a piece that is not there as a whole yet is no piece.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, NamedTuple

SEGMENT_BYTES = 1024 * 1024
LATER_SEGMENTS = 16
FREE_SHARE = 0.1
RETRY_MS = 1_000
"""After a write failed, so long nothing is kept: a full disk is not asked for each line."""
GAP, STDOUT, STDERR = 0, 1, 2

_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
_HEADER = struct.Struct(">qBI")


class Piece(NamedTuple):
    """Some output; `position` counts the bytes printed before it. A gap has no data, but a length."""

    position: int
    time_ms: int
    stream: int
    data: bytes
    missing_bytes: int = 0

    @property
    def end(self) -> int:
        return self.position + len(self.data) + self.missing_bytes


def free_bytes(folder: Path | str) -> int:
    """How much more may be written to the disk of a folder before less than a tenth of it is free."""
    disk = os.statvfs(folder)
    return (disk.f_bavail - int(disk.f_blocks * FREE_SHARE)) * disk.f_frsize


class Writer:
    """The output of one command. Nothing is made before there is any."""

    def __init__(self, folder: Path | str, limit_bytes: int | None = None) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes
        self._later: list[Path] = []
        self._descriptor: int | None = None
        self._segment_bytes = 0
        self._retry_ms = 0
        self.position = 0

    def write(self, stream: int, data: bytes, time_ms: int) -> None:
        """Keep a piece, or drop it if the disk does not take it."""
        if time_ms >= self._retry_ms or time_ms < self._retry_ms - RETRY_MS:  # The clock may be set back.
            try:
                self._write(stream, data, time_ms)
            except OSError:
                self._give_up(time_ms)
        self.position += len(data)

    def _write(self, stream: int, data: bytes, time_ms: int) -> None:
        if self._descriptor is None or self._segment_bytes >= SEGMENT_BYTES:
            self._next_segment()
        assert self._descriptor is not None
        whole = _HEADER.size + len(data)
        written = os.writev(self._descriptor, (_HEADER.pack(time_ms, stream, len(data)), data))
        if written != whole:
            raise OSError("short write to disk")
        self._segment_bytes += whole

    def _next_segment(self) -> None:
        self.close()
        try:
            os.mkdir(self._folder, 0o700)
        except OSError:
            os.makedirs(self._folder, 0o700, exist_ok=True)
        segment = f"{self._folder}/{self.position:012}"
        self._descriptor = os.open(segment, _NEW, 0o600)
        self._segment_bytes = 0
        if self.position:
            self._later.append(Path(segment))
        # At most two, so that shrinking on a full disk never delays the keeper's loop.
        for _ in range(2):
            if not self._is_over_limit():
                break
            with suppress(OSError):  # Whoever made room for others may have been here before.
                self._later.pop(0).unlink()

    def _is_over_limit(self) -> bool:
        if len(self._later) <= LATER_SEGMENTS:
            return False
        if self._limit_bytes is None or free_bytes(self._folder) < 0:
            return True
        # Headers can outweigh very short pieces, so the number of files has a bound too.
        too_many = len(self._later) > 2 * self._limit_bytes // SEGMENT_BYTES
        return too_many or self.position - int(self._later[1].name) >= self._limit_bytes

    def _give_up(self, time_ms: int) -> None:
        """End this segment after its last whole piece; the next one shows the gap."""
        self._retry_ms = time_ms + RETRY_MS
        if self._descriptor is not None:
            with suppress(OSError):
                os.ftruncate(self._descriptor, self._segment_bytes)
        self.close()

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


class Reader:
    """Output from a position on, as far as there is any. Reading again goes on from there.

    If nothing was printed so far there is no folder: FileNotFoundError.
    """

    def __init__(self, folder: Path, position: int = 0) -> None:
        self._folder = folder
        self._file: BinaryIO | None = None
        """The segment at hand, open only while it is read."""
        self._start = -1
        """The begin of that segment; -1 before the first."""
        self._at = 0
        """The position of the next piece in that segment, whose header is at `_offset` of the file."""
        self._offset = 0
        self.position = position

    def read(self, most_bytes: int = SEGMENT_BYTES) -> list[Piece]:
        """The next pieces, at least one if there is one, and not many more than `most_bytes`."""
        pieces: list[Piece] = []
        try:
            while most_bytes > 0 and (piece := self._next()) is not None:
                most_bytes -= len(piece.data) + _HEADER.size
                self.position = piece.end
                pieces.append(piece)
        finally:
            self._close()
        return pieces

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _next(self) -> Piece | None:
        while True:
            if (piece := self._piece()) is not None:
                return piece
            following = self._following()
            if following is None:
                return None
            # Once there is another segment, this one is complete; it may have grown since the look at it.
            if (piece := self._piece()) is not None:
                return piece
            self._close()
            self._start, self._at, self._offset = following, following, 0
            if following > self.position:
                return Piece(self.position, 0, GAP, b"", following - self.position)

    def _following(self) -> int | None:
        starts = segments(self._folder)
        if self._start < 0:
            return max((each for each in starts if each <= self.position), default=min(starts, default=None))
        return min((each for each in starts if each > self._start), default=None)

    def _piece(self) -> Piece | None:
        """The next whole piece of the segment at hand that is not wholly before `position`."""
        if self._start < 0:
            return None
        if self._file is None:
            try:
                self._file = (self._folder / f"{self._start:012}").open("rb")
            except FileNotFoundError:
                return None  # It had to make room.
        while True:
            self._file.seek(self._offset)
            header = self._file.read(_HEADER.size)
            if len(header) < _HEADER.size:
                return None
            time_ms, stream, length = _HEADER.unpack(header)
            data = self._file.read(length)
            if len(data) < length:
                return None
            begin = self._at
            self._at += length
            self._offset += _HEADER.size + length
            if self._at > self.position:
                skipped = max(0, self.position - begin)
                return Piece(begin + skipped, time_ms, stream, data[skipped:])


def segments(folder: Path) -> list[int]:
    """The begin of each segment, in order. Raises FileNotFoundError."""
    return sorted(int(file.name) for file in folder.iterdir())


def tail(folder: Path, lines: int) -> int:
    """The position of the last `lines` lines, or of the first that is kept. Raises FileNotFoundError."""
    starts = segments(folder)
    wanted, end = lines, None
    for start, following in reversed(list(pairwise([*starts, None]))):
        assert start is not None
        for piece in reversed(_segment(folder, start, following)):
            if end is None:
                if lines == 0:
                    return piece.end
                # The newline that ends the last line begins none.
                wanted += piece.data.endswith(b"\n")
            end = len(piece.data)
            while (end := piece.data.rfind(b"\n", 0, end)) >= 0:
                wanted -= 1
                if wanted == 0:
                    return piece.position + end + 1
    return starts[0]


def _segment(folder: Path, start: int, following: int | None) -> list[Piece]:
    pieces = Reader(folder, start).read(2 * SEGMENT_BYTES)
    return [piece for piece in pieces if following is None or piece.position < following]
