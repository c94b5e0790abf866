"""The snapshot file format: a header, then the state's SQLite file in checksummed chunks.

    preamble   magic `raftossn` | format version u32 | crc32 u32
    header     length u32 | Header, a msgpack array | crc32 u32
    records    kind u32 | number u32 | raw bytes u64 | packed bytes u32 | crc32 u32 | packed | crc32 u32

    kind       number                raw bytes            packed
    CHUNK      0, 1, 2 ...           1 to 1 MiB           an lz4 frame of the raw bytes
    TRAILER    the chunk count       the total            blake2b-256 of all raw bytes

Integers are little-endian. Checksums are chained: each record's first is seeded with the file header's, and
its second with its first. With the record numbers, this detects the following as soon as they are read: a
flipped bit; a chunk that is missing, reordered, duplicated or from another snapshot; a truncated file; and
trailing data. The digest additionally verifies the decompressed output.

Future formats must preserve only the preamble. The header may gain trailing fields, which older versions
ignore.

This module does no I/O: `encoded` produces a file's bytes, and `Decoder` parses them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final, NoReturn, Protocol
from zlib import crc32

import lz4.frame
import msgspec

from raftos.consensus.snapshots.errors import CorruptSnapshot, NewerSnapshot, SnapshotFailed
from raftos.errors import UNDECODABLE

FORMAT: Final = 1
MAX_CHUNK_BYTES: Final = 2**20
MAX_HEADER_BYTES: Final = 2**20
MAX_RAW_BYTES: Final = 64 * 2**30
MAX_FILE_BYTES: Final = MAX_RAW_BYTES + MAX_RAW_BYTES // 1024
"""The largest valid snapshot file. Incompressible data grows by at most 1 KiB per chunk."""

CHUNK: Final = 1
TRAILER: Final = 2
DIGEST_BYTES: Final = 32

_LZ4_LEVEL: Final = -1
"""Faster than the default on small rows, for a few percent of size."""
_MAGIC: Final = b"raftossn"
_PREAMBLE: Final = struct.Struct("<8sI")
_INTEGER: Final = struct.Struct("<I")
_HEAD: Final = struct.Struct("<IIQI")
_MAX_PACKED_BYTES: Final = MAX_CHUNK_BYTES + 1024 - _HEAD.size - 2 * _INTEGER.size


class Header(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's metadata: its cluster, log position and state format."""

    cluster_id: str
    index: int
    """The index of the last log entry included in the snapshot."""
    term: int
    """The term of the last log entry included in the snapshot."""
    configuration: bytes
    """The encoded Raft configuration at `index`, or empty if there is none."""
    time_ms: int
    revision: int
    state_hash: bytes
    state_format: int
    raw_bytes: int
    """The uncompressed size of the SQLite database that the snapshot contains."""
    version: str
    """The version of raftos that created the snapshot."""
    created_ms: int
    """The wall-clock time of creation, for display only."""
    is_verified: bool = False
    """Whether other members or a replay of the log have confirmed its rows."""
    is_disputed: bool = False
    """Whether another member had different rows, and it is unknown which are right."""
    requires_encryption: bool = False
    """The state's setting, so that a restore can check it before it writes anything."""


class Summary(msgspec.Struct, frozen=True):
    """The header, sizes and digest of a fully verified snapshot file."""

    header: Header
    chunks: int
    raw_bytes: int
    size_bytes: int
    digest: str


class Source(Protocol):
    """A binary input stream. `read` may return fewer bytes than requested, and b"" only at the end."""

    def read(self, size: int, /) -> bytes: ...


def _with_checksum(content: bytes, seed: int = 0) -> tuple[bytes, int]:
    """Return the content followed by its checksum, and that checksum."""
    checksum = crc32(content, seed)
    return content + _INTEGER.pack(checksum), checksum


def _encode_start(header: Header) -> tuple[bytes, int]:
    """Encode the preamble and header. Also returns the checksum that seeds each record's checksum."""
    payload = msgspec.msgpack.encode(header)
    if len(payload) > MAX_HEADER_BYTES or not 0 < header.raw_bytes <= MAX_RAW_BYTES:
        raise SnapshotFailed(
            f"a snapshot of {header.raw_bytes} bytes with a header of {len(payload)} cannot be written; "
            f"allowed are {MAX_RAW_BYTES} and {MAX_HEADER_BYTES}"
        )
    preamble, seed = _with_checksum(_PREAMBLE.pack(_MAGIC, FORMAT))
    head, seed = _with_checksum(_INTEGER.pack(len(payload)) + payload, seed)
    return preamble + head, seed


def _record(kind: int, number: int, raw_bytes: int, packed: bytes, seed: int) -> bytes:
    """Encode one chunk or trailer record, with its two checksums."""
    head, checksum = _with_checksum(_HEAD.pack(kind, number, raw_bytes, len(packed)), seed)
    return b"".join((head, packed, _INTEGER.pack(crc32(packed, checksum))))


