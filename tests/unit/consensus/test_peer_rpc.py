"""RPCs between two members: every request ends with a response or an error."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from raftos.consensus.links.link import MAX_FRAME_BYTES, join_frames
from raftos.consensus.peer_rpc import Answer, PeerRpc
from raftos.consensus.raft import messages
from raftos.consensus.raft.messages import Answered, Asked
from raftos.errors import NotFound, RaftosError, Unreachable


class Pair:
    """Two connected RPC endpoints: a sends requests, and b serves them with the given handler."""

    def __init__(self, answer: Answer) -> None:
        self.b = PeerRpc(self._to_a, answer)
        self.a = PeerRpc(self._to_b, _nobody)

    def _to_a(self, _peer: str, _generation: int, frames: list[bytes]) -> bool:
        join_frames(frames)
        for frame in frames:
            message = messages.decode(frame)
            assert isinstance(message, Answered)
            self.a.handle_response(message)
        return True

    def _to_b(self, _peer: str, generation: int, frames: list[bytes]) -> bool:
        for frame in frames:
            message = messages.decode(frame)
            assert isinstance(message, Asked)
            self.b.handle_request("a", generation, message)
        return True

    async def ask(self, body: bytes = b"how are you") -> bytes:
        """Send a request from a to b. Fails after 5 s, long before the RPC's own timeout."""
        async with asyncio.timeout(5):
            return await self.a.ask("b", 1, 0, body, 600)


async def _nobody(*_: object) -> bytes:
    raise AssertionError("nobody asks a")


async def _echo(_peer: str, _channel: int, body: bytes) -> bytes:
    return body


def _fails(error: Exception) -> Answer:
    async def answer(*_: object) -> bytes:
        raise error

    return answer


async def _too_much(*_: object) -> bytes:
    return bytes(MAX_FRAME_BYTES)


def test_request_gets_a_response() -> None:
    async def scenario() -> None:
        assert await Pair(_echo).ask(b"hello") == b"hello"

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("answer", "error", "sentence"),
    [
        (_fails(NotFound("no such room")), NotFound, "no such room"),
        (_fails(msgspec.ValidationError("a call of a later version")), Unreachable, "see its log"),
        (_fails(KeyError("bug")), Unreachable, "see its log"),
        (_too_much, Unreachable, "see its log"),
    ],
    ids=["refused", "unreadable", "a bug", "too large"],
)
def test_failed_handler_returns_an_error_immediately(
    answer: Answer, error: type[RaftosError], sentence: str
) -> None:
    """Without an error response, the caller would wait for its timeout and learn nothing."""

    async def scenario() -> None:
        with pytest.raises(error, match=sentence):
            await Pair(answer).ask()

    asyncio.run(scenario())


def test_cancellation_wins_over_a_simultaneous_response() -> None:
    """Otherwise a polling loop would survive cancellation, and its member would never stop."""

    async def scenario() -> None:
        questions = PeerRpc(lambda *_: True, _echo)
        asking = asyncio.create_task(questions.ask("b", 1, 0, b"", 600))
        await asyncio.sleep(0)
        questions.handle_response(Answered(1, False, b"answer"))
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking

    asyncio.run(scenario())
