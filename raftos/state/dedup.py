"""Request deduplication: stores recent request ids and their results, so that retries apply once.

A client that received no response retries the request with the same id. The machine then returns the first
result, even if that was a rejection, and changes nothing.

Results are eventually evicted, and a late retry must not then be mistaken for a new request. An id carries
its creation time, so there is a **horizon**: an id created before it is rejected as `expired`, and only ids
created before it are evicted. The horizon is the later of

* cluster time minus 10 minutes (results are retained for 11), and
* 1 ms after the newest creation time ever evicted: at most 250 000 requests are retained.

An id may be up to one minute ahead of cluster time. Evicting such an id for lack of room would move the
horizon into the future and reject all new requests. So while the oldest row holds one, the table may grow to
twice its limit before it evicts that row.

From level 8, an id may instead match the leader's **wall clock**, which is ahead of cluster time by all past
outages. Such an id must not move the horizon, yet cluster time will reach it one day. So when its result is
evicted, the id alone moves to the table `spent_requests`, until the horizon passes it. After an outage of an
hour, an id applied at 13:00 has its result until 13:11, and is **spent** until 14:10. An applied id is thus
always known, spent or before the horizon, whatever any clock shows. The quota `requests.spent` bounds the
table: at its limit, only ids from cluster time are accepted.

The requests of one log entry share a row: one blob has their ids (16 bytes each) followed by the checksums of
their bodies (4 bytes each), and another has their results. In memory, a dictionary maps each id to an anchor.
An anchor stands for 16 consecutive log indexes, so that few integer objects stay alive. The row itself is
read only when a retry arrives.

Eviction depends only on the log, so all members evict the same rows at the same index.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from zlib import crc32

import msgspec

from raftos.levels import WALL_CLOCK_IDS_SINCE
from raftos.state.command import REQUEST_ID_BYTES, Rejected, created_ms, split_request
from raftos.state.row_buffer import RowBuffer
from raftos.state.storage import CannotApply
from raftos.state.tally import CLOCK_AHEAD, CLUSTER_LEVEL, SPENT, Tallies

SCHEMA = """
CREATE TABLE IF NOT EXISTS requests (
    log_index INTEGER PRIMARY KEY,
    time_ms INTEGER NOT NULL,
    ids BLOB NOT NULL,
    results BLOB NOT NULL
) STRICT;
"""

# These limits decide results and stored rows, so they must be equal on all members.
REJECT_AFTER_MS = 600_000
"""An older id is rejected as expired. This is how long a client may retry."""
AHEAD_MS = 60_000
"""How far an id may be ahead of cluster time, which a client can only estimate."""
EVICT_AFTER_MS = REJECT_AFTER_MS + AHEAD_MS
"""By then every id of a row has expired, even one that was ahead."""
MAX_REQUESTS = 250_000
"""Bounds the memory for the ids, to 36 MiB."""
SWEEP_INDEXES = 64
"""Old rows are evicted at multiples of this log index, so that most entries need no query for them."""
SWEEP_ROWS = 1_000
"""The maximum number of rows that one sweep evicts for their age, which bounds its time."""
SWEEP_SPENT = 10_000
"""How many spent ids one sweep may delete beyond the number that it adds, which bounds its time too."""
SKEW_MS = 1_000
"""An id that is further ahead of its log entry was not made from cluster time."""
_HEADROOM_DIVISOR = 256
"""A full table is evicted to this fraction below its limit, so that the next entries need not evict again."""

_ANCHOR_INDEXES = 16
"""How many consecutive log indexes share one anchor, so that few integer objects stay alive."""
_TIME_BYTES = 6
"""A version 7 UUID starts with its creation time: milliseconds, big-endian."""
_CHECKSUM_BYTES = 4
"""The size of a CRC-32."""
_ID_AND_CHECKSUM_BYTES = REQUEST_ID_BYTES + _CHECKSUM_BYTES
_HIGHEST_SUFFIX = b"\xff" * (REQUEST_ID_BYTES - _TIME_BYTES)
"""Follows a creation time to form the highest id of that millisecond."""
_ABOVE_ALL_IDS = b"\xff" * (REQUEST_ID_BYTES + 1)
_ARRAY_32 = b"\xdd"
"""In MessagePack, this starts an array whose length follows in four bytes."""

_INSERT = "INSERT INTO requests (log_index, time_ms, ids, results) VALUES (?, ?, ?, ?)"
_FIND = "SELECT ids, results FROM requests WHERE log_index BETWEEN ? AND ? AND instr(ids, ?)"
_OLDEST = "SELECT log_index, time_ms, ids FROM requests ORDER BY log_index LIMIT ?"
_DELETE = "DELETE FROM requests WHERE log_index <= ?"
_SPEND = "INSERT INTO spent_requests (id) VALUES (?)"
_FIRST_SPENT = "SELECT ifnull(min(id), x'') FROM spent_requests"
_FIND_SPENT = "SELECT 1 FROM spent_requests WHERE id = ?"
_DELETE_SPENT = (
    "DELETE FROM spent_requests WHERE id IN (SELECT id FROM spent_requests WHERE id < ? ORDER BY id LIMIT ?)"
)

_decode_results = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def split_ids(blob: bytes) -> list[bytes]:
    """Return the request ids in the `ids` blob of one row of the deduplication table."""
    end = len(blob) // _ID_AND_CHECKSUM_BYTES * REQUEST_ID_BYTES
    return [blob[at : at + REQUEST_ID_BYTES] for at in range(0, end, REQUEST_ID_BYTES)]


def _position(blob: bytes, request_id: bytes) -> int | None:
    """Return the position of a request id in a blob of ids, or None; ignore matches that straddle two ids."""
    at = blob.find(request_id)
    while at >= 0 and at % REQUEST_ID_BYTES:
        at = blob.find(request_id, at + 1)
    position = at // REQUEST_ID_BYTES
    end = len(blob) // _ID_AND_CHECKSUM_BYTES
    return position if 0 <= position < end else None


def _checksum(blob: bytes, position: int) -> int:
    """Return the body checksum of the request at `position` in a row's blob of ids."""
    ids_end = len(blob) // _ID_AND_CHECKSUM_BYTES * REQUEST_ID_BYTES
    start = ids_end + _CHECKSUM_BYTES * position
    return int.from_bytes(blob[start : start + _CHECKSUM_BYTES], "little")


