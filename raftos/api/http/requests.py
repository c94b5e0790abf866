"""Request headers that all routes share: content type and timeout."""

from __future__ import annotations

import time

from raftos.api.http.connection import Request
from raftos.api.http.responses import UnsupportedMediaType
from raftos.errors import InvalidInput

MAX_TIMEOUT_MS = 60_000
_MAX_DIGITS = 10
"""Maximum digits parsed from the timeout header.

A number this long already exceeds the timeout limit, and `int` raises on thousands of digits.
"""
MEMBERS = b"raftos-members"
"""Request header that asks for all members' endpoints in the response, so that clients track membership."""


def content_type(request: Request, *allowed: str) -> str:
    """Return the body's media type, which must be one of `allowed`. Raises UnsupportedMediaType."""
    media_type = request.header(b"content-type") or ""
    if media_type not in allowed:
        media_type = media_type.partition(";")[0].strip().lower()
    if media_type not in allowed:
        raise UnsupportedMediaType(f"the body's Content-Type has to be {' or '.join(allowed)}")
    return media_type


def deadline(request: Request, default_ms: int) -> float:
    """Return the request's deadline in `time.monotonic()` seconds. Raises InvalidInput."""
    return time.monotonic() - request.queued_s + timeout_ms(request, default_ms) / 1000


def timeout_ms(request: Request, default_ms: int) -> int:
    """Return the `Raftos-Timeout-Ms` header, or `default_ms` without one. Raises InvalidInput."""
    text = request.header(b"raftos-timeout-ms")
    if text is None:
        return default_ms
    if not text.isdecimal():
        raise InvalidInput("Raftos-Timeout-Ms has to be a whole number of milliseconds")
    return checked_timeout_ms(int(text[:_MAX_DIGITS]))


def checked_timeout_ms(given_ms: int) -> int:
    """Return the timeout unchanged. Raises InvalidInput if it is out of range."""
    if not 1 <= given_ms <= MAX_TIMEOUT_MS:
        raise InvalidInput(f"the timeout must be between 1 and {MAX_TIMEOUT_MS} milliseconds")
    return given_ms
