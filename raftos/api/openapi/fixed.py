"""Hand-written OpenAPI operations: batches, events, health, metrics and documentation.

Each route that `api/app.py` lists explicitly has an entry here; a test checks that the two agree.
"""

from __future__ import annotations

from raftos.api.http.responses import MSGPACK
from raftos.api.openapi.operations import (
    CONSISTENCY,
    OPEN_ERRORS,
    REQUEST_ID,
    TIMEOUT,
    body,
    ok_response,
    operation,
)
from raftos.api.openapi.schemas import FOLDER, Schema, tagged_union
from raftos.api.routes.access import PEM
from raftos.api.routes.metrics import TEXT_FORMAT
from raftos.state.domains.table import OFFERED, QUERIES

EVENT_STREAM = "text/event-stream"

TAGS = {
    "batch": "Many commands and queries in one request.",
    "events": "A stream of state changes.",
    "health": "Liveness, readiness and metrics. Health checks need no token.",
    "documentation": "The API description. It needs no token.",
}


def operations() -> dict[tuple[str, str], Schema]:
    """Return the hand-written OpenAPI operations, keyed by method and path."""
    return {**_batch(), **_events(), **_health(), **_documentation()}


def _batch() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operation of `POST /v1/batch`."""
    example = {
        "items": [
            {"command": {"type": "kv.put", "key": "greeting", "value": "hello"}},
            {"query": {"type": "kv.get", "key": "greeting"}, "consistency": "stale"},
        ]
    }
    request = _object({"items": {"type": "array", "maxItems": 2000, "items": _item()}})
    request["properties"]["timeout_ms"] = {"type": ["integer", "null"], "minimum": 1, "maximum": 60_000}
    request["additionalProperties"] = False
    ok = {"type": "object", "required": ["ok"], "properties": {"ok": {}}}
    deferred = {"type": "object", "required": ["deferred"], "properties": {"deferred": {"const": True}}}
    defer = {
        "name": "defer",
        "in": "query",
        "schema": {"type": "boolean"},
        "description": "Return queries beyond 2 MiB of results or half the timeout as `deferred`, to resend.",
    }
    result = {"oneOf": [ok, deferred, {"$ref": f"{FOLDER}Error"}]}
    return {
        ("POST", "/v1/batch"): operation(
            "batch",
            "batch",
            "Run up to 2000 commands and queries in one request. Items are independent, ordered and not "
            "atomic, with one result each; queries run after the commands complete. The response has the "
            "request's content type. To write several keys atomically, use `kv.txn`. Without `defer`, a "
            "large response is streamed.",
            ok_response(_object({"results": {"type": "array", "items": result}})),
            (400, 401, 403, 413, 415, 429, 500),
            parameters=[TIMEOUT, defer],
            requestBody=body(request, example, MSGPACK),
        )
    }


def _item() -> Schema:
    """Return the schema of one item of a batch."""
    consistency = {"enum": ["linearizable", "stale"], "default": "linearizable"}
    return {
        "type": "object",
        "description": "One `command` or one `query`: its fields, and its name as `type`.",
        "properties": {
            "request_id": REQUEST_ID,
            "command": _one_of(list(OFFERED.items())),
            "query": _one_of(list(QUERIES.items())),
            "consistency": consistency,
        },
        "oneOf": [{"required": ["command"]}, {"required": ["query"]}],
        "additionalProperties": False,
    }


def _one_of(kinds: list[tuple[str, type]]) -> Schema:
    """Return the schema of the union of these commands or queries, given with their tags."""
    return tagged_union({tag: f"{FOLDER}{tag.partition('.')[0]}.{kind.__name__}" for tag, kind in kinds})


def _events() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operation of `GET /v1/events`."""
    stream = (
        'event: kv.written\nid: 17\ndata: {"type":"kv.written","revision":17,"time_ms":1795000000000,'
        '"key":"greeting","version":1}\n\n'
        'event: bookmark\nid: 17\ndata: {"revision":17,"member":"n1","age_ms":4}\n\n'
    )
    response = ok_response(
        {"type": "string", "description": f"Server-sent events; `data` is one of `{FOLDER}Event`."},
        stream,
        media=EVENT_STREAM,
    )
    return {
        ("GET", "/v1/events"): operation(
            "events",
            "events",
            "Watch for changes. Each message is one event; only the last event of a revision has an `id`, "
            "so resuming never splits a revision. A `bookmark` reports the position of an idle stream, and "
            "`end` reports why a stream closes. The stream stays open: use a streaming client.",
            response,
            (400, 401, 403, 410, 429, 500, 503),
            parameters=_event_parameters(),
        )
    }


