"""Example requests and responses for the OpenAPI document, which Swagger UI's "Try it out" sends.

Each field name has one sample value, used wherever the field occurs unless its schema has `examples`. Other
fields get the simplest value that their schema allows. Request examples contain only required fields: a
request id would turn a second attempt into a duplicate, and an expected version would make it conflict.
"""

from __future__ import annotations

from typing import Any

from raftos.api.openapi.schemas import FOLDER, Schema

SAMPLES: dict[str, Any] = {
    "commit_index": 42,
    "endpoint": "http://127.0.0.1:4001",
    "expect_state": "down",
    "expires_ms": 1_795_000_060_000,
    "hash": "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "id": "m-1",
    "key": "greeting",
    "leader": "n1",
    "name": "n1",
    "owner": "worker-7",
    "peer_address": "127.0.0.1:4101",
    "prefix": "gree",
    "reader": "ada",
    "revision": 17,
    "room": "general",
    "sender": "ada",
    "sequence": 1,
    "since_ms": 1_795_000_000_000,
    "state": "alive",
    "target": "n4",
    "text": "hello",
    "time_ms": 1_795_000_000_000,
    "topic": "presence",
    "ttl_ms": 60_000,
    "value": "hello",
    "version": 1,
}

_DEFAULTS = {"string": "text", "integer": 1, "number": 1.0, "boolean": True, "array": [], "object": {}}


def example(schema: Schema, schemas: dict[str, Schema], name: str = "", *, whole: bool = False) -> Any:
    """Return an example value that matches `schema`. With `whole`, include optional fields."""
    if "examples" in schema and isinstance(schema["examples"][0], dict):
        return schema["examples"][0]
    if "$ref" in schema:
        return example(schemas[schema["$ref"].removeprefix(FOLDER)], schemas, name, whole=whole)
    for choice in ("anyOf", "oneOf"):
        if choice in schema and "properties" not in schema:
            return example(schema[choice][0], schemas, name, whole=whole)
    if "properties" in schema:
        return _object(schema, schemas, whole=whole)
    if "enum" in schema:
        return SAMPLES[name] if SAMPLES.get(name) in schema["enum"] else schema["enum"][0]
    kind = schema.get("type", "object")
    kind = kind[0] if isinstance(kind, list) else kind
    if kind == "array" and (whole or schema.get("minItems")):
        return [example(schema["items"], schemas, name, whole=whole)]
    if "examples" in schema:
        return schema["examples"][0]
    sample = SAMPLES.get(name)
    if sample is not None and _has_type(sample, kind):
        return sample
    return schema.get("default", schema.get("minimum", _DEFAULTS[kind]))


def _object(schema: Schema, schemas: dict[str, Schema], *, whole: bool) -> dict[str, Any]:
    """Return an example of an object, with its required fields or, with `whole`, all of them."""
    required = set(schema.get("required", ()))
    # A required bytes field `f` is sent as either `f` or `f_base64`; examples use `f`.
    required.update(either["oneOf"][0]["required"][0] for either in schema.get("allOf", ()))
    left_out = {name for name in schema["properties"] if name.endswith("_base64")}
    return {
        name: example(field, schemas, name, whole=whole)
        for name, field in schema["properties"].items()
        if name not in left_out and (whole or name in required)
    }


def _has_type(sample: Any, kind: str) -> bool:
    return isinstance(sample, {"string": str, "integer": int, "number": int | float}.get(kind, object))
