"""The journal's file format: segments of checksummed records.

Segment files are named by sequence number, as in `00000000000000000001.log`. Naming them by first index would
not work: after a truncation across segments, the next segment could sort before the newest one, or even have
the same name.

A segment consists of a preamble (magic, format version and checksum, which future formats must preserve), one
SEGMENT record, and then other records. Integers are little-endian.

    | payload length u32 | kind u32 | index u64 | term u64 | crc32 of these u32 | payload | crc32 u32 | END |

    kind        index           term                 payload
    SEGMENT     0               0                    SegmentHeader: the identity and the state so far
    ENTRY       last + 1        the entry's          the command
    HARD_STATE  0               the current term     the vote, empty for none
    TRUNCATE    first to drop   of the entry before  the newest remaining mark, in msgpack
    BASE        the snapshot's  the snapshot's       the snapshot's mark, empty for none

BASE resets the log to follow a snapshot. A **mark** is an entry whose payload starts with the byte MARK.
Consensus stores its configuration in marks, and the journal always retains the newest.

Segment headers and TRUNCATE records include the resulting state of the log. After compaction any segment can
be the first, and replay from there reaches the same state, even if a later record truncates entries of a
deleted segment.

A record's header has its own checksum, so that a corrupt length cannot look like a torn write. The payload's
checksum is seeded with the header's, which ties the two together.

A record is **torn** if the file ends inside it, or if only zeros follow from some point inside it (files are
extended ahead of their records). The four non-zero bytes of END make this decidable. Without them, a checksum
could end in zeros by chance, so a corrupt record would look torn and a durable entry would be silently
dropped. If END is present, a failed checksum is corruption.
"""

from __future__ import annotations

import re
import struct
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

FORMAT: Final = 1
"""The format version that new segments get."""
FIRST_RELEASE_FORMAT: Final = 2
"""The format version in journals from raftos's first release.

Their layout is the same as format 1, so both are accepted, and a future format must be numbered 3.
"""

# The kinds of records. Their numbers are stored in the files.
SEGMENT: Final = 1
ENTRY: Final = 2
HARD_STATE: Final = 3
TRUNCATE: Final = 4
BASE: Final = 5

MARK: Final = 16
"""The first payload byte of an entry that holds a Raft configuration. Such an entry is called a mark."""

END: Final = b"\xa5END"
"""The last bytes of every record. None of them is zero, which tells corruption from a torn write."""

_HEAD: Final = struct.Struct("<IIQQ")
_CHECKSUM: Final = struct.Struct("<I")
_TAIL: Final = struct.Struct("<I4s")
_PREAMBLE: Final = struct.Struct("<8sI")
_MAGIC: Final = b"raftoslg"

HEAD_BYTES: Final = _HEAD.size + _CHECKSUM.size
TAIL_BYTES: Final = _TAIL.size
PREAMBLE_BYTES: Final = _PREAMBLE.size + _CHECKSUM.size

_NAME: Final = re.compile(r"(\d{20})\.log")


class JournalIdentity(NamedTuple):
    """The cluster and member that a journal belongs to."""

    cluster_id: str
    member_id: str


class Mark(NamedTuple):
    """A log entry that holds a Raft configuration. If it came with a snapshot, `index` is the snapshot's."""

    # The name hides the method `tuple.index`, which is never called on this tuple.
    index: int  # type: ignore[assignment]
    payload: bytes


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first record of a segment: the state that replaying all earlier segments has to reach."""

    cluster_id: str
    member_id: str
    number: int
    previous_end: int
    """The offset in bytes at which the previous segment's last record ends."""
    last_index: int
    last_term: int
    term: int
    vote: str | None
    mark: Mark | None
    """The log's newest Raft configuration entry at the start of this segment."""


class Head(msgspec.Struct, frozen=True, gc=False):
    """A record header whose checksum has been verified."""

    length: int
    kind: int
    index: int
    term: int
    checksum: int


def segment_name(number: int) -> str:
    return f"{number:020d}.log"


def segment_number(name: str) -> int | None:
    """Parse a segment's number from its file name; None if the file is not a segment."""
    match = _NAME.fullmatch(name)
    return int(match[1]) if match else None


def encode(kind: int, index: int, term: int, payload: bytes) -> tuple[bytes, bytes, bytes]:
    """Encode a record as (header, payload, trailer), so that a whole batch needs only one join."""
    head = _HEAD.pack(len(payload), kind, index, term)
    checksum = crc32(head)
    return head + _CHECKSUM.pack(checksum), payload, _TAIL.pack(crc32(payload, checksum), END)


def record_bytes(payload_bytes: int) -> int:
    """The size on disk of a journal record with this payload size, including its header and trailer."""
    return HEAD_BYTES + payload_bytes + TAIL_BYTES


def decode_head(raw: bytes) -> Head | None:
    """Decode the record header at the start of `raw`; None if it is truncated or fails its checksum."""
    if len(raw) < HEAD_BYTES:
        return None
    (checksum,) = _CHECKSUM.unpack_from(raw, _HEAD.size)
    if crc32(raw[: _HEAD.size]) != checksum:
        return None
    length, kind, index, term = _HEAD.unpack_from(raw)
    return Head(length, kind, index, term, checksum)


def split_body(head: Head, body: bytes) -> tuple[bytes, bytes] | None:
    """Split a record's body into payload and end marker; None if it is truncated or fails its checksum."""
    payload = body[: head.length]
    checksum = body[head.length : head.length + _CHECKSUM.size]
    if checksum != _CHECKSUM.pack(crc32(payload, head.checksum)):
        return None
    return payload, body[head.length + _CHECKSUM.size :]


def encode_segment_start(header: SegmentHeader) -> bytes:
    """Encode the start of a journal segment file: magic number, format version and header record."""
    preamble = _PREAMBLE.pack(_MAGIC, FORMAT)
    record = encode(SEGMENT, 0, 0, msgspec.msgpack.encode(header))
    return b"".join((preamble, _CHECKSUM.pack(crc32(preamble)), *record))


def decode_preamble(raw: bytes) -> int | None:
    """Return a segment's format version; None if the preamble is truncated or invalid."""
    if len(raw) < PREAMBLE_BYTES:
        return None
    magic, version = _PREAMBLE.unpack_from(raw)
    (checksum,) = _CHECKSUM.unpack_from(raw, _PREAMBLE.size)
    if magic != _MAGIC or checksum != crc32(raw[: _PREAMBLE.size]):
        return None
    return int(version)


def decode_segment_header(payload: bytes) -> SegmentHeader | None:
    """Decode the payload of a SEGMENT record; None if it is invalid."""
    try:
        return msgspec.msgpack.decode(payload, type=SegmentHeader)
    except msgspec.MsgspecError:
        return None


def encode_mark(mark: Mark | None) -> bytes:
    """Encode `mark`, the newest configuration entry left by a truncation, for the TRUNCATE record."""
    return msgspec.msgpack.encode(mark)


def decode_mark(payload: bytes) -> Mark | None:
    """Decode the configuration entry in a TRUNCATE record. Raises msgspec.MsgspecError if it is invalid."""
    return msgspec.msgpack.decode(payload, type=Mark | None)
