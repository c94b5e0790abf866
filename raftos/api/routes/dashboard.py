"""Serves the dashboard at `/` with its content security policy.

No script may stand in the page itself, come from elsewhere, or be made of text (Trusted Types), so whatever
people write into keys, names and messages stays text. The other members are named, as the page goes on at one
of them when this one is lost.

Only the files that lie in the folder exist; they are kept compressed, some 40 kB together.
"""

from __future__ import annotations

import gzip
from functools import cache, partial
from pathlib import Path

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.api.routes.domains import Handler
from raftos.api.routes.swagger import FOLDER, compressed_answer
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
"""Path -> file."""

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'{others}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


def routes(member: Member) -> dict[str, dict[str, Handler]]:
    """Path -> method -> handler."""
    return {path: {"GET": partial(_answer, member, file)} for path, file in FILES.items()}


@cache
def _compressed(file: Path) -> bytes:
    return gzip.compress(file.read_bytes(), mtime=0)


async def _answer(member: Member, file: Path, request: Request) -> Response:
    answer = compressed_answer(request, _compressed(file), TYPES[file.suffix])
    others = "".join(f" {endpoint}" for endpoint in _endpoints(member))
    answer.headers += (
        f"Content-Security-Policy: {_POLICY.format(others=others)}\r\nReferrer-Policy: no-referrer\r\n"
    )
    return answer


def _endpoints(member: Member) -> list[str]:
    """The other members, as far as an address can stand in a header."""
    known = {record.endpoint for record in member.roster.records().values()} - {member.endpoint}
    return sorted(each for each in known if each.isascii() and not set(each) & set(" ;,\r\n'"))
