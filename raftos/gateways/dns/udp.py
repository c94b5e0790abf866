"""A UDP socket that replies from the address that each query was sent to.

On a socket bound to all addresses, the kernel would choose the source address by route, and resolvers discard
a reply from an address that they did not query. asyncio's transports cannot set the source address.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress

IP_PKTINFO = 8
"""Linux's value; `socket` has the name only since Python 3.12."""
_CONTROL_BYTES = 128
_NO_INTERFACE = bytes(4)


def bind_udp(host: str, port: int) -> socket.socket:
    """Return a bound, non-blocking socket for `reply_once`. Raises OSError."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    udp = socket.socket(family, kind)
    try:
        udp.setblocking(False)
        if family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        udp.bind(address)
    except OSError:
        udp.close()
        raise
    return udp


def reply_once(udp: socket.socket, max_bytes: int, respond: Callable[[bytes], bytes | None]) -> None:
    """Receive one datagram and send its reply, if any. A failed send counts as packet loss."""
    with suppress(OSError):
        packet, control, flags, client = udp.recvmsg(max_bytes, _CONTROL_BYTES)
        if not flags & socket.MSG_TRUNC and (response := respond(packet)):
            source = [(level, kind, _without_interface(level, info)) for level, kind, info in control]
            udp.sendmsg([response], source, 0, client)


def _without_interface(level: int, info: bytes) -> bytes:
    """Clear the interface index of an `in_pktinfo` or `in6_pktinfo`, so that the reply is routed normally."""
    return _NO_INTERFACE + info[4:] if level == socket.IPPROTO_IP else info[:16] + _NO_INTERFACE
