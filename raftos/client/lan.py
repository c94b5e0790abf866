"""Discovery of members on the local network by multicast DNS (RFC 6762), for `raftos join` without a host.

A member announces its endpoint and the cluster's pin if the `lan` extra is installed. Announcements are
unauthenticated, so they only say where to connect: the server's certificate is checked against the token's
pin before the token is sent.
"""

from __future__ import annotations

import asyncio
import importlib.util
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

from raftos.errors import InvalidInput, NotFound, needs_extra

SERVICE = "_raftos._tcp.local."
PIN = "pin"
ENDPOINT = "endpoint"
LOOK_S = 10.0
ANSWER_MS = 2_000


def is_installed() -> bool:
    """Whether the `lan` extra is installed."""
    return importlib.util.find_spec("zeroconf") is not None


@asynccontextmanager
async def announced(member_id: str, endpoint: str, pin: str) -> AsyncIterator[None]:
    """Announce a member's endpoint on the local network while the block runs. Raises OSError."""
    from zeroconf import IPVersion
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

    parts = urlsplit(endpoint)
    addresses = await asyncio.get_running_loop().getaddrinfo(
        parts.hostname, parts.port, type=socket.SOCK_STREAM
    )
    info = AsyncServiceInfo(
        SERVICE,
        f"{member_id}.{SERVICE}",
        port=parts.port,
        properties={PIN: pin, ENDPOINT: endpoint},
        server=f"{member_id}.local.",
        parsed_addresses=[str(each[4][0]) for each in addresses],
    )
    network = AsyncZeroconf(ip_version=IPVersion.V4Only)
    try:
        await (await network.async_register_service(info))
        yield
    finally:
        await network.async_close()


async def find(pin: str, within_s: float = LOOK_S) -> str:
    """Return the first endpoint announced on the LAN for the CA fingerprint `pin`.

    Raises InvalidInput, NotFound.
    """
    if not is_installed():
        raise InvalidInput(
            f"specify a member, as in `raftos join HOST --token T`; discovery {needs_extra('lan')}"
        )
    from zeroconf import IPVersion
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

    names: asyncio.Queue[str] = asyncio.Queue()

    def on_announcement(**service: Any) -> None:
        names.put_nowait(service["name"])

    network = AsyncZeroconf(ip_version=IPVersion.V4Only)
    browser = AsyncServiceBrowser(network.zeroconf, SERVICE, handlers=[on_announcement])
    try:
        async with asyncio.timeout(within_s):
            while True:
                service = await network.async_get_service_info(SERVICE, await names.get(), ANSWER_MS)
                info = service.decoded_properties if service else {}
                if info.get(PIN) == pin and (endpoint := info.get(ENDPOINT)):
                    return endpoint
    except TimeoutError:
        raise NotFound(
            "no member of this token's cluster was found on the local network; specify one: `raftos join "
            "HOST --token T`"
        ) from None
    finally:
        await browser.async_cancel()
        await network.async_close()
