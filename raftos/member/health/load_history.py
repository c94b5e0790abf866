"""The last 15 minutes of load for every node, including those that are down.

    leader   every 2 s   asks everybody for the status         -> one row more
    others   every 2 s   ask the leader for what they lack     -> its rows

So every member has the same, one that starts is told all of it, and a new leader goes on where the one before
ended. While nobody leads each asks everybody itself. Nothing of it is agreed on or written down.

Rows are ordered by cluster time. It stands still without a leader, and then this member's own clock counts.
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

ABSENT, SILENT, FOLLOWS, LEADS, WORKS = -1, 0, 1, 2, 3
_ROLES = {"leader": LEADS, "follower": FOLLOWS, "learner": FOLLOWS, "none": FOLLOWS, "agent": WORKS}
_LOADS = ("cpu_percent", "memory_percent", "received_bytes_per_s", "sent_bytes_per_s", "daemon_percent")
_NOT_THERE = (ABSENT, *(0 for _ in _LOADS))

Sample = tuple[int, ...]
"""The role, and each of the loads."""


class Row(msgspec.Struct, frozen=True, array_like=True):
    """One moment, with all nodes by name."""

    at_ms: int
    commit_index: int
    nodes: dict[str, Sample]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Row]).decode


class LoadHistory:
    """The knowledge of one member. `status()` asks everybody."""

    def __init__(self, member_id: str, consensus: Consensus, status: Callable[[], Awaitable[Status]]) -> None:
        self._member_id = member_id
        self._consensus = consensus
        self._status = status
        self._rows: deque[Row] = deque(maxlen=MAX_ROWS)
        self._noted_s = time.monotonic()
        """When the newest row was added."""

    async def note(self) -> None:
        """Get the next row; called every `STEP_MS`."""
        leader_id = self._consensus.status().leader_id
        if leader_id in {None, self._member_id} or not await self._follow(str(leader_id)):
            self._add([_row(await self._status(), self._now_ms())])

    async def receive(self, _peer_id: str, body: bytes) -> bytes:
        """Tell another member what is later than what it has. Raises InvalidInput."""
        if not body.isdigit():
            raise InvalidInput("this version cannot decode the history request")
        return _encode(self._since(int(body)))

    async def show(self, wanted: ShowHistory, _who: Identity, _deadline: float) -> History:
        """Answer a page that draws it; of many nodes and a long time it gets every second row, or fewer."""
        rows = self._since(wanted.since_ms)
        names = sorted({name for row in rows for name in row.nodes})
        step = -(-len(rows) * len(names) // MAX_SAMPLES) or 1
        rows = rows[::-step][::-1]
        return History(
            step_ms=STEP_MS * step,
            times=[row.at_ms for row in rows],
            commit_index=[row.commit_index for row in rows],
            nodes={name: _lane([row.nodes.get(name, _NOT_THERE) for row in rows]) for name in names},
        )

    async def _follow(self, leader_id: str) -> bool:
        """Take over what the leader knows; False if it does not answer."""
        last_ms = self._rows[-1].at_ms if self._rows else 0
        try:
            told = await self._consensus.ask(leader_id, b"%b %d" % (ASK, last_ms), ASK_TIMEOUT_S)
            self._add(_decode(told))
        except (RaftosError, TimeoutError, *UNDECODABLE):
            return False
        return True

    def _add(self, rows: list[Row]) -> None:
        if rows:
            self._rows.extend(rows)
            self._noted_s = time.monotonic()

    def _now_ms(self) -> int:
        if not self._rows:
            return self._consensus.cluster_time_ms()
        gone_ms = int((time.monotonic() - self._noted_s) * 1000)
        return max(self._consensus.cluster_time_ms(), self._rows[-1].at_ms + max(1, gone_ms))

    def _since(self, at_ms: int) -> list[Row]:
        rows = list(self._rows)
        return rows[bisect_right(rows, at_ms, key=lambda row: row.at_ms) :]


def _row(status: Status, at_ms: int) -> Row:
    return Row(at_ms, status.commit_index, {node.name: _sample(node) for node in status.nodes})


def _sample(node: Node) -> Sample:
    """Whole numbers, and of large ones the first two digits: that is all one sees."""
    if node.state != "alive":
        return (ABSENT if node.state == "removed" else SILENT, *_NOT_THERE[1:])
    load: Any = node.load or {}
    return (_ROLES[node.role], *(_short(load.get(name, 0)) for name in _LOADS))


def _short(value: float) -> int:
    whole = round(value)
    return whole if whole < 100 else int(float(f"{whole:.1e}"))


def _lane(samples: list[Sample]) -> Lane:
    role, *loads = map(list, zip(*samples, strict=True))
    return Lane(role=role, **dict(zip(_LOADS, loads, strict=True)))
