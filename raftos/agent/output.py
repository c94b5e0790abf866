"""Stores a command's output in segment files on its node, with the time and stream of each piece.

    FOLDER/
        000000000000    the first segment, about 1 MiB, which is always retained
        000017825792    the newest 16 later segments, about 1 MiB each; the last is being written
        ...

A task may have a higher limit. It applies only while a tenth of the disk is free.

A segment is named after the position of its first byte in the whole output, so the names reveal gaps. The
middle of a long output is dropped, as is output printed while the disk is full: a command never blocks on its
output.

A piece is a header (Unix time in ms, stream, length) followed by its bytes. The supervisor writes while the
daemon reads, so readers ignore an incomplete piece.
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
"""How long output is dropped after a failed write, so that a full disk is not retried for every line."""
GAP = 0
STDOUT = 1
STDERR = 2

_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
_HEADER = struct.Struct(">qBI")
HEADER_BYTES = _HEADER.size


class Piece(NamedTuple):
    """A piece of output; `position` counts the bytes printed before it. A gap has only `missing_bytes`."""

    position: int
    time_ms: int
    stream: int
    data: bytes
    missing_bytes: int = 0

    @property
    def end(self) -> int:
        return self.position + len(self.data) + self.missing_bytes


def free_bytes(folder: Path | str) -> int:
    """Return the bytes that can be written to a directory's disk before less than a tenth of it is free."""
    disk = os.statvfs(folder)
    return (disk.f_bavail - int(disk.f_blocks * FREE_SHARE)) * disk.f_frsize


class Writer:
    """Writes the output of one command. The directory is created on the first write."""

    def __init__(self, folder: Path | str, limit_bytes: int | None = None) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes
        self._later: list[Path] = []
        self._descriptor: int | None = None
        self._segment_bytes = 0
        self._retry_ms = 0
        self.position = 0

    def write(self, stream: int, data: bytes, time_ms: int) -> None:
        """Append a piece, or drop it if the disk write fails."""
        # After a write error, writing pauses until `_retry_ms`. Also resume if the wall clock was set back.
        if time_ms >= self._retry_ms or time_ms < self._retry_ms - RETRY_MS:
            try:
                self._write(stream, data, time_ms)
            except OSError:
                self._pause_after_error(time_ms)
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
        """Start a new segment file, and delete old ones that exceed the limit."""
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
        # Delete at most two segments, so that shrinking on a full disk never delays the supervisor's loop.
        for _ in range(2):
            if not self._is_over_limit():
                break
            with suppress(OSError):  # `OutputStore` may have evicted the segment already.
                self._later.pop(0).unlink()

    def _is_over_limit(self) -> bool:
        """Return whether the oldest segment after the first must be deleted."""
        if len(self._later) <= LATER_SEGMENTS:
            return False
        if self._limit_bytes is None or free_bytes(self._folder) < 0:
            return True
        # Limit the number of files too: with very short writes, the record headers outweigh the output.
        too_many = len(self._later) > 2 * self._limit_bytes // SEGMENT_BYTES
        return too_many or self.position - int(self._later[1].name) >= self._limit_bytes

    def _pause_after_error(self, time_ms: int) -> None:
        """Truncate the output file to its last complete record, and pause writing for `RETRY_MS`."""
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
    """Reads stored output from a position; each read continues where the previous one ended.

    Reading raises FileNotFoundError if the command has printed nothing yet.
    """

    def __init__(self, folder: Path, position: int = 0) -> None:
        self._folder = folder
        self._file: BinaryIO | None = None
        """The output file being read, which is open only during a read."""
        self._start = -1
        """The position in the whole output at which the current file starts; -1 before the first read."""
        self._at = 0
        """The position in the whole output of the next record, whose header is at `_offset` in the file."""
        self._offset = 0
        self.position = position

    def read(self, max_bytes: int = SEGMENT_BYTES) -> list[Piece]:
        """Return the next pieces, stopping once they reach `max_bytes`; at least one if any is stored."""
        pieces: list[Piece] = []
        try:
            while max_bytes > 0 and (piece := self._next()) is not None:
                max_bytes -= len(piece.data) + _HEADER.size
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
        """Return the next piece or gap, moving on to later segments; None at the end of the output."""
        while True:
            if (piece := self._piece()) is not None:
                return piece
            following = self._following()
            if following is None:
                return None
            # A later output file exists, so the current one is complete. Read it once more, as it may have
            # grown since the last read.
            if (piece := self._piece()) is not None:
                return piece
            self._close()
            self._start = following
            self._at = following
            self._offset = 0
            if following > self.position:
                return Piece(self.position, 0, GAP, b"", following - self.position)

    def _following(self) -> int | None:
        """Return the start position of the segment to read next; None if there is none."""
        starts = segments(self._folder)
        if self._start < 0:
            return max((each for each in starts if each <= self.position), default=min(starts, default=None))
        return min((each for each in starts if each > self._start), default=None)

    def _piece(self) -> Piece | None:
        """Return the next complete record of the current output file that extends beyond `position`."""
        if self._start < 0:
            return None
        if self._file is None:
            try:
                self._file = (self._folder / f"{self._start:012}").open("rb")
            except FileNotFoundError:
                return None  # The output file was deleted to free space.
        while True:
            self._file.seek(self._offset)
            header = self._file.read(_HEADER.size)
            if len(header) < _HEADER.size:
                return None
            time_ms, stream, length = _HEADER.unpack(header)
            if stream not in {STDOUT, STDERR}:  # A power cut left zeros, so the rest of the file is a gap.
                return None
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
    """The byte positions at which a command's output files start, in order. Raises FileNotFoundError."""
    return sorted(int(file.name) for file in folder.iterdir())


def tail(folder: Path, lines: int) -> int:
    """The position of the last `lines` lines, or of the first stored byte. Raises FileNotFoundError."""
    starts = segments(folder)
    remaining = lines
    end = None
    for start, following in reversed(list(pairwise([*starts, None]))):
        assert start is not None
        for piece in reversed(_segment(folder, start, following)):
            if end is None:
                if lines == 0:
                    return piece.end
                # A trailing newline does not start another line.
                remaining += piece.data.endswith(b"\n")
            end = len(piece.data)
            while (end := piece.data.rfind(b"\n", 0, end)) >= 0:
                remaining -= 1
                if remaining == 0:
                    return piece.position + end + 1
    return starts[0]


def _segment(folder: Path, start: int, following: int | None) -> list[Piece]:
    """Read all pieces of the segment that starts at `start`."""
    pieces = Reader(folder, start).read(2 * SEGMENT_BYTES)
    return [piece for piece in pieces if following is None or piece.position < following]
