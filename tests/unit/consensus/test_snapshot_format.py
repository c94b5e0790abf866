"""The snapshot file format: valid files round-trip, and any corruption is detected."""

from __future__ import annotations

import io
import struct
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from random import Random
from zlib import crc32

import lz4.frame
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftos.consensus.snapshots import (
    CorruptSnapshot,
    Decoder,
    Header,
    NewerSnapshot,
    SnapshotFailed,
    Summary,
    format,  # noqa: A004 - the module's name shadows a builtin
    pieces_of,
    read_header,
    verify,
    write_to,
)


def header_of(raw_bytes: int, **changes: object) -> Header:
    header = Header("c1", 7, 2, b"votes", 1_700, 5, b"h" * 16, 2, raw_bytes, "0.1.0", 1_800)
    return msgspec.structs.replace(header, **changes)


def written(raw: bytes, **changes: object) -> bytes:
    file = io.BytesIO()
    assert write_to(file, header_of(len(raw), **changes), [raw]) == len(file.getvalue())
    return file.getvalue()


def raw_of(file: bytes) -> bytes:
    return b"".join(Decoder(io.BytesIO(file)).chunks())


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Chunks of 40 bytes, so that a small file has several."""
    monkeypatch.setattr(format, "MAX_CHUNK_BYTES", 40)


RAW = Random(1).randbytes(130)


class Dribble:
    """A source that returns one to three bytes per read, as a socket may."""

    def __init__(self, content: bytes) -> None:
        self._file = io.BytesIO(content)
        self._random = Random(2)

    def read(self, size: int, /) -> bytes:
        return self._file.read(min(size, self._random.randint(1, 3)))


def test_snapshot_round_trips(tmp_path: Path) -> None:
    """Reads from a path, a stream and a stream with short reads."""
    file = written(RAW)
    (tmp_path / "file").write_bytes(file)
    assert read_header(tmp_path / "file") == read_header(io.BytesIO(file)) == header_of(len(RAW))
    assert raw_of(file) == RAW
    summary = verify(Dribble(file))
    assert isinstance(summary, Summary)
    assert summary.header == header_of(len(RAW))
    assert summary.chunks == 1
    assert summary.raw_bytes == len(RAW)
    assert summary.size_bytes == len(file)
    assert b"".join(pieces_of(tmp_path / "file")) == file


@given(st.lists(st.integers(0, 3_000_000), min_size=1, max_size=4).filter(any))
@settings(max_examples=20, deadline=None)
def test_pieces_may_have_any_size(sizes: list[int]) -> None:
    """However the input is split, the file is the same, with chunks of 1 MiB."""
    raw = Random(sum(sizes)).randbytes(9_000) * (sum(sizes) // 9_000 + 1)
    raw = raw[: sum(sizes)]
    ends = [sum(sizes[:at]) for at in range(len(sizes) + 1)]
    file = io.BytesIO()
    write_to(file, header_of(len(raw)), [raw[a:b] for a, b in pairwise(ends)])
    assert file.getvalue() == written(raw)
    assert raw_of(file.getvalue()) == raw
    assert verify(io.BytesIO(file.getvalue())).chunks == -(-len(raw) // 2**20)


@pytest.mark.usefixtures("small_chunks")
def test_every_flipped_bit_is_detected() -> None:
    """Every bit of a file with four chunks is flipped, and CorruptSnapshot is raised each time."""
    file = written(RAW)
    assert verify(io.BytesIO(file)).chunks == 4
    for bit in range(8 * len(file)):
        damaged = bytearray(file)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(CorruptSnapshot):
            verify(io.BytesIO(damaged))


@pytest.mark.usefixtures("small_chunks")
def test_truncation_and_trailing_data_are_detected() -> None:
    file = written(RAW)
    for size in range(len(file)):
        with pytest.raises(CorruptSnapshot, match="is truncated"):
            verify(io.BytesIO(file[:size]))
    with pytest.raises(CorruptSnapshot, match="data after"):
        verify(io.BytesIO(file + b"\0"))


def parts_of(file: bytes) -> list[bytes]:
    """Split a snapshot file into its header and its records."""
    (length,) = struct.unpack_from("<I", file, 16)
    ends = [0, 24 + length]
    while ends[-1] < len(file):
        *_, packed = struct.unpack_from("<IIQI", file, ends[-1])
        ends.append(ends[-1] + 20 + 4 + packed + 4)
    return [file[a:b] for a, b in pairwise(ends)]


REARRANGED: dict[str, Callable[[list[bytes], list[bytes]], Sequence[bytes]]] = {
    "exchanged": lambda own, _: [own[0], own[2], own[1], *own[3:]],
    "doubled": lambda own, _: [*own[:2], own[1], *own[2:]],
    "missing": lambda own, _: [*own[:2], *own[3:]],
    "the last one missing": lambda own, _: [*own[:-2], own[-1]],
    "no trailer": lambda own, _: own[:-1],
    "two trailers": lambda own, _: [*own, own[-1]],
    "the header of another": lambda own, other: [other[0], *own[1:]],
    "a chunk of another": lambda own, other: [*own[:2], other[2], *own[3:]],
    "the trailer of another": lambda own, other: [*own[:-1], other[-1]],
}


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("how", REARRANGED)
def test_misplaced_records_are_detected(how: str) -> None:
    """Each record is valid on its own."""
    own, other = parts_of(written(RAW)), parts_of(written(RAW[::-1], index=8))
    assert len(own) == 6
    with pytest.raises(CorruptSnapshot):
        verify(io.BytesIO(b"".join(REARRANGED[how](own, other))))


def forged(kind: int, raw_bytes: int, packed: bytes) -> bytes:
    """Build a file whose first record has valid checksums but the given, invalid contents."""
    start, seed = format._encode_start(header_of(len(RAW)))
    return start + format._record(kind, 0, raw_bytes, packed, seed)


FORGED = {
    "no lz4 frame": (format.CHUNK, 130, b"no frame" * 4, "cannot be decompressed"),
    "one that grows beyond what it says": (format.CHUNK, 130, lz4.frame.compress(bytes(131)), "not hold"),
    "one that stays below": (format.CHUNK, 130, lz4.frame.compress(bytes(129)), "not hold"),
    "half a frame": (format.CHUNK, 130, lz4.frame.compress(RAW)[:-4], "not hold"),
    "two frames": (format.CHUNK, 130, lz4.frame.compress(RAW) + b"more", "not hold"),
    "a chunk too large": (format.CHUNK, 2**20 + 1, lz4.frame.compress(bytes(2**20 + 1)), "for 1048577"),
    "an empty chunk": (format.CHUNK, 0, lz4.frame.compress(b""), "for 0 bytes"),
    "a packed size too large": (format.CHUNK, 130, bytes(2**20 + 2_000), "a chunk of"),
    "an unknown kind": (3, 130, lz4.frame.compress(RAW), "of kind 3"),
    "a trailer with another digest": (format.TRAILER, 0, bytes(32), "does not match its header"),
}


@pytest.mark.parametrize("what", FORGED)
def test_invalid_record_with_valid_checksums_is_rejected(what: str) -> None:
    """Valid checksums do not make a peer's data trustworthy."""
    kind, raw_bytes, packed, sentence = FORGED[what]
    with pytest.raises(CorruptSnapshot, match=sentence):
        verify(io.BytesIO(forged(kind, raw_bytes, packed)))


