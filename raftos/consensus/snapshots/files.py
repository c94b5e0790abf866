"""Reads and writes snapshot files outside a store, for `raftos snapshot` and the API.

A source is any object with `read(size)`, such as a binary file, a socket's file or standard input.
`read_header` does not check the rest of the file; `verify` reads all of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Protocol

from raftos.consensus.snapshots.errors import SnapshotFailed
from raftos.consensus.snapshots.format import MAX_CHUNK_BYTES, Decoder, Header, Source, Summary, encoded


class Sink(Protocol):
    """A binary output whose `write` always consumes all of the data."""

    def write(self, data: bytes, /) -> object: ...


def read_header(source: Path | Source) -> Header:
    """Read a snapshot's header. Raises CorruptSnapshot, or SnapshotFailed for an unreadable path."""
    if not isinstance(source, Path):
        return Decoder(source).header
    try:
        with source.open("rb") as file:
            return Decoder(file).header
    except OSError as error:
        raise SnapshotFailed(f"cannot read {source}: {error.strerror}") from error


def verify(source: Source) -> Summary:
    """Read and verify a whole snapshot, and return its summary. Raises CorruptSnapshot."""
    decoder = Decoder(source)
    for _ in decoder.chunks():
        pass
    assert decoder.summary is not None
    return decoder.summary


def write_to(sink: Sink, header: Header, pieces: Iterable[bytes]) -> int:
    """Write a snapshot of the state in `pieces`, and return its size in bytes. Raises SnapshotFailed."""
    size_bytes = 0
    for data in encoded(header, pieces):
        sink.write(data)
        size_bytes += len(data)
    return size_bytes


def pieces_of(path: Path) -> Iterator[bytes]:
    """Yield a file's contents 1 MiB at a time, as input for a snapshot. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        while piece := file.read(MAX_CHUNK_BYTES):
            yield piece
