"""Serves the dashboard at `/` with its content security policy.

The policy forbids inline scripts, scripts from other origins and scripts built from strings (Trusted Types),
so text in keys, names and messages cannot execute. It allows connections to the other members, because the
dashboard fails over to them.

Only the files in the dashboard's directory are served. They are cached compressed, about 120 kB in total.
"""

from __future__ import annotations

import gzip
from functools import cache, partial
from pathlib import Path

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.api.routes.domains import Handler
from raftos.api.routes.swagger import FOLDER, compressed_response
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
    "connect-src 'self'{others}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


def routes(member: Member) -> dict[str, dict[str, Handler]]:
    """Return the dashboard's routes: path -> method -> handler."""
    return {path: {"GET": partial(_serve_file, member, file)} for path, file in FILES.items()}


@cache
def _compressed(file: Path) -> bytes:
    return gzip.compress(file.read_bytes(), mtime=0)


async def _serve_file(member: Member, file: Path, request: Request) -> Response:
    response = compressed_response(request, _compressed(file), TYPES[file.suffix])
    others = "".join(f" {endpoint}" for endpoint in _endpoints(member))
    response.headers += (
        f"Content-Security-Policy: {_POLICY.format(others=others)}\r\nReferrer-Policy: no-referrer\r\n"
    )
    return response


def _endpoints(member: Member) -> list[str]:
    """Return the other members' endpoints, omitting any that are unsafe in a header."""
    known = {record.endpoint for record in member.roster.records().values()} - {member.endpoint}
    return sorted(each for each in known if each.isascii() and not set(each) & set(" ;,\r\n'"))