def test_digest_is_verified() -> None:
    """The digest is the last defence against a forged chunk."""
    start, seed = format._encode_start(header_of(len(RAW)))
    chunk = format._record(format.CHUNK, 0, 130, lz4.frame.compress(RAW[::-1]), seed)
    [*_, trailer] = parts_of(written(RAW))
    with pytest.raises(CorruptSnapshot, match="does not match its header"):
        verify(io.BytesIO(start + chunk + trailer))


@pytest.mark.parametrize("header", [b"\xc1", b"\x93\x01\x02\x03", msgspec.msgpack.encode(header_of(0))])
def test_invalid_header_is_rejected(header: bytes) -> None:
    """The header's checksum is valid."""
    preamble = written(RAW)[:16]
    head = struct.pack("<I", len(header)) + header
    head += struct.pack("<I", crc32(head, crc32(preamble[:12])))
    with pytest.raises(CorruptSnapshot, match=r"header is invalid|size of 0 bytes"):
        read_header(io.BytesIO(preamble + head))


def test_unknown_trailing_header_fields_are_ignored() -> None:
    preamble = written(RAW)[:16]
    fields = [*msgspec.structs.astuple(header_of(130)), "new"]
    payload = msgspec.msgpack.encode(fields)
    head = struct.pack("<I", len(payload)) + payload
    head += struct.pack("<I", crc32(head, crc32(preamble[:12])))
    assert read_header(io.BytesIO(preamble + head)) == header_of(130)


def test_newer_format_is_reported() -> None:
    """Nothing after the preamble is read."""
    preamble = b"raftossn" + struct.pack("<I", 2)
    with pytest.raises(NewerSnapshot, match="has format 2, this version supports 1"):
        read_header(io.BytesIO(preamble + struct.pack("<I", crc32(preamble))))


@pytest.mark.parametrize("content", [b"", b"SQLite format 3\0" * 9])
def test_empty_file_or_database_is_rejected(content: bytes) -> None:
    with pytest.raises(CorruptSnapshot):
        read_header(io.BytesIO(content))


def test_unreadable_path_raises_snapshot_failed(tmp_path: Path) -> None:
    with pytest.raises(SnapshotFailed, match=r"cannot read .*missing: No such file"):
        read_header(tmp_path / "missing")


@pytest.mark.parametrize("raw_bytes", [129, 131])
def test_state_of_another_size_than_declared_is_rejected(raw_bytes: int) -> None:
    """The header cannot be corrected once it is written."""
    with pytest.raises(SnapshotFailed, match="declares"):
        write_to(io.BytesIO(), header_of(raw_bytes), [RAW])


@pytest.mark.parametrize(
    "changes", [{"raw_bytes": 0}, {"raw_bytes": 2**36 + 1}, {"configuration": bytes(2**20)}]
)
def test_size_limits_apply_when_writing(changes: dict[str, object]) -> None:
    """A file that could not be read back is never written."""
    with pytest.raises(SnapshotFailed, match="allowed are"):
        write_to(io.BytesIO(), msgspec.structs.replace(header_of(130), **changes), [RAW])


def test_header_with_invalid_utf8_is_rejected() -> None:
    """The header's checksum is valid."""
    preamble, seed = format._with_checksum(format._PREAMBLE.pack(format._MAGIC, format.FORMAT))
    payload = msgspec.msgpack.encode(header_of(40, version="abc")).replace(b"abc", b"\xff\xff\xff")
    head, _ = format._with_checksum(len(payload).to_bytes(4, "little") + payload, seed)
    with pytest.raises(CorruptSnapshot, match="header is invalid"):
        Decoder(io.BytesIO(preamble + head))
