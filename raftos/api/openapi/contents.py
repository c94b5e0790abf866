"""OpenAPI operations for the routes that transfer file contents (`api/routes/bytes.py`)."""

from __future__ import annotations

from typing import Any

from raftos.api.openapi.operations import CONSISTENCY, TIMEOUT, ok_response, operation
from raftos.api.openapi.schemas import Schema
from raftos.api.routes.bytes import CHUNK, STORE
from raftos.api.routes.content import OCTETS, ROUTE

_BYTES: Schema = {"type": "string", "format": "binary"}
_BODY = {"required": True, "content": {OCTETS: {"schema": _BYTES}}}
_READ_ERRORS = (400, 401, 403, 404, 409, 412, 413, 416, 429, 500, 503)
_WRITE_ERRORS = (400, 401, 403, 404, 409, 412, 413, 429, 500, 503, 504, 507)


def operations() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operations for file contents and chunks, keyed by method and path."""
    return {**_contents(), **_chunks()}


def _contents() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operations that download, upload and delete a file."""
    path = _parameter("path", "path", "The path of the file, without its first `/`.", {"type": "string"})
    version = _parameter("version", "query", "This version instead of the newest.", {"type": "integer"})
    content = _parameter("content", "query", "These contents, as in `inodes.open`.", {"type": "integer"})
    span = _parameter("Range", "header", "`bytes=FIRST-LAST`: return this range, with status 206.")
    if_match = _parameter("If-Match", "header", "The ETag that the file must have; otherwise 412.")
    if_none = _parameter("If-None-Match", "header", "`*`: only if there is no such file, else 412.")
    digest = _parameter("Content-Digest", "header", "`sha-256=:BASE64:`, verified against the body.")
    attributes = _parameter("Raftos-Attributes", "header", "Any of `mode=644&mtime_ns=N&symlink=1`.")
    metadata = _parameter("Raftos-Metadata", "header", "The file's other headers, URL-encoded.")
    sent = {"path": "string", "version": "integer", "size_bytes": "integer", "sha256": "string"}
    written = _object({**sent, "sent_bytes": "integer"})
    removed = _object({"path": "string", "files": "integer", "size_bytes": "integer"})
    reading: dict[str, Any] = {"parameters": [path, version, content, span, CONSISTENCY, TIMEOUT]}
    downloads = {
        "206": {**ok_response(_BYTES, media=OCTETS), "description": "The requested range."},
        "304": {"description": "The file has the ETag that `If-None-Match` names."},
    }
    described = {
        ("GET", ROUTE): operation(
            "files",
            "read_content",
            "Download a file. `ETag` identifies the version; resume an interrupted download at any member "
            "with `Range` and `version`.",
            ok_response(_BYTES, media=OCTETS),
            _READ_ERRORS,
            **reading,
        ),
        ("HEAD", ROUTE): operation(
            "files",
            "head_content",
            "The headers of a download.",
            ok_response(_BYTES, media=OCTETS),
            _READ_ERRORS,
            **reading,
        ),
        ("PUT", ROUTE): operation(
            "files",
            "write_content",
            "Upload the body as a new file or version. The request is validated before the body is sent, "
            "and succeeds once a majority of the file's replicas have synced it.",
            ok_response(written),
            _WRITE_ERRORS,
            parameters=[path, if_match, if_none, digest, attributes, metadata],
            requestBody=_BODY,
        ),
        ("DELETE", ROUTE): operation(
            "files",
            "delete_content",
            "Delete a file; `files.restore` restores it.",
            ok_response(removed),
            (400, 401, 403, 404, 409, 412, 413, 429, 500, 503, 504),
            parameters=[path, if_match],
        ),
    }
    for method in ("GET", "HEAD"):
        described[method, ROUTE]["responses"] |= downloads
    return described


def _chunks() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operations that store and read a chunk."""
    name = _parameter("hash", "path", "The BLAKE3 hash of the chunk, as 64 hexadecimal digits.")
    group = _parameter("group", "query", "The chunk's placement group.", {"type": "integer"}, required=True)
    stored = ok_response(_object({"stored": "integer"}))
    return {
        ("PUT", CHUNK): operation(
            "chunks",
            "send_chunk",
            "Store a chunk on a majority of its group's replicas. Claim it first (`files.claim`).",
            stored,
            _WRITE_ERRORS,
            parameters=[name, group],
            requestBody=_BODY,
        ),
        ("PUT", STORE): operation(
            "chunks",
            "keep_chunk",
            "Store a chunk on this member's disk. Used between members.",
            stored,
            _WRITE_ERRORS,
            parameters=[name],
            requestBody=_BODY,
        ),
        ("GET", STORE): operation(
            "chunks",
            "read_chunk",
            "Read a chunk from this member's disk. Used between members.",
            ok_response(_BYTES, media=OCTETS),
            _READ_ERRORS,
            parameters=[
                name,
                _parameter("group", "query", "Fetch it from this group's replicas.", {"type": "integer"}),
            ],
        ),
    }


def _parameter(
    name: str, place: str, description: str, schema: Schema | None = None, *, required: bool = False
) -> Schema:
    needed = {"required": True} if required or place == "path" else {}
    return {
        "name": name,
        "in": place,
        "description": description,
        **needed,
        "schema": schema or {"type": "string"},
    }


def _object(fields: dict[str, str]) -> Schema:
    """Return the schema of an object whose fields, given with their JSON types, are all required."""
    return {
        "type": "object",
        "required": list(fields),
        "properties": {name: {"type": kind} for name, kind in fields.items()},
    }
