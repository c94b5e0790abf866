"""S3 errors: a code that clients match on, an HTTP status and a message."""

from __future__ import annotations

from typing import Final

from raftos.api.http.responses import Response, calls_for_failover, retry_header
from raftos.errors import (
    Conflict,
    Denied,
    InvalidInput,
    LimitReached,
    NoSpace,
    NotFound,
    Overloaded,
    RaftosError,
    RateLimited,
    TooLarge,
    Unauthorized,
    Unavailable,
)
from raftos.gateways.s3.xml import XML, render


class S3Error(RaftosError):
    """An error with its S3 error code and HTTP status."""

    def __init__(self, s3_code: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.s3_code = s3_code
        self.status = status


def not_implemented(what: str) -> S3Error:
    """Build the 501 error for an S3 feature that is not supported."""
    return S3Error("NotImplemented", f"{what}; the S3 guide lists the differences", 501)


def precondition(message: str) -> S3Error:
    return S3Error("PreconditionFailed", message, 412)


# Error class, S3 code and HTTP status. The first match wins.
_KINDS: Final = (
    (TooLarge, "KeyTooLongError", 400),
    (InvalidInput, "InvalidArgument", 400),
    (NotFound, "NoSuchKey", 404),
    (Conflict, "InvalidRequest", 400),
    (Denied, "AccessDenied", 403),
    (Unauthorized, "InvalidAccessKeyId", 403),
    (Overloaded, "SlowDown", 503),
    (RateLimited, "SlowDown", 429),
    (LimitReached, "QuotaExceeded", 403),
    (NoSpace, "InsufficientStorage", 507),
    (Unavailable, "ServiceUnavailable", 503),
)


def s3_error(error: RaftosError) -> S3Error:
    """Convert any raftos error to an S3 error."""
    if isinstance(error, S3Error):
        return error
    for kind, code, status in _KINDS:
        if isinstance(error, kind):
            return S3Error(code, error.message, status)
    return S3Error("InternalError", error.message, 500)


def refusal(error: RaftosError, resource: str, request_id: str) -> Response:
    converted = s3_error(error)
    fields = ("Code", converted.s3_code), ("Message", converted.message), ("Resource", resource)
    body = render("Error", [*fields, ("RequestId", request_id)], has_namespace=False)
    return Response(
        converted.status, body, XML, retry_header(error), is_unavailable=calls_for_failover(error)
    )
