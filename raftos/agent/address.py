"""Finds the IP address at which other nodes reach this node's tasks."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlsplit


def find_address(advertised: str, endpoints: Sequence[str]) -> str:
    """The advertised host's address, else the local address of the route to a member; empty if unknown.

    Blocks on name resolution. Loopback is the last choice, as a host's own name often resolves to it.
    """
    with suppress(ValueError):
        return str(ipaddress.ip_address(advertised))
    loopback = ""
    for host in filter(None, (advertised, *(urlsplit(each).hostname for each in endpoints))):
        with suppress(OSError, UnicodeError):
            family, kind, _, _, remote = min(
                socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
            )  # IPv4 first
            address = str(remote[0])
            if host != advertised:
                with socket.socket(family, kind) as probe:
                    probe.connect(remote)  # Selects a route; nothing is sent.
                    address = probe.getsockname()[0]
            if not ipaddress.ip_address(address).is_loopback:
                return address.partition("%")[0]
            loopback = loopback or address
    return loopback
