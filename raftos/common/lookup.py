"""Host name resolution, with at most one lookup in flight per name.

A lookup cannot be cancelled: if the name servers do not respond, it occupies its thread long after the
connection attempt has timed out. If each attempt started a new lookup, the thread pool would fill up, process
exit would wait for all of them, and a slow name server's response would never be used.
"""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address
from typing import Any
from weakref import WeakKeyDictionary

_Lookup = asyncio.Task[list[str]]
_running: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, _Lookup]] = WeakKeyDictionary()


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host, in the resolver's order. Raises OSError."""
    try:
        ip_address(host.partition("%")[0])
    except ValueError:
        loop = asyncio.get_running_loop()
        running = _running.setdefault(loop, {})
        if host not in running:
            running[host] = loop.create_task(_look_up(host))
            running[host].add_done_callback(lambda ended: _forget(running, host, ended))
        return await asyncio.shield(running[host])
    return [host]


async def _look_up(host: str) -> list[str]:
    found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(_ip_of(address) for *_, address in found))


def _ip_of(address: tuple[Any, ...]) -> str:
    """Return the IP of a socket address, with its scope if it is link-local."""
    match address:
        case (ip, _, _, scope) if scope and "%" not in ip:
            return f"{ip}%{scope}"
    return str(address[0])


def _forget(running: dict[str, _Lookup], host: str, ended: _Lookup) -> None:
    del running[host]
    if not ended.cancelled():
        # Retrieve the lookup's exception, or asyncio logs a warning if no caller is still waiting.
        ended.exception()
