"""Finds the inode of a TCP socket on this host by its addresses."""

from __future__ import annotations

import re
import socket
import struct
from contextlib import suppress
from functools import cache

from raftos.agent.supervisor import procfs

Address = tuple[str, int]

CLOSED = 0
"""The inode of a socket that no process holds any longer."""

# From sock_diag(7) and netlink(7).
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFF_FFFF
_NO_COOKIE = b"\xff" * 8
_HEADER = struct.Struct("=IHH8x")
"""`nlmsghdr`: length, type and flags."""
_REQUEST = struct.Struct("=BB2xI")
"""The start of `inet_diag_req_v2`: family, protocol and states."""
_SOCKET_ID = struct.Struct("!HH16s16s4x8s")
"""`inet_diag_sockid`: both ports, both addresses and a cookie."""
_RESPONSE = struct.Struct("=68xI")
"""`inet_diag_msg`, which ends with the inode."""


def find_inode(local: Address, remote: Address) -> int | None:
    """Return the inode of the socket that connects `local` to `remote`, or None if there is none."""
    with suppress(OSError):
        if _has_sock_diag():
            return query_kernel(local, remote)
    inode = search_tables(local, remote)
    if inode is None:  # A table that changes while it is read can omit a row.
        inode = search_tables(local, remote)
    return inode


@cache
def _has_sock_diag() -> bool:
    """Look up a known socket. A kernel without the module `tcp_diag` reports every socket as missing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return bool(query_kernel(listener.getsockname(), ("127.0.0.1", 0)))


def query_kernel(local: Address, remote: Address) -> int | None:
    """Look up one IPv4 connection in constant time. Raises OSError."""
    request = _REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, _ALL_STATES)
    request += _SOCKET_ID.pack(
        local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0]), _NO_COOKIE
    )
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        response = kernel.recv(4096, socket.MSG_DONTWAIT)  # The kernel responds within `send`.
    _, message_type, _ = _HEADER.unpack_from(response)
    if message_type != _SOCK_DIAG_BY_FAMILY:
        return None
    return int(_RESPONSE.unpack_from(response, _HEADER.size)[0])


def search_tables(local: Address, remote: Address) -> int | None:
    """Search all of the host's sockets, which takes many milliseconds; see proc_net(5)."""
    row = re.compile(rf":{local[1]:04X} \w+:{remote[1]:04X}(?: +\S+){{6}} +(\d+)")
    for table in ("tcp", "tcp6"):
        if match := row.search(procfs.read(f"/proc/net/{table}")):
            return int(match[1])
    return None
