"""What every route reads from a request besides its fields: content type and deadline."""

from __future__ import annotations

import time

from raftos.api.http.connection import Request
from raftos.api.http.responses import UnsupportedMediaType
from raftos.errors import InvalidInput

MAX_TIMEOUT_MS = 60_000
_MOST_DIGITS = 10
"""With as many a timeout is too long already; `int` raises for thousands."""


def content_type(request: Request, *allowed: str) -> str:
    """The media type of the body, one of `allowed`. Raises UnsupportedMediaType."""
    found = request.header(b"content-type") or ""
    if found not in allowed:
        found = found.partition(";")[0].strip().lower()
    if found not in allowed:
        raise UnsupportedMediaType(f"the body's Content-Type has to be {' or '.join(allowed)}")
    return found


def deadline(request: Request, default_ms: int) -> float:
    """The time to give up, in `time.monotonic()` seconds. Raises InvalidInput."""
    return time.monotonic() + timeout_ms(request, default_ms) / 1000


def timeout_ms(request: Request, default_ms: int) -> int:
    """`Raftos-Timeout-Ms`, or the default. Raises InvalidInput."""
    text = request.header(b"raftos-timeout-ms")
    if text is None:
        return default_ms
    if not text.isdecimal():
        raise InvalidInput("Raftos-Timeout-Ms has to be a whole number of milliseconds")
    return checked_timeout_ms(int(text[:_MOST_DIGITS]))


def checked_timeout_ms(given_ms: int) -> int:
    """The timeout itself. Raises InvalidInput when it is out of range."""
    if not 1 <= given_ms <= MAX_TIMEOUT_MS:
        raise InvalidInput(f"the timeout must be between 1 and {MAX_TIMEOUT_MS} milliseconds")
    return given_ms
