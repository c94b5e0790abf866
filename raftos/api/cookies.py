"""Browser logins: half of a token is in a cookie, and the page sends the other half.

    POST /v1/login {"user", "password", "cookie": true}
        -> Set-Cookie: raftos-4001=HALF; HttpOnly; SameSite=Strict     kept by the browser, shown to no script
        -> {"token": "raftos_page_ID_HALF", ...}                       kept by the page in `localStorage`
    GET /v1/status
        Cookie: raftos-4001=HALF
        Authorization: Bearer raftos_page_ID_HALF

Browsers send a host's cookies to every port of it, and pages of every port may have them sent here. Neither
has the other half: a page reads its own `localStorage` alone, which belongs to one port. A cookie is named by
that port, as the browser sees it, so that clusters on one host do not sign each other out. The member that is
asked keeps nothing, so every member takes both halves.
"""

from __future__ import annotations

from typing import Any

import msgspec

from raftos.api.auth import token_of
from raftos.api.http.connection import Request
from raftos.errors import Denied
from raftos.rpc.access import LOGIN_TTL_MS, LoggedIn
from raftos.security import keys

_HALF = f"raftos_{keys.PAGE}_"
_OWN_PAGES = {b"same-origin", b"none"}


class Sessions:
    """`tls`: the listener speaks TLS, and so cookies are for that alone."""

    def __init__(self, *, tls: bool) -> None:
        self._tls = tls

    def token_of(self, request: Request) -> str:
        """The token that a request carries, in one piece or in two; empty if it has none. Raises Denied."""
        given = token_of(request)
        if not given.startswith(_HALF):
            return given
        if request.headers.get(b"sec-fetch-site", b"none") not in _OWN_PAGES:
            raise Denied("cross-origin requests are not allowed")
        return keys.whole(given, _cookies(request).get(self._name(request), ""))

    def begin(self, request: Request, wanted: Any, given: LoggedIn) -> tuple[LoggedIn, str]:
        """The answer to a login, and its headers."""
        if not wanted.cookie:
            return given, ""
        half, cookie = keys.halves(given.token)
        return msgspec.structs.replace(given, token=half), self._cookie(request, cookie, LOGIN_TTL_MS // 1000)

    def end(self, request: Request, _wanted: Any, given: Any) -> tuple[Any, str]:
        """The answer to a logout, and its headers."""
        known = self._name(request) in _cookies(request)
        return given, self._cookie(request, "", 0) if known else ""

    def _cookie(self, request: Request, value: str, age_s: int) -> str:
        secure = "; Secure" if self._tls else ""
        kept = f"Path=/; Max-Age={age_s}; HttpOnly; SameSite=Strict{secure}"
        return f"Set-Cookie: {self._name(request)}={value}; {kept}\r\n"

    def _name(self, request: Request) -> str:
        host = request.header(b"host") or ""
        port = host.rpartition(":")[2]
        return f"raftos-{port if port.isdecimal() and port.isascii() else 443 if self._tls else 80}"


def _cookies(request: Request) -> dict[str, str]:
    """The cookies of a request, those of others on this host among them."""
    found: dict[str, str] = {}
    for pair in (request.header(b"cookie") or "").split(";"):
        name, _, value = pair.strip().partition("=")
        found[name] = value
    return found
