"""The addresses at which other nodes reach a member."""

from __future__ import annotations

import socket

import msgspec

from raftos.config import API_PORT, Voter, is_loopback
from raftos.errors import Unreachable
from raftos.host.ports import LOOPBACK

_ROUTE_PROBE = "192.0.2.1"
"""An unassigned address (RFC 5737) used to look up the default route. No packet is sent to it."""


class MemberAddress(msgspec.Struct):
    """The id, name and addresses of a member on this host.

    `host` is the advertised name or address. A non-loopback host requires `tls`, and the daemon then listens
    on all interfaces, because the advertised address may not be a local one.
    """

    id: str
    name: str
    api_port: int
    peer_port: int
    tls: bool = False
    host: str = LOOPBACK
    etcd_port: int = 0
    """The port of the etcd gateway; 0 if it is disabled."""

    @property
    def scheme(self) -> str:
        return "https" if self.tls else "http"

    @property
    def endpoint(self) -> str:
        return f"{self.scheme}://{bracketed(self.host)}:{self.api_port}"

    @property
    def peer_address(self) -> str:
        return f"{bracketed(self.host)}:{self.peer_port}"

    @property
    def listens_on(self) -> str:
        """The host to listen on; empty for all IPv4 and IPv6 addresses."""
        return self.host if is_loopback(f"{bracketed(self.host)}:1") else ""

    def voter(self) -> Voter:
        """Return this member's entry for the list of voters."""
        return Voter(self.id, self.name, self.peer_address, self.endpoint)


def bracketed(host: str) -> str:
    """Enclose an IPv6 address in brackets, so that a port can follow it."""
    return f"[{host}]" if ":" in host else host


def own_address(towards: str = _ROUTE_PROBE) -> str:
    """Return this host's source address on the route to `towards`, or its first address without a route.

    Raises Unreachable if the name cannot be resolved.
    """
    try:
        family, kind, _, _, address = socket.getaddrinfo(towards, API_PORT, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except socket.gaierror as error:
        raise Unreachable(f"cannot resolve {towards}: {error.strerror}") from error
    except OSError:
        return _first_address()


def _first_address() -> str:
    import psutil

    for name, addresses in sorted(psutil.net_if_addrs().items()):
        for each in addresses:
            if name != "lo" and each.family == socket.AF_INET:
                return str(each.address)
    return LOOPBACK
