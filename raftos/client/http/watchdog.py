"""Ends a long request early if its member hangs, or is cut off from the majority.

Silence alone proves nothing, because the member may be working or the link may be full. A request is aborted
only if its connection moves no bytes, and probes show that its member is silent or has no quorum, while
another member does better.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from raftos.client.http.connection import Broken, Silent

_COUNTERS = {"linux": (11, slice(120, 136)), "darwin": (0x106, slice(56, 96))}
"""The socket option (TCP_INFO, TCP_CONNECTION_INFO), and where it counts the bytes sent and received."""


def traffic(transport: asyncio.Transport) -> bytes:
    """Return the kernel's counters, or b"" if it has none. Buffers hide progress from the transport."""
    with suppress(KeyError, OSError):
        option, counters = _COUNTERS[sys.platform]
        if not transport.is_closing() and (link := transport.get_extra_info("socket")):
            return bytes(link.getsockopt(socket.IPPROTO_TCP, option, counters.stop)[counters])
    return b""


@contextmanager
def abort_if_hung(
    url: str, is_hung: Callable[[], Awaitable[bool]], probe_s: float, transport: asyncio.Transport
) -> Iterator[None]:
    """Watch the request on `transport`. Raises Silent about 1.5 times `probe_s` after its member hung."""

    async def watch() -> bool:
        """Abort the connection once it is idle and its member is hung; return whether it did."""
        await asyncio.sleep(probe_s / 4)
        while True:
            before = traffic(transport)
            if not any(before):
                return False
            await asyncio.sleep(probe_s / 4)
            if traffic(transport) == before:
                has_hung, _ = await asyncio.gather(is_hung(), asyncio.sleep(probe_s))
                if has_hung and traffic(transport) == before:
                    transport.abort()
                    return True

    watching = asyncio.create_task(watch())
    try:
        yield
    except Broken as error:
        if watching.done() and not watching.cancelled() and watching.result():
            raise Silent(f"{url} has stopped responding, or has lost its quorum") from error
        raise
    finally:
        watching.cancel()
