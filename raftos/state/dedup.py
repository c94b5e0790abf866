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

REJECT_AFTER_MS = 600_000
EVICT_AFTER_MS = 660_000
AHEAD_MS = 60_000
MAX_REQUESTS = 250_000
SWEEP_INDEXES = 64
SWEEP_ROWS = 1_000
SWEEP_SPENT = 10_000
SKEW_MS = 1_000
"""An id that is further ahead of its log entry was not made from cluster time."""

_ANCHOR_INDEXES = 16
_ID_AND_CHECKSUM_BYTES = REQUEST_ID_BYTES + 4
_INSERT = "INSERT INTO requests VALUES (?, ?, ?, ?)"
_FIND = "SELECT ids, results FROM requests WHERE log_index BETWEEN ? AND ? AND instr(ids, ?)"
_OLDEST = "SELECT log_index, time_ms, ids FROM requests ORDER BY log_index LIMIT ?"
_DELETE = "DELETE FROM requests WHERE log_index <= ?"
_SPEND = "INSERT INTO spent_requests VALUES (?)"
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
    position, end = at // REQUEST_ID_BYTES, len(blob) // _ID_AND_CHECKSUM_BYTES
    return position if 0 <= position < end else None


def _checksum(blob: bytes, position: int) -> int:
    start = len(blob) // _ID_AND_CHECKSUM_BYTES * REQUEST_ID_BYTES + 4 * position
    return int.from_bytes(blob[start : start + 4], "little")


def join_results(results: Sequence[bytes]) -> bytes:
    """Encoded results as one msgpack array."""
    return b"".join((b"\xdd", len(results).to_bytes(4, "big"), *results))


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
        self._counts, self._limits = tallies.values, tallies.most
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
        stored = () if known else db.execute("SELECT log_index, ids FROM requests ORDER BY log_index")
        for index, ids in stored:
            self.known.update(dict.fromkeys(split_ids(ids), index - index % _ANCHOR_INDEXES))
        self._count = len(self.known)
        self._reset_pending()

    def __len__(self) -> int:
        return self._count

    def window(self, time_ms: int) -> tuple[bytes, bytes]:
        """Advance the expiry cutoff for request ids; return the range of ids that need no `check_id`.

        Ids start with their creation time, so they are compared as bytes.
        """
        self.horizon_ms = max(self.horizon_ms, time_ms - REJECT_AFTER_MS)
        lowest = self.horizon_ms.to_bytes(6, "big")
        highest = (time_ms + AHEAD_MS).to_bytes(6, "big") + b"\xff" * (REQUEST_ID_BYTES - 6)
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
        return self._counts[SPENT] >= self._limits[SPENT]

    def _is_spent(self, request_id: bytes) -> bool:
        return bool(self._counts[SPENT] and self._db.execute(_FIND_SPENT, (request_id,)).fetchone())

    def __contains__(self, request_id: bytes) -> bool:
        return request_id in self.known

    def lookup(self, request_id: bytes) -> tuple[int, bytes]:
        """Read the body checksum and the stored result of a known request id from the database."""
        if (position := _position(self._last_row[0], request_id)) is None:
            position = self._read_row(request_id)
        ids, results = self._last_row
        return _checksum(ids, position), bytes(results[position])

    def _read_row(self, request_id: bytes) -> int:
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
        """The result of an encoded request if exactly that request was applied, and has not expired."""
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
        ids = b"".join((*checksums, struct.pack(f"<{len(checksums)}I", *checksums.values())))
        self._rows.dirty[_INSERT][index] = index, time_ms, ids, join_results(results)
        self._added.append(checksums)
        self.known.update(dict.fromkeys(checksums, index - index % _ANCHOR_INDEXES))
        self._count += len(checksums)
        return ids

    def sweep(self, index: int, time_ms: int) -> None:
        """Evict a bounded number of stored request results.

        Eviction runs at every 64th log index, and immediately when the table exceeds its size limit.
        """
        if self._count > self._max_requests or index % SWEEP_INDEXES == 0:
            self._evict(time_ms)

    def _evict(self, time_ms: int) -> None:
        # Evict stored request results to slightly below the maximum count, so that the next log entries need
        # not evict again.
        over_limit = self._count > self._max_requests
        target_count = self._max_requests - self._max_requests // 256 if over_limit else self._count
        last, buffered = None, self._rows.dirty[_INSERT]
        limit = max(SWEEP_ROWS, self._count - target_count)
        rows = chain(self._db.execute(_OLDEST, (limit,)), buffered.values())
        spent: list[tuple[bytes]] = []
        for index, row_time_ms, blob, *_ in islice(rows, limit):
            evicted, first_spent = split_ids(blob), self._first_spent(row_time_ms)
            ids = [each for each in evicted if each < first_spent]
            newest_ms = created_ms(max(ids)) if ids else 0
            too_many = self._count > target_count and (
                newest_ms < time_ms or self._count > 2 * self._max_requests
            )
            if not too_many and row_time_ms >= time_ms - EVICT_AFTER_MS:
                break
            last = index
            self._count -= len(evicted)
            self._evicted += evicted
            spent += [(each,) for each in evicted if each >= first_spent]
            self.horizon_ms = max(self.horizon_ms, newest_ms + 1)
        if last in buffered:
            self._rows.flush(self._db)
        if last is not None:
            self._db.execute(_DELETE, (last,))
        if spent or self._counts[SPENT]:
            self._db.executemany(_SPEND, spent)
            passed = (self.horizon_ms.to_bytes(6, "big"), len(spent) + SWEEP_SPENT)
            self._counts[SPENT] += len(spent) - self._db.execute(_DELETE_SPENT, passed).rowcount

    def _first_spent(self, row_time_ms: int) -> bytes:
        """Return the lowest id of a row that becomes spent on eviction. Lower ids move the horizon."""
        if self._counts[CLUSTER_LEVEL] < WALL_CLOCK_IDS_SINCE:
            return b"\xff" * (REQUEST_ID_BYTES + 1)
        # The quota rejects no id within AHEAD_MS of cluster time, so at the limit those must not add rows.
        return (row_time_ms + (AHEAD_MS if self._is_full() else SKEW_MS) + 1).to_bytes(6, "big")

    def commit(self) -> None:
        """Remove evicted request ids from memory, after the SQLite transaction has committed."""
        for request_id in self._evicted:
            del self.known[request_id]
        self._reset_pending()

    def rollback(self) -> None:
        """Undo the in-memory additions and evictions of request ids, after a SQLite rollback."""
        for request_id in (request_id for checksums in self._added for request_id in checksums):
            del self.known[request_id]
        self.horizon_ms, self._count = self._before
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
        self._added.clear()
        self._evicted.clear()
        self._before = (self.horizon_ms, self._count)
