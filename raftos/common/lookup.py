"""Host name resolution, with at most one lookup in flight per name.

A lookup cannot be cancelled: if the name servers do not respond, it occupies its thread long after the
connection attempt has timed out. If each attempt started a new lookup, the thread pool would fill up, process
exit would wait for all of them, and a slow name server's response would never be used.
"""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address
from weakref import WeakKeyDictionary

_Lookup = asyncio.Task[object]
_running: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, _Lookup]] = WeakKeyDictionary()


async def wait_until_resolved(host: str) -> None:
    """Wait until `host` resolves; return immediately for an IP address. Raises OSError."""
    try:
        ip_address(host.partition("%")[0])
    except ValueError:
        loop = asyncio.get_running_loop()
        running = _running.setdefault(loop, {})
        if host not in running:
            running[host] = loop.create_task(_look_up(host))
            running[host].add_done_callback(lambda ended: _forget(running, host, ended))
        await asyncio.shield(running[host])


async def _look_up(host: str) -> object:
    return await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)


def _forget(running: dict[str, _Lookup], host: str, ended: _Lookup) -> None:
    del running[host]
    if not ended.cancelled():
        # Retrieve the lookup's exception, or asyncio logs a warning if no caller is still waiting.
        ended.exception()
