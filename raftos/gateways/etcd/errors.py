"""Maps raftos errors to etcd's: a gRPC code, an HTTP status, and a message that clients match on."""

from __future__ import annotations

from typing import Final

import msgspec

from raftos.api.http.responses import Response, calls_for_failover, retry_header
from raftos.errors import (
    Conflict,
    Denied,
    InvalidInput,
    LimitReached,
    NoSpace,
    NotEnabled,
    NotFound,
    Overloaded,
    RaftosError,
    RateLimited,
    TooLarge,
    Unauthorized,
    Unavailable,
)
from raftos.state.domains import etcd

UNKNOWN = 2
DEADLINE_EXCEEDED = 4
INVALID = 3
NOT_FOUND = 5
DENIED = 7
EXHAUSTED = 8
FAILED = 9
OUT_OF_RANGE = 11
UNIMPLEMENTED = 12
INTERNAL = 13
UNAVAILABLE = 14
UNAUTHENTICATED = 16

_STATUS = {
    INVALID: 400, NOT_FOUND: 404, DENIED: 403, EXHAUSTED: 429, FAILED: 412, OUT_OF_RANGE: 400,
    UNIMPLEMENTED: 501, INTERNAL: 500, UNAVAILABLE: 503, UNAUTHENTICATED: 401, UNKNOWN: 500,
}  # fmt: skip
NO_LEADER = "etcdserver: no leader"
TIMED_OUT = "etcdserver: request timed out"
NOT_STARTED = "there is no connection available"
"""After this message, unlike etcd's own, clientv3 retries a write at its next endpoint."""
PERMISSION_DENIED = "etcdserver: permission denied"
_EXACT = {
    DENIED: PERMISSION_DENIED,
    UNAVAILABLE: TIMED_OUT,
    UNAUTHENTICATED: "etcdserver: invalid auth token",
}
_OUT_OF_RANGE: Final = {etcd.IS_COMPACTED, etcd.IS_FUTURE, etcd.LONG_LEASE}
# Error class -> gRPC code. The first match wins.
_KINDS: Final = (
    (NotEnabled, UNAVAILABLE), (TooLarge, INVALID), (InvalidInput, INVALID), (NotFound, NOT_FOUND),
    (Conflict, FAILED), (LimitReached, EXHAUSTED), (NoSpace, EXHAUSTED), (Unauthorized, UNAUTHENTICATED),
    (Denied, DENIED), (Overloaded, EXHAUSTED), (Unavailable, UNAVAILABLE),
)  # fmt: skip


class NoToken(InvalidInput):
    """The request has no token, which etcd reports as an invalid argument."""


class NoLeader(Unavailable):
    """This member knows no leader, so it did not start the request."""


class LockFailed(Conflict):
    """An error of the Lock or Election service, for which etcd has no specific code."""


def status_of(error: RaftosError) -> tuple[int, str]:
    """Return the gRPC status. clientv3 recognizes an error by its whole message."""
    code = code_of(error)
    if isinstance(error, NoLeader):
        return code, NO_LEADER
    if isinstance(error, NoSpace):
        return code, "etcdserver: mvcc: database space exceeded"
    if isinstance(error, RateLimited | Overloaded) or error.message == etcd.BUSY:
        return code, "etcdserver: too many requests"
    return code, _EXACT.get(code, error.message)


def code_of(error: RaftosError) -> int:
    if isinstance(error, LockFailed):
        return UNKNOWN
    if error.message in _OUT_OF_RANGE:
        return OUT_OF_RANGE
    return next((code for kind, code in _KINDS if isinstance(error, kind)), INTERNAL)


def _json_code(error: RaftosError) -> int:
    """JSON clients, such as Patroni, retry only what is unavailable."""
    return UNAVAILABLE if isinstance(error, Overloaded) else code_of(error)


def body_of(error: RaftosError) -> dict[str, str | int]:
    code = _json_code(error)
    message = error.message
    if code == UNAVAILABLE:
        message = f"{TIMED_OUT} ({message})"
    return {"error": message, "message": message, "code": code}


def refusal(error: RaftosError) -> Response:
    return Response(
        _STATUS[_json_code(error)],
        msgspec.json.encode(body_of(error)),
        headers=retry_header(error),
        is_unavailable=calls_for_failover(error),
    )
