"""Range parsing and streamed file responses, shared by the HTTP API and the S3 gateway."""

from __future__ import annotations

import re
from typing import Protocol

import structlog

from raftos.api.http.responses import Outlet, StreamResponse
from raftos.errors import RaftosError

_RANGE = re.compile(r"bytes=([0-9]{0,30})-([0-9]{0,30})")
_log = structlog.get_logger(__name__)


class Download(Protocol):
    async def run(self, outlet: Outlet, /) -> None: ...

    def close(self) -> None: ...


def parse_range(header: str, size_bytes: int) -> tuple[int, int] | None:
    """Return the start and stop of a single byte range; None if the header must be ignored.

    An empty range is unsatisfiable.
    """
    found = _RANGE.fullmatch(header.strip())
    if found is None or not any(found.groups()):
        return None
    first, last = found.groups()
    start = int(first) if first else max(0, size_bytes - int(last))
    return start, min(int(last) + 1, size_bytes) if first and last else size_bytes


async def no_body(_outlet: Outlet) -> None:
    """Write nothing, as the body of a response to HEAD."""


def with_body(response: StreamResponse, download: Download, path: str) -> StreamResponse:
    """Make a download the body of a response. A failure after the headers resets the connection."""

    async def run(outlet: Outlet) -> None:
        try:
            await download.run(outlet)
        except RaftosError as error:
            _log.warning("a file was not sent to its end", path=path, reason=error.message)
            raise ConnectionResetError("part of the file is unavailable") from error

    response.run = run
    response.close = download.close
    return response
