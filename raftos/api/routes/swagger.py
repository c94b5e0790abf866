"""Serves Swagger UI for `/openapi.json` at `/docs`.

The content security policy forbids resources from other origins. Viewing the page needs no credential, but
requests sent from it do ("Authorize"). Only the files listed here are served, which rules out path traversal.
They are read on each request rather than cached: the largest blocks the event loop for about 1 ms, or 10 ms
for a client that does not accept gzip.

Swagger UI's own files are stored compressed, since browsers accept gzip; `web/README.md` gives their source.
"""

from __future__ import annotations

import gzip
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response

FOLDER = Path(__file__).parents[1] / "web"

FILES = {
    "/docs": ("docs.html", "text/html; charset=utf-8"),
    "/docs/docs.js": ("docs.js", "text/javascript; charset=utf-8"),
    "/docs/docs.css": ("docs.css", "text/css; charset=utf-8"),
    "/docs/icon.svg": ("icon.svg", "image/svg+xml"),
    "/docs/swagger-ui.css": ("swagger-ui.css.gz", "text/css; charset=utf-8"),
    "/docs/swagger-ui-bundle.js": ("swagger-ui-bundle.js.gz", "text/javascript; charset=utf-8"),
}
"""URL path -> file name and content type."""

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
HEADERS = f"Content-Security-Policy: {POLICY}\r\nReferrer-Policy: no-referrer\r\n"


def routes() -> dict[str, dict[str, Callable[[Request], Awaitable[Response]]]]:
    """Return the Swagger UI routes: path -> method -> handler."""
    return {path: {"GET": partial(_serve_file, *named)} for path, named in FILES.items()}


async def _serve_file(name: str, content_type: str, request: Request) -> Response:
    content = (FOLDER / name).read_bytes()
    if not name.endswith(".gz"):
        return Response(200, content, content_type, HEADERS)
    response = compressed_response(request, content, content_type)
    response.headers += HEADERS
    return response


def compressed_response(request: Request, compressed: bytes, content_type: str) -> Response:
    """Build a response from a gzipped body, decompressing it if the client does not accept gzip."""
    vary = "Vary: Accept-Encoding\r\n"
    if "gzip" in (request.header(b"accept-encoding") or ""):
        return Response(200, compressed, content_type, f"Content-Encoding: gzip\r\n{vary}")
    return Response(200, gzip.decompress(compressed), content_type, vary)
