"""Host and Origin checks, which reject requests made by pages of other web sites.

1. **Host** must name this listener's host, which defeats DNS rebinding to 127.0.0.1. Its port may differ,
   as through an SSH tunnel. With TLS any name is accepted: load balancers and tunnels use their own names,
   and a rebinding page has no certificate for its name.
2. **Origin**, when a browser sends one, must match Host, including its port. Opening the dashboard is exempt.

After these checks, the credential in **Authorization** identifies the client (`member/auth/credentials.py`);
browsers add a cookie (`cookies.py`). `Member.allow` then authorizes the request.
"""

from __future__ import annotations

import re

from raftos.api.http.connection import Request
from raftos.errors import Denied

_PORT = re.compile(rb":\d+\Z")
_BEARER = "Bearer "


class Gate:
    """Checks the Host and Origin headers against the `host` on which the API listens."""

    def __init__(self, host: str, *, tls: bool = False) -> None:
        names = {"127.0.0.1", "localhost", "[::1]", f"[{host}]" if ":" in host else host}
        self._names = {name.encode() for name in names}
        self.tls = tls

    def admit(self, request: Request, *, from_any_origin: bool = False) -> None:
        """Raise Denied if the request has a foreign Host or Origin header."""
        headers = request.headers
        host = headers.get(b"host", b"").lower()
        if not self.tls and _PORT.sub(b"", host) not in self._names:
            raise Denied("the Host header does not name this member's API; use its endpoint as the address")
        own_origin = (b"https://" if self.tls else b"http://") + host
        if not from_any_origin and b"origin" in headers and headers[b"origin"].lower() != own_origin:
            raise Denied("cross-origin requests are not allowed")


def token_of(request: Request) -> str:
    """Return the bearer token from the Authorization header, or an empty string."""
    header = request.header(b"authorization") or ""
    return header.removeprefix(_BEARER) if header.startswith(_BEARER) else ""
