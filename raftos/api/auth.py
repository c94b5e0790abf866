"""The gate of this listener: requests that come from a page of somebody else go no further.

1. **Host** names this listener (a page that rebinds its own name to 127.0.0.1 does not). Without a port it
   means port 80, which clients leave out. With TLS any name will do: load balancers and tunnels have their
   own, and a page that rebinds its name has no certificate for it.
2. **Origin**, when a browser sends one, is this listener's own.

Then the credential in **Authorization** says who asks (`member/auth/credentials.py`), of pages together with
a cookie (`cookies.py`). Whether they may is decided by `Member.allow`.
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.errors import Denied

LEFT_OUT_PORT = 80
"""The port of `http://` addresses that name none."""
_BEARER = "Bearer "


class Gate:
    """`host` and `port` are what the API listens on."""

    def __init__(self, host: str, port: int, *, tls: bool = False) -> None:
        names = {"127.0.0.1", "localhost", "[::1]", f"[{host}]" if ":" in host else host}
        ports = {f":{port}", ""} if port == LEFT_OUT_PORT else {f":{port}"}
        self._hosts = {f"{name}{port}".encode() for name in names for port in ports}
        self.tls = tls

    def admit(self, request: Request) -> None:
        """Raises Denied."""
        headers = request.headers
        host = headers.get(b"host", b"").lower()
        if not self.tls and host not in self._hosts:
            raise Denied("the Host header does not name this member's API; use its endpoint as the address")
        own_origin = (b"https://" if self.tls else b"http://") + host
        if b"origin" in headers and headers[b"origin"].lower() != own_origin:
            raise Denied("cross-origin requests are not allowed")


def token_of(request: Request) -> str:
    """The token in the header of a request; empty if it has none."""
    given = request.header(b"authorization") or ""
    return given.removeprefix(_BEARER) if given.startswith(_BEARER) else ""