def encoded(header: Header, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a snapshot file's bytes, about 1 MiB at a time.

    Raises SnapshotFailed if `pieces` do not add up to `header.raw_bytes`.
    """
    start, seed = _encode_start(header)
    yield start
    digest = blake2b(digest_size=DIGEST_BYTES)
    raw_bytes = chunks = 0
    for chunk in _rechunk(pieces):
        raw_bytes += len(chunk)
        if raw_bytes > header.raw_bytes:
            break
        digest.update(chunk)
        packed = lz4.frame.compress(
            chunk, block_size=lz4.frame.BLOCKSIZE_MAX1MB, store_size=False, compression_level=_LZ4_LEVEL
        )
        yield _record(CHUNK, chunks, len(chunk), packed, seed)
        chunks += 1
    if raw_bytes != header.raw_bytes:
        raise SnapshotFailed(
            f"the state does not have the {header.raw_bytes} bytes that the snapshot header declares; "
            "create the snapshot again"
        )
    yield _record(TRAILER, chunks, raw_bytes, digest.digest(), seed)


def _rechunk(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup `pieces` into chunks of exactly 1 MiB; the last may be shorter."""
    rest = bytearray()
    for piece in pieces:
        if not rest and len(piece) == MAX_CHUNK_BYTES:
            yield piece
            continue
        rest += piece
        while len(rest) >= MAX_CHUNK_BYTES:
            yield bytes(rest[:MAX_CHUNK_BYTES])
            del rest[:MAX_CHUNK_BYTES]
    if rest:
        yield bytes(rest)


class Decoder:
    """Parses a snapshot stream, reading the header on construction. Raises CorruptSnapshot."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._position = 0
        self.header, self._seed = self._read_header()
        self.summary: Summary | None = None
        """The file's header, sizes and digest; None until `chunks` has read and verified the whole file."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the decompressed chunks. The file is fully verified only once the iterator is exhausted."""
        digest = blake2b(digest_size=DIGEST_BYTES)
        raw_bytes = number = 0
        while True:
            kind, found, size, packed = self._read_record()
            if found != number:
                self._raise_corrupt(f"found record {found}, expected {number}")
            if kind == TRAILER:
                break
            chunk = self._decompress(kind, size, packed)
            digest.update(chunk)
            raw_bytes += len(chunk)
            number += 1
            yield chunk
        if size != raw_bytes or raw_bytes != self.header.raw_bytes or packed != digest.digest():
            self._raise_corrupt("its content does not match its header and trailer")
        if self._source.read(1):
            self._raise_corrupt("there is data after its trailer")
        self.summary = Summary(self.header, number, raw_bytes, self._position, packed.hex())

    def _read_header(self) -> tuple[Header, int]:
        """Read the preamble and the header. Returns the header and the seed of the records' checksums."""
        preamble = self._read_exactly(_PREAMBLE.size)
        magic, version = _PREAMBLE.unpack(preamble)
        if magic != _MAGIC:
            raise CorruptSnapshot("this is not a raftos snapshot: the file signature is wrong")
        seed = self._verify_checksum(preamble, 0)
        if version > FORMAT:
            raise NewerSnapshot(
                f"the snapshot has format {version}, this version supports {FORMAT}; use the newer version "
                "of raftos that wrote it"
            )
        length = self._read_exactly(_INTEGER.size)
        (size,) = _INTEGER.unpack(length)
        if size > MAX_HEADER_BYTES:
            self._raise_corrupt(f"its header has {size} bytes, at most {MAX_HEADER_BYTES} are allowed")
        payload, seed = self._read_checked(size, crc32(length, seed))
        try:
            header = msgspec.msgpack.decode(payload, type=Header)
        except UNDECODABLE:
            self._raise_corrupt("its header is invalid")
        if not 0 < header.raw_bytes <= MAX_RAW_BYTES:
            self._raise_corrupt(f"it declares a size of {header.raw_bytes} bytes")
        return header, seed

    def _read_record(self) -> tuple[int, int, int, bytes]:
        """Read one record, and return its kind, number, raw size and packed bytes."""
        head, seed = self._read_checked(_HEAD.size, self._seed)
        kind, number, raw_bytes, packed_bytes = _HEAD.unpack(head)
        if packed_bytes > _MAX_PACKED_BYTES:
            self._raise_corrupt(f"a chunk of {packed_bytes} bytes")
        packed, _ = self._read_checked(packed_bytes, seed)
        return kind, number, raw_bytes, packed

    def _decompress(self, kind: int, raw_bytes: int, packed: bytes) -> bytes:
        if kind != CHUNK or not 0 < raw_bytes <= MAX_CHUNK_BYTES:
            self._raise_corrupt(f"a record of kind {kind} for {raw_bytes} bytes")
        frame = lz4.frame.LZ4FrameDecompressor()
        try:
            # Limit the output to the declared size, in case the frame is a decompression bomb.
            chunk: bytes = frame.decompress(packed, max_length=raw_bytes)
        except RuntimeError:
            self._raise_corrupt("a chunk that cannot be decompressed")
        if len(chunk) != raw_bytes or not frame.eof or frame.unused_data:
            self._raise_corrupt(f"a chunk that does not hold {raw_bytes} bytes")
        return chunk

    def _read_checked(self, size: int, seed: int) -> tuple[bytes, int]:
        """Read `size` bytes and verify the checksum after them. Returns both."""
        content = self._read_exactly(size)
        return content, self._verify_checksum(content, seed)

    def _verify_checksum(self, content: bytes, seed: int) -> int:
        """Verify the checksum that follows `content` in the stream, and return it."""
        checksum = crc32(content, seed)
        if self._read_exactly(_INTEGER.size) != _INTEGER.pack(checksum):
            self._raise_corrupt("checksum mismatch")
        return checksum

    def _read_exactly(self, size: int) -> bytes:
        content = self._source.read(size)
        while len(content) < size:
            more = self._source.read(size - len(content))
            if not more:
                self._position += len(content)
                self._raise_corrupt("it is truncated")
            content += more
        self._position += size
        return content

    def _raise_corrupt(self, what: str) -> NoReturn:
        raise CorruptSnapshot(
            f"the snapshot is damaged (before byte {self._position}: {what}); use another copy of it"
        )