def _event_parameters() -> list[Schema]:
    text = {"type": "string"}
    return [
        _query("since", "Events after this revision; -N: the last N. Absent: from now.", {"type": "integer"}),
        _query(
            "topic", "Only these, separated by commas: events (`chat.posted`) or whole domains (`kv`).", text
        ),
        _query("prefix", "Only those whose subject (a key, a room, a member) begins with this.", text),
        _query("subject", "Only those whose subject is this.", text),
        _query(
            "values",
            "Include the values of written keys, as `value` or `value_base64`; null if changed since. "
            "It implies `messages`.",
            {"type": "boolean"},
        ),
        _query(
            "messages",
            "Include each chat post's current form, as `message`; null if it is gone.",
            {"type": "boolean"},
        ),
        CONSISTENCY,
        {
            "name": "Last-Event-ID",
            "in": "header",
            "description": "The same as `since`, as browsers send it.",
            "schema": {"type": "integer"},
        },
    ]


def _health() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operations of the health checks, the metrics and the public keys."""
    text = ok_response({"type": "string"}, media=TEXT_FORMAT)
    link = _object({name: {"type": "string"} for name in ("old_root", "new_root", "certificate")})
    return {
        ("GET", "/authority.pem"): operation(
            "health",
            "authority",
            "The cluster's CA certificate, as PEM; `not_found` without TLS. The response is "
            "unauthenticated: compare its fingerprint with the pin in a token.",
            ok_response({"type": "string"}, media=PEM),
            (*OPEN_ERRORS, 404),
        ),
        ("GET", "/v1/authority/links"): operation(
            "health",
            "authority_links",
            "The links from retired CAs to the current one, the oldest first. In each `certificate`, the old "
            "root signs the key of the new one. All three are PEM.",
            ok_response(_object({"items": {"type": "array", "items": link}})),
            (*OPEN_ERRORS, 503),
        ),
        ("GET", "/.well-known/jwks.json"): operation(
            "health",
            "jwks",
            "The public keys that verify this cluster's JWTs (RFC 7517).",
            ok_response(_object({"keys": {"type": "array", "items": {"type": "object"}}})),
            OPEN_ERRORS,
        ),
        ("GET", "/livez"): operation(
            "health",
            "livez",
            "Liveness: whether the process responds.",
            ok_response(_object({"alive": {"const": True}}), {"alive": True}),
            OPEN_ERRORS,
        ),
        ("GET", "/readyz"): operation(
            "health",
            "readyz",
            "Readiness: whether this member can serve requests. A leader is known, the applied index is "
            "close to the commit index, and the disk is writable.",
            ok_response(_object({"ready": {"const": True}}), {"ready": True}),
            (*OPEN_ERRORS, 503),
        ),
        ("GET", "/metrics"): operation(
            "health",
            "metrics",
            "Metrics in the Prometheus text format.",
            text,
            (401, 403, 429, 500),
        ),
    }


def _documentation() -> dict[tuple[str, str], Schema]:
    """Return the OpenAPI operations that serve the API's own documentation."""
    page = ok_response({"type": "string"}, media="text/html")
    file = {
        "description": "A static file of the dashboard.",
        "content": {"*/*": {"schema": {"type": "string"}}},
    }
    name = {"name": "file", "in": "path", "required": True, "schema": {"type": "string"}}
    return {
        ("GET", "/openapi.json"): operation(
            "documentation",
            "openapi",
            "The API as OpenAPI 3.1.",
            ok_response({"type": "object"}),
            OPEN_ERRORS,
        ),
        ("GET", "/docs"): operation(
            "documentation", "docs", "Interactive API documentation.", page, OPEN_ERRORS
        ),
        ("GET", "/docs/{file}"): operation(
            "documentation",
            "docs_file",
            "A static file of the API documentation.",
            file,
            (*OPEN_ERRORS, 404),
            parameters=[name],
        ),
    }


def _object(properties: Schema) -> Schema:
    """Return the schema of an object whose properties are all required."""
    return {"type": "object", "required": list(properties), "properties": properties}


def _query(name: str, description: str, schema: Schema) -> Schema:
    """Return the OpenAPI description of a URL query parameter."""
    return {"name": name, "in": "query", "description": description, "schema": schema}
