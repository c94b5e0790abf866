"""Best-effort RPCs between members, outside the log.

Requests and responses share the links with Raft messages and are matched by id. They are not retried: a
request whose link closes, or whose response is late, fails with Unreachable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import structlog

from raftos.consensus.raft import messages
from raftos.consensus.raft.messages import Answered, Asked, Malformed
from raftos.errors import UNDECODABLE, RaftosError, Unreachable, error_for

Answer = Callable[[str, int, bytes], Awaitable[bytes]]
"""The request handler, `(peer, channel, body) -> response`. Raises RaftosError to reject a request."""

log = structlog.get_logger("raftos.consensus")


class PeerRpc:
    """One member's RPCs in flight, both outgoing and incoming."""

    def __init__(self, send: Callable[[str, int, list[bytes]], bool], answer: Answer) -> None:
        """Set up the RPCs of one member.

        `send` transmits frames to a peer, like `Transport.send`; `answer` handles incoming requests.
        """
        self._send = send
        self._answer = answer
        self._loop = asyncio.get_running_loop()
        self._last_id = 0
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._handler_tasks: set[asyncio.Task[None]] = set()

    async def ask(
        self, peer: str, generation: int | None, channel: int, body: bytes, timeout_s: float
    ) -> bytes:
        """Send a request and return the response. Raises Unreachable, or the error that the peer returned."""
        self._last_id += 1
        response: asyncio.Future[bytes] = self._loop.create_future()
        self._pending[self._last_id] = response
        request_id = self._last_id
        frame = messages.encode(Asked(self._last_id, channel, body))
        try:
            if generation is None or not self._send(peer, generation, [frame]):
                raise Unreachable(f"member {peer} is not connected")
            # Not `wait_for`, which in Python 3.11 swallows a cancellation that coincides with the response.
            async with asyncio.timeout(timeout_s):
                return await response
        except TimeoutError:
            raise Unreachable(f"member {peer} did not respond within {timeout_s:.1f} s") from None
        finally:
            del self._pending[request_id]

    def handle_response(self, message: Answered) -> None:
        """Complete the request that a response belongs to. Raises Malformed for an undecodable error."""
        response: asyncio.Future[Any] | None = self._pending.get(message.id)
        if response is None or response.done():
            return
        if message.error:
            response.set_exception(_decode_error(message.body))
        else:
            response.set_result(message.body)

    def handle_request(self, peer: str, generation: int, message: Asked) -> None:
        """Start a task that handles a peer's request and responds."""
        task = self._loop.create_task(self._reply(peer, generation, message))
        self._handler_tasks.add(task)
        task.add_done_callback(self._handler_tasks.discard)

    async def _reply(self, peer: str, generation: int, message: Asked) -> None:
        """Run the handler for a request, and send its response or error."""
        try:
            body = await self._answer(peer, message.channel, message.body)
            self._send(peer, generation, [messages.encode(Answered(message.id, False, body))])
        except RaftosError as error:
            self._send_error(peer, generation, message.id, error)
        except Exception:
            # Always respond, or the caller would wait until its timeout.
            log.exception("a peer's request failed", peer=peer, channel=message.channel)
            reason = "the request failed on the remote member; see its log"
            self._send_error(peer, generation, message.id, Unreachable(reason))

    def _send_error(self, peer: str, generation: int, request_id: int, error: RaftosError) -> None:
        body = msgspec.msgpack.encode((error.code, error.message))
        self._send(peer, generation, [messages.encode(Answered(request_id, True, body))])

    def stop(self) -> None:
        for task in self._handler_tasks:
            task.cancel()


def _decode_error(body: bytes) -> RaftosError:
    """Decode the error in an error response. Raises Malformed."""
    try:
        return error_for(*msgspec.msgpack.decode(body, type=tuple[str, str]))
    except UNDECODABLE as error:
        raise Malformed(f"a malformed error response: {error}") from error
