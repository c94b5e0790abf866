"""The last 15 minutes of load for every node, including those that are down.

    leader   every 2 s   polls all members for their status     -> appends one row
    others   every 2 s   request newer rows from the leader     -> append them

All members therefore have the same history: a restarted member receives all of it, and a new leader continues
it. Without a leader, each member polls the others itself. The history is neither in the log nor on disk.

Rows have wall-clock times, which the leader derives from cluster time. Without a leader, a member continues
them by its own clock. Cluster time itself omits outages, so it would be behind the rows of a survivor.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError
from raftos.rpc.base import Identity
from raftos.rpc.cluster import Node, Status
from raftos.rpc.history import MAX_ROWS, MAX_SAMPLES, STEP_MS, History, Lane, ShowHistory

ASK = b"history"
ASK_TIMEOUT_S = 1.0

ABSENT = -1
SILENT = 0
FOLLOWS = 1
LEADS = 2
WORKS = 3
_ROLES = {"leader": LEADS, "follower": FOLLOWS, "learner": FOLLOWS, "none": FOLLOWS, "agent": WORKS}
_LOADS = ("cpu_percent", "memory_percent", "received_bytes_per_s", "sent_bytes_per_s", "daemon_percent")
_ABSENT_SAMPLE = (ABSENT, *(0 for _ in _LOADS))

Sample = tuple[int, ...]
"""One node's sample: its role, followed by the values named in `_LOADS`."""


class Row(msgspec.Struct, frozen=True, array_like=True):
    """The samples of all nodes at one time, by node name."""

    at_ms: int
    commit_index: int
    nodes: dict[str, Sample]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Row]).decode


class LoadHistory:
    """One member's in-memory copy of the recent load of all nodes.

    The `status` callback polls all members for their current load, which becomes a new row of the history.
    `ahead_ms` returns how far wall-clock time is ahead of cluster time.
    """

    def __init__(
        self,
        member_id: str,
        consensus: Consensus,
        status: Callable[[], Awaitable[Status]],
        ahead_ms: Callable[[], int],
    ) -> None:
        self._ahead_ms = ahead_ms
        self._member_id = member_id
        self._consensus = consensus
        self._status = status
        self._rows: deque[Row] = deque(maxlen=MAX_ROWS)
        self._last_added_s = time.monotonic()
        """The monotonic time at which the newest row was added."""

    async def note(self) -> None:
        """Fetch new rows from the leader, or else sample the cluster. Called every `STEP_MS`."""
        leader_id = self._consensus.status().leader_id
        if leader_id in {None, self._member_id} or not await self._fetch_from_leader(str(leader_id)):
            self._add([_row(await self._status(), self._now_ms())])

    async def receive(self, _peer_id: str, body: bytes) -> bytes:
        """Return the rows after the time in a peer's request. Raises InvalidInput."""
        if not body.isdigit():
            raise InvalidInput("this version cannot decode the history request")
        return _encode(self._since(int(body)))

    async def show(self, request: ShowHistory, _who: Identity, _deadline: float) -> History:
        """Return the history for the dashboard's charts, downsampled to about `MAX_SAMPLES` samples."""
        rows = self._since(request.since_ms)
        names = sorted({name for row in rows for name in row.nodes})
        step = -(-len(rows) * len(names) // MAX_SAMPLES) or 1
        rows = rows[::-step][::-1]
        return History(
            step_ms=STEP_MS * step,
            times=[row.at_ms for row in rows],
            commit_index=[row.commit_index for row in rows],
            nodes={name: _lane([row.nodes.get(name, _ABSENT_SAMPLE) for row in rows]) for name in names},
        )

    async def _fetch_from_leader(self, leader_id: str) -> bool:
        """Fetch new rows from the leader. Return False if it does not respond."""
        last_ms = self._rows[-1].at_ms if self._rows else 0
        try:
            response = await self._consensus.ask(leader_id, b"%b %d" % (ASK, last_ms), ASK_TIMEOUT_S)
            self._add(_decode(response))
        except (RaftosError, TimeoutError, *UNDECODABLE):
            return False
        return True

    def _add(self, rows: list[Row]) -> None:
        if rows:
            self._rows.extend(rows)
            self._last_added_s = time.monotonic()

    def _now_ms(self) -> int:
        """Return the time for a new row, which advances even while cluster time stands still."""
        wall_ms = self._consensus.cluster_time_ms() + self._ahead_ms()
        if not self._rows:
            return wall_ms
        elapsed_ms = int((time.monotonic() - self._last_added_s) * 1000)
        return max(wall_ms, self._rows[-1].at_ms + max(1, elapsed_ms))

    def _since(self, at_ms: int) -> list[Row]:
        """Return the rows that are newer than `at_ms`."""
        rows = list(self._rows)
        return rows[bisect_right(rows, at_ms, key=lambda row: row.at_ms) :]


def _row(status: Status, at_ms: int) -> Row:
    return Row(at_ms, status.commit_index, {node.name: _sample(node) for node in status.nodes})


def _sample(node: Node) -> Sample:
    """Sample a node's role and load, as integers with two significant digits, which suffices for charts."""
    if node.state != "alive":
        return (ABSENT if node.state == "removed" else SILENT, *_ABSENT_SAMPLE[1:])
    load: Any = node.load or {}
    return (_ROLES[node.role], *(_round_two_digits(load.get(name, 0)) for name in _LOADS))


def _round_two_digits(value: float) -> int:
    whole = round(value)
    return whole if whole < 100 else int(float(f"{whole:.1e}"))


def _lane(samples: list[Sample]) -> Lane:
    """Transpose one node's samples into a series for each measure."""
    role, *loads = map(list, zip(*samples, strict=True))
    return Lane(role=role, **dict(zip(_LOADS, loads, strict=True)))