def join_results(results: Sequence[bytes]) -> bytes:
    """Join encoded results into one msgpack array."""
    return b"".join((_ARRAY_32, len(results).to_bytes(4, "big"), *results))


class DedupTable:
    """The state machine's recent request ids and results. Not thread-safe: use on the apply thread."""

    def __init__(
        self,
        db: sqlite3.Connection,
        rows: RowBuffer,
        tallies: Tallies,
        horizon_ms: int,
        max_requests: int,
        known: dict[bytes, int] | None = None,
    ) -> None:
        self._db = db
        self._rows = rows
        self._counts = tallies.values
        self._limits = tallies.most
        self._max_requests = max_requests
        self.horizon_ms = horizon_ms
        self.known = known or {}
        """Maps a request id to the range of 16 log indexes that contains its row. Evicted ids stay until the
        transaction commits.
        """
        self._added: list[dict[bytes, int]] = []
        self._evicted: list[bytes] = []
        self._last_row: tuple[bytes, list[msgspec.Raw]] = b"", []
        """The ids and results of the row that was read last. A client retries a whole batch."""
        if not known:
            for index, ids in db.execute("SELECT log_index, ids FROM requests ORDER BY log_index"):
                anchor = index - index % _ANCHOR_INDEXES
                self.known.update(dict.fromkeys(split_ids(ids), anchor))
        self._count = len(self.known)
        self._reset_pending()

    def __len__(self) -> int:
        return self._count

    def window(self, time_ms: int) -> tuple[bytes, bytes]:
        """Advance the expiry cutoff for request ids; return the range of ids that need no `check_id`.

        Ids start with their creation time, so they are compared as bytes.
        """
        self.horizon_ms = max(self.horizon_ms, time_ms - REJECT_AFTER_MS)
        lowest = self.horizon_ms.to_bytes(_TIME_BYTES, "big")
        highest = (time_ms + AHEAD_MS).to_bytes(_TIME_BYTES, "big") + _HIGHEST_SUFFIX
        if self._counts[SPENT]:
            [(first_spent,)] = self._db.execute(_FIRST_SPENT)
            highest = min(highest, first_spent[:-1])  # A prefix sorts before the id itself.
        return lowest, highest

    def check_id(self, request_id: bytes, time_ms: int) -> Rejected | None:
        """Return the rejection of a request id that is malformed, too old or too far ahead; else None."""
        if len(request_id) != REQUEST_ID_BYTES:
            return Rejected(
                "invalid", f"a request id has {REQUEST_ID_BYTES} bytes, this one {len(request_id)}"
            )
        created = created_ms(request_id)
        if created < self.horizon_ms:
            late_ms = self.horizon_ms - created
            return Rejected(
                "expired",
                f"the request was created {late_ms} ms before results are remembered; "
                "find out whether it was applied, then send it under a new request id",
            )
        if self._is_spent(request_id):
            return Rejected("expired", "the request was executed, but its result is no longer stored")
        if created > time_ms + AHEAD_MS:
            if self._counts[CLUSTER_LEVEL] >= WALL_CLOCK_IDS_SINCE:
                return None if request_id in self.known else self._check_wall_clock(created - time_ms)
            return Rejected(
                "expired",
                f"the request's clock is {created - time_ms} ms ahead of cluster time; "
                "send it under a new request id made from cluster time",
            )
        return None

    def _check_wall_clock(self, ahead_ms: int) -> Rejected | None:
        """Check a new id that is `ahead_ms` ahead of cluster time.

        Both rejections are `expired`, because the SDK then retries with an id from cluster time.
        """
        off_ms = ahead_ms - self._counts[CLOCK_AHEAD]
        if not -REJECT_AFTER_MS <= off_ms <= AHEAD_MS:
            cause = f"the request id's time differs from the leader's clock by {off_ms} ms"
        elif self._is_full():
            cause = f"the quota `{SPENT}` allows no more request ids from a wall clock"
        else:
            return None
        return Rejected("expired", f"{cause}; send it under a new id with the time in the header Raftos-Time")

    def _is_full(self) -> bool:
        """Whether the table of spent request ids has reached its quota."""
        return self._counts[SPENT] >= self._limits[SPENT]

    def _is_spent(self, request_id: bytes) -> bool:
        """Whether a request with this id was applied, but its result was evicted."""
        if not self._counts[SPENT]:
            return False
        return self._db.execute(_FIND_SPENT, (request_id,)).fetchone() is not None

    def __contains__(self, request_id: bytes) -> bool:
        return request_id in self.known

    def lookup(self, request_id: bytes) -> tuple[int, bytes]:
        """Read the body checksum and the stored result of a known request id from the database."""
        cached_ids, _ = self._last_row
        position = _position(cached_ids, request_id)
        if position is None:
            position = self._read_row(request_id)
        ids, results = self._last_row
        return _checksum(ids, position), bytes(results[position])

    def _read_row(self, request_id: bytes) -> int:
        """Load the row that holds a request id into `_last_row`, and return the id's position in it."""
        anchor = self.known[request_id]
        self._rows.flush(self._db)
        for ids, results in self._db.execute(_FIND, (anchor, anchor + _ANCHOR_INDEXES - 1, request_id)):
            position = _position(ids, request_id)
            if position is not None:
                self._last_row = ids, _decode_results(results)
                return position
        raise CannotApply(
            f"the request ids of log index {anchor} are damaged; rejoin this member under a new id"
        )

    def result_of(self, request: bytes) -> bytes | None:
        """Return the result of an encoded request if exactly that one was applied and has not expired."""
        request_id, command = split_request(request)
        if request_id not in self.known or created_ms(request_id) < self.horizon_ms:
            return None
        if self._is_spent(request_id):
            return None
        checksum, result = self.lookup(request_id)
        return result if crc32(command) == checksum else None

    def store(self, index: int, time_ms: int, checksums: dict[bytes, int], results: Sequence[bytes]) -> bytes:
        """Store the new requests of the entry at `index`: their checksums by id, and their results in order.

        Returns the stored blob of ids and checksums, which is empty if there are no requests.
        """
        if not checksums:
            return b""
        packed_checksums = struct.pack(f"<{len(checksums)}I", *checksums.values())
        ids = b"".join((*checksums, packed_checksums))
        self._rows.dirty[_INSERT][index] = index, time_ms, ids, join_results(results)
        self._added.append(checksums)
        anchor = index - index % _ANCHOR_INDEXES
        self.known.update(dict.fromkeys(checksums, anchor))
        self._count += len(checksums)
        return ids

    def sweep(self, index: int, time_ms: int) -> None:
        """Evict a bounded number of stored request results.

        Eviction runs at every 64th log index, and immediately when the table exceeds its size limit.
        """
        if self._count > self._max_requests or index % SWEEP_INDEXES == 0:
            self._evict(time_ms)

    def _evict(self, time_ms: int) -> None:
        """Delete the oldest rows that have expired or exceed the size limit, and advance the horizon."""
        target_count = self._count
        if self._count > self._max_requests:
            target_count = self._max_requests - self._max_requests // _HEADROOM_DIVISOR
        buffered = self._rows.dirty[_INSERT]
        limit = max(SWEEP_ROWS, self._count - target_count)
        rows = chain(self._db.execute(_OLDEST, (limit,)), buffered.values())
        last_evicted_index = None
        spent: list[tuple[bytes]] = []
        for index, row_time_ms, blob, *_ in islice(rows, limit):
            ids = split_ids(blob)
            first_spent = self._first_spent(row_time_ms)
            cluster_time_ids = [each for each in ids if each < first_spent]
            newest_ms = created_ms(max(cluster_time_ids)) if cluster_time_ids else 0
            is_old = row_time_ms < time_ms - EVICT_AFTER_MS
            needs_room = self._count > target_count
            # A horizon in the future rejects all new requests, so the table may first grow to twice its size.
            may_move_horizon = newest_ms < time_ms or self._count > 2 * self._max_requests
            should_evict = is_old or (needs_room and may_move_horizon)
            if not should_evict:
                break
            last_evicted_index = index
            self._count -= len(ids)
            self._evicted += ids
            spent += [(each,) for each in ids if each >= first_spent]
            self.horizon_ms = max(self.horizon_ms, newest_ms + 1)
        if last_evicted_index in buffered:
            self._rows.flush(self._db)
        if last_evicted_index is not None:
            self._db.execute(_DELETE, (last_evicted_index,))
        if spent or self._counts[SPENT]:
            self._update_spent(spent)

    def _update_spent(self, spent: list[tuple[bytes]]) -> None:
        """Store the newly spent ids, and delete those that the horizon has passed."""
        self._db.executemany(_SPEND, spent)
        horizon = self.horizon_ms.to_bytes(_TIME_BYTES, "big")
        deleted = self._db.execute(_DELETE_SPENT, (horizon, len(spent) + SWEEP_SPENT)).rowcount
        self._counts[SPENT] += len(spent) - deleted

    def _first_spent(self, row_time_ms: int) -> bytes:
        """Return the lowest id of a row that becomes spent on eviction. Lower ids move the horizon."""
        if self._counts[CLUSTER_LEVEL] < WALL_CLOCK_IDS_SINCE:
            return _ABOVE_ALL_IDS
        # The quota rejects no id within AHEAD_MS of cluster time, so at the limit those must not add rows.
        margin_ms = AHEAD_MS if self._is_full() else SKEW_MS
        return (row_time_ms + margin_ms + 1).to_bytes(_TIME_BYTES, "big")

    def commit(self) -> None:
        """Remove evicted request ids from memory, after the SQLite transaction has committed."""
        for request_id in self._evicted:
            del self.known[request_id]
        self._reset_pending()

    def rollback(self) -> None:
        """Undo the in-memory additions and evictions of request ids, after a SQLite rollback."""
        for checksums in self._added:
            for request_id in checksums:
                del self.known[request_id]
        self.horizon_ms = self._committed_horizon_ms
        self._count = self._committed_count
        self._last_row = b"", []
        self._reset_pending()

    def check(self) -> Iterator[str]:
        """Yield a message for each mismatch between the request ids in memory and those in SQLite."""
        rows = {
            request_id: index
            for index, ids in self._db.execute("SELECT log_index, ids FROM requests")
            for request_id in split_ids(ids)
        }
        if rows.keys() != self.known.keys():
            yield "the request ids in memory differ from those in the table"
        if any(
            self.known[request_id] != index - index % _ANCHOR_INDEXES for request_id, index in rows.items()
        ):
            yield "a request id maps to the wrong row"
        if self._count != len(rows):
            yield f"{self._count} request ids are counted, {len(rows)} are stored"
        if self._counts[CLUSTER_LEVEL] >= WALL_CLOCK_IDS_SINCE:
            [(spent,)] = self._db.execute("SELECT count(*) FROM spent_requests")
            if spent != self._counts[SPENT]:
                yield f"{self._counts[SPENT]} spent request ids are counted, {spent} are stored"

    def _reset_pending(self) -> None:
        """Take the current ids and horizon as the state that `rollback` returns to."""
        self._added.clear()
        self._evicted.clear()
        self._committed_horizon_ms = self.horizon_ms
        self._committed_count = self._count
