"""Members of a cluster on the local network, found by multicast DNS (RFC 6762): `raftos join` without a host.

A member announces its endpoint and the cluster's pin, if the extra `lan` is installed there. Anybody may
announce anything. So this says where to ask, and no more: whoever answers is held against the pin in the
token before that is sent.
"""

from __future__ import annotations

import asyncio
import importlib.util
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

from raftos.errors import InvalidInput, NotFound

SERVICE = "_raftos._tcp.local."
PIN, ENDPOINT = "pin", "endpoint"
LOOK_S = 10.0
ANSWER_MS = 2_000


def is_installed() -> bool:
    """Whether this machine has the extra `lan`."""
    return importlib.util.find_spec("zeroconf") is not None


@asynccontextmanager
async def announced(member_id: str, endpoint: str, pin: str) -> AsyncIterator[None]:
    """Tell the local network where a member is, until the block ends. Raises OSError."""
    from zeroconf import IPVersion
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

    parts = urlsplit(endpoint)
    found = await asyncio.get_running_loop().getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_STREAM)
    told = AsyncServiceInfo(
        SERVICE,
        f"{member_id}.{SERVICE}",
        port=parts.port,
        properties={PIN: pin, ENDPOINT: endpoint},
        server=f"{member_id}.local.",
        parsed_addresses=[str(each[4][0]) for each in found],
    )
    network = AsyncZeroconf(ip_version=IPVersion.V4Only)
    try:
        await (await network.async_register_service(told))
        yield
    finally:
        await network.async_close()


async def find(pin: str, within_s: float = LOOK_S) -> str:
    """The endpoint of the first member that says it belongs to a cluster. Raises InvalidInput, NotFound."""
    if not is_installed():
        raise InvalidInput(
            'specify a member, as in `raftos join HOST --token T`; discovery needs `pip install "zeroconf<1"`'
        )
    from zeroconf import IPVersion
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

    heard: asyncio.Queue[str] = asyncio.Queue()

    def hear(**said: Any) -> None:
        heard.put_nowait(said["name"])

    network = AsyncZeroconf(ip_version=IPVersion.V4Only)
    browser = AsyncServiceBrowser(network.zeroconf, SERVICE, handlers=[hear])
    try:
        async with asyncio.timeout(within_s):
            while True:
                said = await network.async_get_service_info(SERVICE, await heard.get(), ANSWER_MS)
                told = said.decoded_properties if said else {}
                if told.get(PIN) == pin and (endpoint := told.get(ENDPOINT)):
                    return endpoint
    except TimeoutError:
        raise NotFound(
            "no member of this token's cluster was found on the local network; specify one: `raftos join "
            "HOST --token T`"
        ) from None
    finally:
        await browser.async_cancel()
        await network.async_close()
