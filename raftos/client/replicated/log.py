"""An instance's records and snapshots in the cluster, and their formats.

A record is a CRC-32 and then a MessagePack array of calls. A snapshot is an lz4 frame with a checksum.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import lz4.frame
import msgspec

from raftos.client.core import Core
from raftos.client.replicated.threads import in_thread
from raftos.errors import UNDECODABLE, Conflict, Fault, TooLarge
from raftos.state.domains import replicated
from raftos.state.domains.replicated import (
    MAX_DATA_BYTES,
    MAX_PARTS,
    LogRecord,
    LogRecords,
    ReplicatedInstance,
    SnapshotPart,
)
from raftos.state.limits import MAX_INTEGER

MAX_STATE_BYTES = MAX_PARTS * MAX_DATA_BYTES
_CHECKSUM_BYTES = 4


def pack_calls(calls: Sequence[bytes]) -> bytes:
    body = msgspec.msgpack.encode([msgspec.Raw(call) for call in calls])
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "big") + body


def unpack_calls(name: str, record: LogRecord, decode: Callable[[bytes], list[Any]]) -> list[Any]:
    """Raises Fault if the record is damaged."""
    body = record.data[_CHECKSUM_BYTES:]
    if zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "big") != record.data[:_CHECKSUM_BYTES]:
        raise stuck(name, record.number, "is damaged")
    try:
        return decode(body)
    except UNDECODABLE as error:
        raise stuck(name, record.number, f"cannot be decoded ({error})") from None


def stuck(name: str, number: int, problem: str) -> Fault:
    remedy = "try again, with the program that wrote it and enough memory"
    if number > 0:
        remedy += f"; as a last resort, `raftos replicated rewind` drops the calls after record {number - 1}"
    return Fault(f"record {number} of the instance {name!r} {problem}; {remedy}")


def compress(state: bytes) -> bytes:
    return bytes(lz4.frame.compress(state, content_checksum=True))


def decompress(name: str, snapshot: SnapshotPart) -> bytes:
    """Raises Fault if the snapshot is damaged."""
    try:
        decompressor = lz4.frame.LZ4FrameDecompressor()
        # The frame's own header may claim any size, but lz4 cannot expand more than this.
        state = decompressor.decompress(snapshot.data, min(MAX_STATE_BYTES, 256 * len(snapshot.data)) + 1)
    except RuntimeError:
        state = b""
    if not decompressor.eof:
        raise stuck(name, snapshot.number, "has a damaged snapshot")
    return bytes(state)


class Log:
    """The requests for one instance. All raise RaftosError."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self._name = name

    async def read(self, after: int = MAX_INTEGER) -> LogRecords:
        """Read the instance, and the next records after this number."""
        return await self._core.query(replicated.ReadRecords(self._name, after), LogRecords)

    async def read_snapshot(self, at_most: int = MAX_INTEGER) -> SnapshotPart:
        """Read the newest snapshot up to a record, with the data of all its parts."""
        first = await self._core.query(replicated.ReadSnapshotPart(self._name, at_most), SnapshotPart)
        pieces = [first.data]
        for index in range(1, first.parts):
            query = replicated.ReadSnapshotPart(self._name, first.number, index)
            part = await self._core.query(query, SnapshotPart)
            if (part.epoch, part.number) != (first.epoch, first.number):
                raise Conflict(f"the instance {self._name!r} was rewound while it was read; try again")
            pieces.append(part.data)
        return msgspec.structs.replace(first, data=b"".join(pieces))

    async def store_snapshot(self, epoch: int, number: int, state: bytes) -> ReplicatedInstance:
        packed = await in_thread(compress, state)
        if max(len(state), len(packed)) > MAX_STATE_BYTES:
            raise TooLarge(f"its state has {len(state):,} bytes, and a snapshot at most {MAX_STATE_BYTES:,}")
        digest = (await in_thread(hashlib.sha256, packed)).hexdigest()
        offsets = range(0, len(packed), MAX_DATA_BYTES)
        for index, offset in enumerate(offsets):
            piece = packed[offset : offset + MAX_DATA_BYTES]
            command = replicated.StoreSnapshotPart(
                name=self._name,
                epoch=epoch,
                number=number,
                digest=digest,
                state_bytes=len(state),
                part=index,
                parts=len(offsets),
                data=piece,
            )
            instance = await self._core.command(command, ReplicatedInstance)
            if instance.snapshot >= number:
                break
        return instance
