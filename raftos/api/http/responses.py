"""HTTP response types.

Every error has the one JSON shape, whatever went wrong: `{"error": {code, message, retryable, leader}}`.
Three refusals of HTTP itself (method, content type, malformed request) are `invalid` with a status of
their own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Protocol

import msgspec

from raftos.errors import InvalidInput, RaftosError, RateLimited

JSON = "application/json"
MSGPACK = "application/msgpack"

encode_json = msgspec.json.Encoder().encode
encode_msgpack = msgspec.msgpack.Encoder().encode


class MethodNotAllowed(InvalidInput):
    http_status: ClassVar[int] = 405


class UnsupportedMediaType(InvalidInput):
    http_status: ClassVar[int] = 415


class TookTooLong(InvalidInput):
    http_status: ClassVar[int] = 408


class Response(msgspec.Struct):
    """One response. `headers` are whole lines, each ending in CRLF."""

    status: int
    body: bytes
    content_type: str = JSON
    headers: str = ""
    no_store: bool = True
    """Add `Cache-Control: no-store`, unless `headers` has that header."""


Block = bytes | bytearray | memoryview


class Outlet(Protocol):
    """Where a stream writes, as long as its reader is there; its task is cancelled when the reader leaves."""

    def write(self, block: Block) -> None:
        """Send some of the body, already framed; what the reader does not take at once is buffered.

        Memory that is used again has to stay as it is until the stream is `drained`.
        """

    @property
    def backlog_bytes(self) -> int:
        """How much is buffered."""

    async def drained(self) -> None:
        """Wait until little is buffered; nothing, in a body of known length.

        Raises ConnectionResetError when that takes too long.
        """


class StreamAnswer(Response, kw_only=True):
    """A response whose body `run` writes, piece by piece, until it returns.

    Without `size_bytes` the body is of unknown length, and `run` writes chunks. With it, `run` writes just so
    many bytes; where it cannot, it raises ConnectionResetError. Then the connection stays open.
    """

    run: Callable[[Outlet], Awaitable[None]]
    size_bytes: int | None = None
    close: Callable[[], None] = lambda: None
    """Releases what the response holds. Called however it ends, even if `run` never starts."""


def json_answer(value: Any, status: int = 200) -> Response:
    return Response(status, encode_json(value))


def error_answer(error: RaftosError, *, leader: str | None = None) -> Response:
    """The error in its JSON shape; `leader` is a hint for errors that may be tried elsewhere."""
    body = encode_json({"error": error_body(error, leader)})
    return Response(error.http_status, body, headers=retry_header(error))


def retry_header(error: RaftosError) -> str:
    return f"Retry-After: {error.retry_after_s}\r\n" if isinstance(error, RateLimited) else ""


def time_headers(time_ms: int, ahead_ms: int) -> str:
    """Cluster time, and where wall clocks show another one, by how much they are ahead of it."""
    ahead = f"Raftos-Ahead-Ms: {ahead_ms}\r\n" if ahead_ms else ""
    return f"Raftos-Time: {time_ms}\r\n{ahead}"


def error_body(error: RaftosError, leader: str | None = None) -> msgspec.Struct:
    body = error.body()
    if body.retryable and body.leader is None:
        return msgspec.structs.replace(body, leader=leader)
    return body
