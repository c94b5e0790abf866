"""Browser logins: half of a token is in a cookie, and the dashboard sends the other half.

    POST /v1/login {"user", "password", "cookie": true}
        -> Set-Cookie: raftos-4001=HALF; HttpOnly; SameSite=Strict     hidden from scripts
        -> {"token": "raftos_page_ID_HALF", ...}                       stored in `localStorage`
    GET /v1/status
        Cookie: raftos-4001=HALF
        Authorization: Bearer raftos_page_ID_HALF

A cookie alone is unsafe: browsers send it to every port of a host, and a page on any port can make them send
it here. Those servers and pages lack the other half, because `localStorage` is private to one port. The
cookie's name includes the port as the browser sees it, so that clusters on one host do not log each other
out. The member that serves the login stores nothing locally, so every member accepts the two halves.
"""

from __future__ import annotations

from typing import Any

import msgspec

from raftos.api.auth import token_of
from raftos.api.http.connection import Request
from raftos.errors import Denied
from raftos.rpc.access import LOGIN_TTL_MS, LoggedIn
from raftos.security import keys

_HALF_TOKEN_PREFIX = f"raftos_{keys.PAGE}_"
_ALLOWED_FETCH_SITES = {b"same-origin", b"none"}


class BrowserLogins:
    """Sets, reads and clears login cookies. With `tls`, cookies are marked `Secure`."""

    def __init__(self, *, tls: bool) -> None:
        self._tls = tls

    def token_of(self, request: Request) -> str:
        """Return the request's token, or an empty string if there is none.

        A browser sends half of its token in a header and half in a cookie; the two are joined here. Raises
        Denied if such a token comes from another site.
        """
        token = token_of(request)
        if not token.startswith(_HALF_TOKEN_PREFIX):
            return token
        if request.headers.get(b"sec-fetch-site", b"none") not in _ALLOWED_FETCH_SITES:
            raise Denied("cross-origin requests are not allowed")
        return keys.whole(token, _cookies(request).get(self._name(request), ""))

    def begin(self, request: Request, login: Any, response: LoggedIn) -> tuple[LoggedIn, str]:
        """Return a login's response and headers.

        If the client asked for a cookie, split the token: half goes into the cookie, and half stays in the
        body.
        """
        if not login.cookie:
            return response, ""
        half, cookie = keys.halves(response.token)
        return msgspec.structs.replace(response, token=half), self._cookie(
            request, cookie, LOGIN_TTL_MS // 1000
        )

    def end(self, request: Request, _logout: Any, response: Any) -> tuple[Any, str]:
        """Return a logout's response, and a header that clears the login cookie if the request has one."""
        has_cookie = self._name(request) in _cookies(request)
        return response, self._cookie(request, "", 0) if has_cookie else ""

    def _cookie(self, request: Request, value: str, age_s: int) -> str:
        """Return the Set-Cookie header line that stores `value` for `age_s`."""
        secure = "; Secure" if self._tls else ""
        attributes = f"Path=/; Max-Age={age_s}; HttpOnly; SameSite=Strict{secure}"
        return f"Set-Cookie: {self._name(request)}={value}; {attributes}\r\n"

    def _name(self, request: Request) -> str:
        """Return the cookie's name, which includes the port as the browser sees it."""
        host = request.header(b"host") or ""
        port = host.rpartition(":")[2]
        return f"raftos-{port if port.isdecimal() and port.isascii() else 443 if self._tls else 80}"


def _cookies(request: Request) -> dict[str, str]:
    """Parse the request's cookies, including those set by other servers on this host."""
    cookies: dict[str, str] = {}
    for pair in (request.header(b"cookie") or "").split(";"):
        name, _, value = pair.strip().partition("=")
        cookies[name] = value
    return cookies
