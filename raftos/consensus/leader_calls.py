"""Routes RPCs between members: general requests to a peer, and leader-only operations to the leader.

The leader-only operations are leadership transfers and membership changes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import msgspec

from raftos.consensus.base import Handler
from raftos.consensus.calls import Handover, LeaderCall, PendingCalls, decode_call, encode_call
from raftos.consensus.links.transport import Transport
from raftos.consensus.peer_rpc import PeerRpc
from raftos.consensus.raft.replica import RaftReplica
from raftos.errors import Unreachable

_MEMBER = 0
"""The RPC channel for general requests to a member."""
_DRIVER = 1
"""The RPC channel for leadership transfers and membership changes."""
_RESPONSE_GRACE_S = 0.2
"""The wait beyond a call's deadline, in which the leader's own error can still arrive."""


class CallRouter:
    """Routes RPCs to peers, and leadership transfers and membership changes to the leader.

    `schedule_step` schedules a processing step of the local Raft core.
    """

    def __init__(
        self,
        replica: RaftReplica,
        calls: PendingCalls,
        transport: Transport,
        schedule_step: Callable[[], None],
        handle: Handler,
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._schedule_step = schedule_step
        self.rpc = PeerRpc(transport.send, self._serve)
        self._handle = handle

    async def ask(self, peer: str, body: bytes, timeout_s: float) -> bytes:
        """Send a request to a peer's handler. Raises Unreachable, or the peer's error."""
        return await self._ask(peer, _MEMBER, body, timeout_s)

    async def _serve(self, peer: str, channel: int, body: bytes) -> bytes:
        """Handle a peer's RPC: run a leader-only operation, or pass it to the member's handler."""
        if channel == _DRIVER:
            if not self._replica.core.is_leader:
                raise Unreachable("this member is not the leader; try again")
            call, timeout_s = decode_call(body)
            result = await self._run_locally(call, time.monotonic() + timeout_s)
            return msgspec.msgpack.encode(result)
        return await self._handle(peer, body)

    async def call_leader(self, call: LeaderCall, deadline: float) -> Any:
        """Run a leadership transfer or membership change on the current leader, locally or by RPC.

        Raises the leader's error, Unreachable or NoQuorum.
        """
        leader = self._replica.core.leader
        if leader is None or leader == self._replica.core.member_id:
            return await self._run_locally(call, deadline)
        timeout_s = max(0.0, deadline - time.monotonic())
        body = encode_call(call, timeout_s)
        response = await self._ask(leader, _DRIVER, body, timeout_s + _RESPONSE_GRACE_S)
        return msgspec.msgpack.decode(response)

    async def _run_locally(self, call: LeaderCall, deadline: float) -> Any:
        """Run a leadership transfer or membership change on this member's replica, and await it."""
        future = self._calls.new()
        now = time.monotonic()
        if isinstance(call, Handover):
            self._replica.transfer(now, future, call.target_id, deadline)
        else:
            self._replica.change(now, future, call, deadline)
        self._schedule_step()
        return await future

    async def _ask(self, peer: str, channel: int, body: bytes, timeout_s: float) -> bytes:
        generation = self._replica.core.links.get(peer)
        return await self.rpc.ask(peer, generation, channel, body, timeout_s)
