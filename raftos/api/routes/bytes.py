"""The routes that transfer file contents, and the permission that each requires.

They are authorized like other routes, but their request and response bodies are streamed.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftos.api.http.connection import Request
from raftos.api.http.requests import deadline
from raftos.api.http.responses import RequestTimeout, Response
from raftos.api.routes import content
from raftos.api.routes.chunks import ChunkRoutes
from raftos.api.routes.content import ContentRoutes
from raftos.api.routes.domains import Handler
from raftos.files.manager import Files
from raftos.member.member import Member

CHUNK = "/v1/chunks/{hash}"
STORE = "/v1/stores/{hash}"

NEEDS: Mapping[tuple[str, str], str] = {
    ("GET", content.ROUTE): "files.open",
    ("HEAD", content.ROUTE): "files.open",
    ("PUT", content.ROUTE): "files.commit",
    ("DELETE", content.ROUTE): "files.remove",
    ("PUT", CHUNK): "chunks.store",
    ("PUT", STORE): "stores.keep",
    ("GET", STORE): "stores.read",
}
"""(method, path) -> the command, query or RPC that the client needs permission for."""


def byte_routes(member: Member, files: Files) -> dict[str, dict[str, Handler]]:
    """Return the routes for file contents and chunks: path -> method -> handler."""
    contents = ContentRoutes(member, files)
    chunks = ChunkRoutes(files)
    handlers: dict[tuple[str, str], Handler] = {
        ("GET", content.ROUTE): contents.read,
        ("HEAD", content.ROUTE): contents.read,
        ("PUT", content.ROUTE): contents.write,
        ("DELETE", content.ROUTE): contents.remove,
        ("PUT", CHUNK): chunks.send,
        ("PUT", STORE): chunks.keep,
        ("GET", STORE): chunks.read,
    }
    routes: dict[str, dict[str, Handler]] = {}
    for (method, path), handler in handlers.items():
        routes.setdefault(path, {})[method] = _with_permission_check(member, NEEDS[method, path], handler)
    return routes


def _with_permission_check(member: Member, name: str, handler: Handler) -> Handler:
    async def answer(request: Request) -> Response:
        member.allow(request.who, name)
        if name == "chunks.store":  # No read or write follows that would be authorized again.
            until = deadline(request, member.config.request_timeout_ms)
            await member.authorizer.authorize(request.who, name, request, until)
        try:
            return await handler(request)
        except ConnectionResetError as error:
            raise RequestTimeout(f"the request body is incomplete ({error}); retry the upload") from error

    return answer
