"""The addresses at which other nodes reach a member.

`CONFIG.address` holds the advertised address if it was detected, and is empty if it was given. While the host
does not have a detected address, the member advertises another. That is never saved: the first address may
only be late, as that of a VPN is, and an interrupted move leaves nothing behind.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import msgspec

from raftos.common.durable import write_file
from raftos.config import API_PORT, EVERYWHERE, Config, Voter, is_loopback, split_address, with_port
from raftos.config.env import read_overrides
from raftos.errors import Unreachable
from raftos.host.ports import LOOPBACK

if TYPE_CHECKING:
    from ssl import SSLContext

SUFFIX = ".address"
_BRIDGES = ("docker", "br-", "podman", "cni", "virbr", "lxcbr", "lxdbr")
"""The names of the interfaces of containers and VMs, which other hosts cannot reach."""
_ROUTE_PROBES = ("192.0.2.1", "2001:db8::1")
"""Unassigned addresses (RFC 5737 and 3849) used to look up the default routes. No packet is sent to them."""

# From linux/in6.h. The default may be a temporary address, which expires within days.
_IPV6_ADDR_PREFERENCES = 72
_PREFER_PUBLIC = 2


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
        return f"{self.scheme}://{with_port(self.host, self.api_port)}"

    @property
    def peer_address(self) -> str:
        return with_port(self.host, self.peer_port)

    @property
    def listens_on(self) -> str:
        """The host to listen on; empty for all IPv4 and IPv6 addresses."""
        return self.host if is_loopback(with_port(self.host, 1)) else ""

    def voter(self) -> Voter:
        """Return this member's entry for the list of voters."""
        return Voter(self.id, self.name, self.peer_address, self.endpoint)


def own_address(towards: str | None = None) -> str:
    """Return this host's source address on the route to `towards`, or else another, IPv4 first.

    Raises Unreachable if the name cannot be resolved.
    """
    import psutil

    try:
        targets = [] if towards is None else socket.getaddrinfo(towards, API_PORT, type=socket.SOCK_DGRAM)
    except socket.gaierror as error:
        raise Unreachable(f"cannot resolve {towards}: {error.strerror}") from error
    stats = psutil.net_if_stats()
    unusable = _local_addresses({name for name in stats if name.startswith(_BRIDGES) or not stats[name].isup})
    # A link-local IPv6 address is useless without the other host's name for the interface.
    local = [each for each in _local_addresses() if _is_routable(each) or each.startswith("169.254.")]
    local.sort(key=lambda each: (each in unusable, not _is_routable(each), ":" in each))
    routed = _sources(*(str(each[4][0]) for each in targets))
    found = (*_sources(*_ROUTE_PROBES), *(each for each in local if each not in unusable))
    usable = sorted(filter(_is_routable, found), key=lambda each: ":" in each)
    return [*routed, *usable, *local, LOOPBACK][0]


def _sources(*targets: str) -> Iterator[str]:
    """The source address for each of the targets that is an IP address with a route."""
    for target in targets:
        family = socket.AF_INET6 if ":" in target else socket.AF_INET
        with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            with suppress(OSError):  # Only IPv6 has the option.
                probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_PUBLIC)
            probe.connect((str(ip_address(target)), API_PORT))
            yield probe.getsockname()[0]


def _local_addresses(interfaces: set[str] | None = None) -> list[str]:
    import psutil

    by_name = sorted(psutil.net_if_addrs().items())
    found = (each for name, own in by_name if interfaces is None or name in interfaces for each in own)
    return [each.address for each in found if each.family in {socket.AF_INET, socket.AF_INET6}]


def _is_routable(address: str) -> bool:
    return not (ip_address(address).is_loopback or ip_address(address).is_link_local)


def host_of(config: Config) -> str:
    return urlsplit(config.effective_endpoint).hostname or ""


def _peer_hosts(config: Config) -> list[str]:
    others = (each.endpoint for each in config.voters if each.id != config.member_id)
    return [urlsplit(each).hostname or "" for each in (*others, *(f"//{each}" for each in config.peer_seeds))]


def record_origin(config_file: Path, host: str, *, is_detected: bool) -> None:
    """Record whether the advertised `host` may be replaced. Raises OSError."""
    write_file(config_file.with_suffix(SUFFIX), host.encode() if is_detected else b"")


def adopt(config_file: Path, config: Config) -> None:
    """Take the address of an older release as detected if detection still finds it, unlike one behind NAT."""
    with suppress(OSError):  # A member must start on a full disk.
        is_unknown = not config_file.with_suffix(SUFFIX).exists()
        if is_unknown and host_of(config) in {own_address(), *_sources(*_peer_hosts(config))}:
            record_origin(config_file, host_of(config), is_detected=True)


def is_detected(config_file: Path, config: Config) -> bool:
    """Whether the address follows the host. One that was edited in the configuration does not."""
    if read_overrides().keys() & {"advertised_endpoint", "advertised_peer_address"}:
        return False
    with suppress(OSError):
        listeners = {split_address(each)[0] for each in (config.api_address, config.peer_address)}
        recorded = config_file.with_suffix(SUFFIX).read_bytes()
        return listeners <= EVERYWHERE and recorded == host_of(config).encode()
    return False


def follow_host(config_file: Path, config: Config, current: str = "") -> Config:
    """Return `config` with the address to advertise now. `current` is the one that the daemon advertises."""
    if not is_detected(config_file, config) or (first := host_of(config)) in (local := _local_addresses()):
        return config
    found = filter(_is_routable, _sources(*_peer_hosts(config), first, *_ROUTE_PROBES))
    # The default route's address gives way to that of a route to the cluster which has come up since.
    stays = current in local and current not in _sources(*_ROUTE_PROBES)
    return advertising(config, current if stays else next(found, current or first))


def advertising(config: Config, address: str) -> Config:
    """Return `config` advertising HOST at its present ports, or HOST:PORT and the next port for peers."""
    before = host_of(config)
    url = urlsplit(config.effective_endpoint)
    host, port = split_address(with_port(address, 0))
    peer = config.effective_peer_address
    if peer and split_address(peer)[0] == before:  # Peers may have been given a network of their own.
        peer = with_port(host, port + 1 if port else split_address(peer)[1])
    endpoint = f"{url.scheme}://{with_port(host, port or url.port or 443)}"
    changes = {"advertised_peer_address": peer, "advertised_endpoint": endpoint}
    for setting in ("api_address", "peer_address"):
        bound, bound_port = split_address(getattr(config, setting))
        is_local = is_loopback(with_port(host, 1)) or host in _local_addresses()
        if bound == before != host and (is_local or is_loopback(with_port(bound, 1))):
            changes[setting] = with_port(host if is_local else "", bound_port)
    return msgspec.structs.replace(config, **changes)


async def can_connect(endpoint: str, timeout_s: float, tls: SSLContext | None = None) -> bool:
    import asyncio  # Slow to import.

    with suppress(OSError, ValueError):
        url = urlsplit(endpoint)
        async with asyncio.timeout(timeout_s):
            port = url.port or (443 if url.scheme == "https" else 80)
            _, writer = await asyncio.open_connection(url.hostname, port, ssl=tls)
        writer.close()  # An abort would drop the handshake's last message, and the peer would log a warning.
        return True
    return False
