"""A private network of namespaces: one host per member, connected by a switch. Needs root.

    root namespace        namespace of n1                     switch             namespace of n2
    clients  --API-->     127.0.0.1:API  (daemon)
                          127.0.0.1:PEER2 --.              bridge, nft        .-> 127.0.0.1:PEER2 (daemon)
                          (proxy)            `--> eth0 ---------------- eth0 -'   (proxy)

Members listen only on their own namespace's loopback. TCP proxies (`lines.py`) carry peer connections across
the switch, so the daemons use the normal `raftos dev` configuration while the switch drops real packets. A
socket stays in the namespace where it was created, so one process runs all proxies. Clients run in the root
namespace and reach each API through a proxy that bypasses the switch. A partitioned member thus still gets
client requests, which is the dangerous case.

Packets are dropped at the switch, because dropping them on the sender would give it an error that a real
network does not. The switch has its own namespace too, so the host's network is not modified.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Self, TypeVar

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.lines import Address, Exchange, Line, listening

CLONE_NEWNET = 0x4000_0000
LOOPBACK = "127.0.0.1"
TABLE = "table bridge part { chain drops { type filter hook forward priority 0; policy accept; }; }"
TOOLS = ("ip", "nft")

_numbers = itertools.count(1)
_libc = ctypes.CDLL(None, use_errno=True)
Made = TypeVar("Made")


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Make this thread create its sockets and processes in `namespace`, for the duration of the block."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        there = os.open(f"/run/netns/{namespace}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            _enter(there)
        finally:
            os.close(there)
        try:
            yield
        finally:
            _enter(home)
    finally:
        os.close(home)


def _enter(descriptor: int) -> None:
    if _libc.setns(descriptor, CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot enter a network namespace: {os.strerror(number)}")


def made_in(namespace: str, make: Callable[[], Made]) -> Made:
    with inside(namespace):
        return make()


def _run(*command: str) -> None:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")


@cache
def cannot() -> str | None:
    """Return the reason why network namespaces are unavailable here, or None if they work."""
    try:
        with Switch([]):
            return None
    except FileNotFoundError as error:
        return f"needs {error.filename}: apt-get install iproute2 nftables"
    except OSError as error:
        return f"needs the right to make network namespaces: run it as root ({error})"


class Switch:
    """A bridge with one host namespace per name. `drop` and `heal` create and remove partitions."""

    def __init__(self, names: Sequence[str]) -> None:
        self._prefix = f"raftos{os.getpid()}x{next(_numbers)}"
        self._names = list(names)
        self._stack = ExitStack()

    def namespace(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def address(self, name: str) -> str:
        return f"10.77.0.{self._names.index(name) + 1}"

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for name in ("switch", *self._names):
                self._make(stack, name)
            with inside(self.namespace("switch")):
                _run("ip", "link", "add", "bridge0", "type", "bridge")
                _run("ip", "link", "set", "bridge0", "up")
                _run("nft", TABLE)
            for name in self._names:
                self._plug_in(name)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _make(self, stack: ExitStack, name: str) -> None:
        namespace = self.namespace(name)
        _run("ip", "netns", "add", namespace)
        stack.callback(_run, "ip", "netns", "del", namespace)
        _run("ip", "-n", namespace, "link", "set", "lo", "up")

    def _plug_in(self, name: str) -> None:
        """Connect a host to the bridge with a veth pair, which is deleted along with either namespace."""
        machine = self.namespace(name)
        with inside(self.namespace("switch")):
            _run(
                "ip", "link", "add", f"port-{name}", "type", "veth", "peer", "name", "eth0", "netns", machine
            )
            _run("ip", "link", "set", f"port-{name}", "master", "bridge0", "up")
        _run("ip", "-n", machine, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
        _run("ip", "-n", machine, "link", "set", "eth0", "up")

    def drop(self, sender: str, receiver: str) -> None:
        """Drop all packets from `sender` to `receiver`, in that direction only."""
        addresses = f"ip saddr {self.address(sender)} ip daddr {self.address(receiver)}"
        self._nft(f"add rule bridge part drops {addresses} counter drop")

    def limit(self, receiver: str, port: int, bytes_per_s: int) -> None:
        """Limit what `receiver` gets from this TCP port of all other hosts together."""
        packets = f"ip daddr {self.address(receiver)} tcp sport {port}"
        self._nft(f"add rule bridge part drops {packets} limit rate over {bytes_per_s} bytes/second drop")

    def shape(self, name: str, rate: str) -> None:
        """Queue all that a host receives behind a link of this rate, such as `4mbit`."""
        with inside(self.namespace("switch")):
            bucket = ("tbf", "rate", rate, "burst", "32kb", "latency", "50ms")
            _run("tc", "qdisc", "replace", "dev", f"port-{name}", "root", *bucket)

    def intercept(self, name: str, port: int, exchange: Exchange) -> Line:
        """Pass new connections from other hosts to this port through a proxy, which can delay them."""
        namespace = self.namespace(name)
        with inside(namespace):
            listener = listening((self.address(name), 0))
            rule = f"tcp dport {port} dnat to {self.address(name)}:{listener.getsockname()[1]}"
            _run("nft", f"table ip proxy {{ chain c {{ type nat hook prerouting priority 0; {rule}; }}; }}")
        return exchange.line(listener, lambda: made_in(namespace, socket.socket), (self.address(name), port))

    def heal(self) -> None:
        self._nft("flush chain bridge part drops")

    def _nft(self, rule: str) -> None:
        with inside(self.namespace("switch")):
            _run("nft", rule)


class NetworkCluster(Cluster):
    """A cluster in which every member, including later ones (guests), has its own host on a switch."""

    def __init__(self, directory: Path, size: int, guests: int, exchange: Exchange, switch: Switch) -> None:
        super().__init__(directory, size, guests)
        self.switch, self._exchange = switch, exchange
        for member in self.dev.members:
            self._line(exchange, None, member.name, (LOOPBACK, member.api_port), (LOOPBACK, member.api_port))
            self._connect(exchange, member, member.peer_port)

    def connect_apis(self) -> None:
        """Let members reach each other's API too, which file contents need."""
        for member in self.dev.members:
            self._connect(self._exchange, member, member.api_port)

    def _connect(self, exchange: Exchange, member: Member, port: int) -> None:
        """Create the proxies to a member's port: one on its own host, and one on every other host."""
        inner, outer = (LOOPBACK, port), (self.switch.address(member.name), port)
        self._line(exchange, member.name, member.name, outer, inner)
        for peer in self.dev.members:
            if peer is not member:
                self._line(exchange, peer.name, peer.name, inner, outer)

    def _line(
        self, exchange: Exchange, listens: str | None, dials: str, address: Address, target: Address
    ) -> Line:
        listener = (
            listening(address)
            if listens is None
            else made_in(self.switch.namespace(listens), lambda: listening(address))
        )
        return exchange.line(listener, lambda: made_in(self.switch.namespace(dials), socket.socket), target)

    def _spawn(self, member: Member) -> None:
        with inside(self.switch.namespace(member.name)):
            super()._spawn(member)

    # Partitions.

    def drop(self, sender: Member, receiver: Member) -> None:
        self.switch.drop(sender.name, receiver.name)

    def cut(self, one: Member, other: Member) -> None:
        """Drop all packets between two members, in both directions."""
        self.drop(one, other)
        self.drop(other, one)

    def heal(self) -> None:
        self.switch.heal()


@contextmanager
def network_cluster(directory: Path, size: int, guests: int = 0) -> Iterator[NetworkCluster]:
    """Yield a cluster on a private network, not yet started, and clean up everything afterwards."""
    names = [f"n{number}" for number in range(1, size + guests + 1)]
    with Switch(names) as switch, Exchange(1) as exchange:
        made = NetworkCluster(directory, size, guests, exchange, switch)
        try:
            yield made
            made.check_logs()
        finally:
            with suppress(OSError):
                made.heal()
            made.close()
