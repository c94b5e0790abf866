"""Serves the dashboard at `/` with its content security policy.

The policy forbids inline scripts, scripts from other origins and scripts built from strings (Trusted Types),
so text in keys, names and messages cannot execute. It allows connections to the other members, because the
dashboard fails over to them.

A page that fails over posts its drafts to `/`, so that they are in no URL. The member only returns them in
the page: it needs no login, stores nothing, and accepts any origin, as it does for a link.

Only the files in the dashboard's directory are served. They are cached compressed, about 150 kB in total.
"""

from __future__ import annotations

import gzip
import re
from functools import cache, partial
from pathlib import Path

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.api.routes.domains import Handler
from raftos.api.routes.swagger import FOLDER, compressed_response
from raftos.errors import InvalidInput
from raftos.member.member import Member

PAGE = FOLDER / "page"
TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}
FILES = {
    "/" if path.name == "index.html" else f"/page/{path.relative_to(PAGE).as_posix()}": path
    for path in sorted(PAGE.rglob("*"))
    if path.suffix in TYPES
}
"""The dashboard's static files, by URL path."""

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'{others}; base-uri 'none'; form-action{targets}; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_POSTED = re.compile(rb"kept=([A-Za-z0-9%._~!*'()-]+)\r\n")
"""A `text/plain` form with a result of `encodeURIComponent`, which is safe between double quotes in HTML."""


def is_failover(request: Request) -> bool:
    """Whether a request opens the dashboard with the drafts of another member's page."""
    return request.method == "POST" and request.path == "/"


def routes(member: Member) -> dict[str, dict[str, Handler]]:
    """Return the dashboard's routes: path -> method -> handler."""
    handlers: dict[str, dict[str, Handler]] = {
        path: {"GET": partial(_serve_file, member, file)} for path, file in FILES.items()
    }
    handlers["/"]["POST"] = partial(_serve_with_drafts, member)
    return handlers


@cache
def _compressed(file: Path) -> bytes:
    return gzip.compress(file.read_bytes(), mtime=0)


async def _serve_file(member: Member, file: Path, request: Request) -> Response:
    response = compressed_response(request, _compressed(file), TYPES[file.suffix])
    response.headers += _security_headers(member)
    return response


async def _serve_with_drafts(member: Member, request: Request) -> Response:
    posted = _POSTED.fullmatch(request.body)
    if posted is None:
        raise InvalidInput("only a dashboard that fails over posts to /; the API is under /v1/")
    page = gzip.decompress(_compressed(FILES["/"]))
    drafts = b'<meta name="kept" content="' + posted[1] + b'">'
    return Response(
        200, page.replace(b"</head>", drafts + b"</head>"), TYPES[".html"], _security_headers(member)
    )


def _security_headers(member: Member) -> str:
    others = "".join(f" {endpoint}" for endpoint in _endpoints(member))
    policy = _POLICY.format(others=others, targets=others or " 'none'")
    return f"Content-Security-Policy: {policy}\r\nReferrer-Policy: no-referrer\r\n"


def _endpoints(member: Member) -> list[str]:
    """Return the other members' endpoints, omitting any that are unsafe in a header."""
    known = {record.endpoint for record in member.roster.records().values()} - {member.endpoint}
    return sorted(each for each in known if each.isascii() and not set(each) & set(" ;,\r\n'"))
