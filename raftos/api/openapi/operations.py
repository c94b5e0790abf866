"""Building blocks of OpenAPI operations: responses, errors and parameters.

All errors have one format, so each status is a single component that operations refer to.
`STATUS_DESCRIPTIONS` explains each status; a test fails if an error class uses a status that is missing
there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from raftos.api.http.requests import MAX_TIMEOUT_MS
from raftos.api.http.responses import JSON
from raftos.api.openapi.schemas import FOLDER, Schema
from raftos.errors import BY_CODE

STATUS_DESCRIPTIONS = {
    400: "The request is invalid; do not retry it.",
    401: "The credential is missing or invalid.",
    403: "The Host, the Origin or the credential is not allowed.",
    404: "The resource does not exist.",
    409: "Version, existence or request id does not match.",
    410: "The requested events were compacted.",
    412: "The ETag does not match, or the file already exists.",
    413: "A stated limit is exceeded.",
    415: "The body's content type is not supported.",
    416: "The requested range is beyond the end of the file.",
    429: (
        "A limit was reached, or this address sent too many wrong passwords; in that case `Retry-After` "
        "gives the delay. Tokens are not affected."
    ),
    500: "A bug in raftos, rolled back and reported.",
    503: "The cluster or this member is unavailable: retry here or at another member.",
    504: "The outcome is unknown: retry with the same request id.",
    507: "The state is full: reads and deletes still work.",
}

OPEN_ERRORS = (403, 500)
"""Error statuses of routes that need no credential."""
READ_ERRORS = (400, 401, 403, 404, 409, 413, 429, 500, 503)
WRITE_ERRORS = (400, 401, 403, 404, 409, 413, 415, 429, 500, 503, 504)
GROWING_ERRORS = (507,)
"""Additional error statuses of commands that add data, and can therefore exceed the storage quota."""

RPC_ERRORS = {"GET": (400, 401, 403, 429, 500), "POST": (400, 401, 403, 413, 415, 429, 500)}
"""Error statuses that any RPC can return, by HTTP method."""

TIMEOUT = {"$ref": "#/components/parameters/timeout"}
CONSISTENCY = {"$ref": "#/components/parameters/consistency"}

PARAMETERS: Schema = {
    "timeout": {
        "name": "Raftos-Timeout-Ms",
        "in": "header",
        "description": "How long to wait for the commit; defaults to the member's `request_timeout_ms`.",
        "schema": {"type": "integer", "minimum": 1, "maximum": MAX_TIMEOUT_MS},
    },
    "consistency": {
        "name": "consistency",
        "in": "query",
        "description": (
            "`linearizable` sees every write acknowledged before the request began; `stale` is this "
            "member's own state, works without a quorum, and reports its maximum age in `Raftos-Age-Ms`."
        ),
        "schema": {"enum": ["linearizable", "stale"], "default": "linearizable"},
    },
}

HEADERS: Schema = {
    "time": {
        "description": "Cluster time in milliseconds, from which clients generate request ids.",
        "schema": {"type": "integer"},
    },
    "ahead": {
        "description": "How far wall clocks are ahead of cluster time, in milliseconds; omitted if 0.",
        "schema": {"type": "integer"},
    },
    "age": {
        "description": "On a stale read: the maximum age of the result, in milliseconds.",
        "schema": {"type": "integer"},
    },
}

REQUEST_ID: Schema = {
    "type": ["string", "null"],
    "format": "uuid",
    "description": (
        "A version 7 UUID from a correct clock. When retried with the same id within 10 minutes, a "
        "command is not applied again and returns its first result. Without one the member generates an id."
    ),
}

_TIME = {
    "Raftos-Time": {"$ref": "#/components/headers/time"},
    "Raftos-Ahead-Ms": {"$ref": "#/components/headers/ahead"},
}
_AGE = {"Raftos-Age-Ms": {"$ref": "#/components/headers/age"}}


def operation(tag: str, name: str, text: str, answer: Schema, errors: Sequence[int], **more: Any) -> Schema:
    """Build an OpenAPI operation. The first sentence of `text` is its summary; `answer` is its 200
    response.
    """
    summary, _, rest = text.partition(". ")
    described = {"description": rest} if rest else {}
    return {
        "tags": [tag],
        "operationId": name,
        "summary": summary.removesuffix("."),
        **described,
        **more,
        "responses": {"200": answer, **{str(status): error_reference(status) for status in sorted(errors)}},
    }


def ok_response(schema: Schema, example: Any = None, *, media: str = JSON, aged: bool = False) -> Schema:
    """Build an OpenAPI 200 response with a body. `aged` adds the `Raftos-Age-Ms` header."""
    content = {"schema": schema} if example is None else {"schema": schema, "example": example}
    headers = {**_TIME, **_AGE} if aged else _TIME
    return {"description": "Done.", "headers": headers, "content": {media: content}}


def body(schema: Schema, example: Any, *others: str) -> Schema:
    """Build a required OpenAPI request body, in JSON or any of the media types in `others`."""
    shown = {"schema": schema, "example": example}
    content = {JSON: shown, **{media: {"schema": schema} for media in others}}
    return {"required": True, "content": content}


def error_reference(status: int) -> Schema:
    return {"$ref": f"#/components/responses/error_{status}"}


def error_responses() -> Schema:
    """Build one OpenAPI response per error status, with its possible codes and an example."""
    codes: dict[int, list[str]] = defaultdict(list)
    for code, kind in BY_CODE.items():
        codes[kind.http_status].append(code)
    codes[412].append("conflict")
    codes[415].append("invalid")
    codes[416].append("invalid")
    return {f"error_{status}": _error_response(status, codes[status]) for status in sorted(codes)}


def _error_response(status: int, codes: Iterable[str]) -> Schema:
    named = list(codes)
    kind = BY_CODE[named[0]]
    example = {
        "error": {
            "code": named[0],
            "message": STATUS_DESCRIPTIONS[status],
            "retryable": kind.retryable,
            "leader": None,
        }
    }
    return {
        "description": (
            f"{STATUS_DESCRIPTIONS[status]} `code` is {' or '.join(f'`{code}`' for code in named)}."
        ),
        "content": {JSON: {"schema": {"$ref": f"{FOLDER}Error"}, "example": example}},
    }
