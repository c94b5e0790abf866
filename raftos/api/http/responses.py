"""HTTP response types.

Every error has the same JSON format: `{"error": {code, message, retryable, leader}}`. Three HTTP-level errors
(wrong method, wrong content type, request timeout) have the code `invalid` and their own status.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Protocol

import msgspec

from raftos.errors import Denied, InvalidInput, Overloaded, RaftosError, RateLimited, Unavailable
from raftos.security.throttle import TooManyGuesses

JSON = "application/json"
MSGPACK = "application/msgpack"

encode_json = msgspec.json.Encoder().encode
encode_msgpack = msgspec.msgpack.Encoder().encode


class MethodNotAllowed(InvalidInput):
    http_status: ClassVar[int] = 405


class UnsupportedMediaType(InvalidInput):
    http_status: ClassVar[int] = 415


class RequestTimeout(InvalidInput):
    http_status: ClassVar[int] = 408


class Response(msgspec.Struct):
    """An HTTP response. `headers` holds complete lines, each ending in CRLF."""

    status: int
    body: bytes
    content_type: str = JSON
    headers: str = ""
    no_store: bool = True
    """Whether to add `Cache-Control: no-store`; ignored if `headers` already sets Cache-Control."""
    is_unavailable: bool = False
    """Whether it reports a failure that another member may not have (`calls_for_failover`)."""


Block = bytes | bytearray | memoryview


class Outlet(Protocol):
    """The destination of a streamed response body. The writing task is cancelled if the client
    disconnects.
    """

    def write(self, block: Block) -> None:
        """Send part of the body, already framed. Data that cannot be sent immediately is buffered.

        The caller must not modify `block` until `drained` returns.
        """

    @property
    def backlog_bytes(self) -> int:
        """Number of bytes written but not yet sent."""

    async def drained(self) -> None:
        """Wait until the write buffer is low or, for a body of known length, empty.

        Raises ConnectionResetError on timeout.
        """


class StreamResponse(Response, kw_only=True):
    """A streamed response, whose body is written by `run`.

    Without `size_bytes`, `run` writes HTTP chunks. With it, `run` writes exactly that many bytes or raises
    ConnectionResetError, and the connection can be reused after a complete body.
    """

    run: Callable[[Outlet], Awaitable[None]]
    size_bytes: int | None = None
    close: Callable[[], None] = lambda: None
    """Releases the response's resources. Always called, even if `run` fails or never starts."""


def json_response(value: Any, status: int = 200) -> Response:
    return Response(status, encode_json(value))


def error_response(error: RaftosError, *, leader: str | None = None) -> Response:
    """Render an error as a JSON response. For retryable errors, `leader` hints where to retry."""
    body = encode_json({"error": error_body(error, leader)})
    return Response(
        error.http_status, body, headers=retry_header(error), is_unavailable=calls_for_failover(error)
    )


def calls_for_failover(outcome: object) -> bool:
    """Whether an outcome is an error that may be this member's alone. All members share an overload."""
    if isinstance(outcome, Denied):
        return outcome.is_confirmed is False and not outcome.is_of_stale_read
    return isinstance(outcome, Unavailable) and not isinstance(outcome, Overloaded)


def retry_header(error: RaftosError) -> str:
    """Return the Retry-After header line for an error that has a delay; otherwise an empty string."""
    if isinstance(error, RateLimited | Overloaded | TooManyGuesses):
        return f"Retry-After: {error.retry_after_s}\r\n"
    return ""


QUORUM_LOST = "Raftos-Quorum: lost\r\n"
"""The header that makes the clients of a member look for a better one."""


def time_headers(time_ms: int, ahead_ms: int) -> str:
    """Return headers with the cluster's replicated clock and, if nonzero, the wall clocks' lead over it."""
    ahead = f"Raftos-Ahead-Ms: {ahead_ms}\r\n" if ahead_ms else ""
    return f"Raftos-Time: {time_ms}\r\n{ahead}"


def error_body(error: RaftosError, leader: str | None = None) -> msgspec.Struct:
    """Return the body of an error. A retryable one names `leader`, unless it names one already."""
    body = error.body()
    if body.retryable and body.leader is None:
        return msgspec.structs.replace(body, leader=leader)
    return body
