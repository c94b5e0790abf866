"""`/openapi.json` covers every route, is valid OpenAPI, and matches real responses."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import pytest
from openapi_schema_validator import OAS31Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

from raftos.api.http import codec
from raftos.api.openapi import document
from raftos.api.openapi.internal import INTERNAL
from raftos.api.openapi.operations import STATUS_DESCRIPTIONS
from raftos.api.openapi.schemas import NAMES
from raftos.api.routes import dashboard
from raftos.api.routes.domains import path_of
from raftos.errors import BY_CODE, InvalidInput
from raftos.rpc.registry import SERVICES
from raftos.state.command import Command, Query
from raftos.state.domains.table import OFFERED, QUERIES
from tests.unit.api.harness import Api, run

OPEN = {"/livez"}
ROUTES = {
    "/livez": {"GET": None},
    "/v1/batch": {"POST": None},
    **{path_of(tag): {"POST": None} for tag in OFFERED},
    **{path_of(tag): {"GET": None} for tag in QUERIES},
}
DOCUMENT = document(ROUTES, OPEN, "1")
KINDS: dict[str, Any] = {**OFFERED, **QUERIES}


def described(method: str, path: str) -> dict[str, Any]:
    found: dict[str, Any] = DOCUMENT["paths"][path][method]
    return found


def is_valid(value: Any, schema: dict[str, Any]) -> bool:
    """Whether a value matches a schema from the document."""
    whole = {**schema, "components": DOCUMENT["components"]}
    return bool(OAS31Validator(whole).is_valid(value))


def body_of(path: str) -> dict[str, Any]:
    found: dict[str, Any] = described("post", path)["requestBody"]["content"]["application/json"]
    return found


def answer_of(method: str, path: str) -> dict[str, Any]:
    found: dict[str, Any] = described(method, path)["responses"]["200"]["content"]["application/json"]
    return found["schema"]  # type: ignore[no-any-return]  # the document is untyped


async def fetch_document(api: Api) -> dict[str, Any]:
    whole: dict[str, Any] = (await api.get("/openapi.json", authorization=None)).json
    return whole


@pytest.mark.nightly
def test_document_is_valid_openapi(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        OpenAPIV31SpecValidator(await fetch_document(api)).validate()

    run(tmp_path, scenario)


@pytest.mark.slow
def test_document_lists_exactly_the_served_routes(tmp_path: Path) -> None:
    """The files of `/docs` share one entry, and the dashboard has none."""

    async def scenario(api: Api) -> None:
        paths = (await fetch_document(api))["paths"]
        documented = {(method.upper(), path) for path, methods in paths.items() for method in methods}
        served = {
            (method, re.sub(r"^/docs/.*", "/docs/{file}", path))
            for path, methods in api.app.routes.items()
            for method in methods
            if path not in dashboard.FILES
        }
        assert documented == served

    run(tmp_path, scenario)


def test_every_rpc_has_a_handler(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        verbs = [verb for verbs in SERVICES.values() for verb in verbs]
        assert [verb.name for verb in verbs if verb.method not in api.app.routes.get(verb.route, {})] == []

    run(tmp_path, scenario)


def test_rpc_responds_in_the_content_type_of_the_request(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        body = msgspec.msgpack.encode({"topic": "t", "name": "ada", "state": "", "ttl_ms": 1})
        answer = await api.request("POST", "/v1/beacons", body, {"content-type": "application/msgpack"})
        assert msgspec.msgpack.decode(answer.body) == {"topic": "t", "name": "ada"}
        for wrong in (b"\xc1", msgspec.msgpack.encode({"topic": "t"})):
            answer = await api.request("POST", "/v1/beacons", wrong, {"content-type": "application/msgpack"})
            assert answer.code == "invalid"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_documented_security_matches_the_api(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        whole = await fetch_document(api)
        assert whole["security"] == [{"secret": []}]
        for path, methods in whole["paths"].items():
            target = path.replace("{file}", "docs.js")
            for method, operation in methods.items():
                response = await api.request(method.upper(), target, headers={"authorization": None})
                assert (response.status == 401) == ("security" not in operation), path

    run(tmp_path, scenario)


def test_operation_ids_are_unique() -> None:
    names = [
        operation["operationId"] for methods in DOCUMENT["paths"].values() for operation in methods.values()
    ]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("tag", OFFERED)
def test_command_example_is_valid(tag: str) -> None:
    content = body_of(path_of(tag))
    assert is_valid(content["example"], content["schema"])
    command: Command = codec.typed(dict(content["example"]), OFFERED[tag])
    command.validate()


@pytest.mark.parametrize("tag", OFFERED)
def test_command_schema_has_request_id_and_forbids_unknown_fields(tag: str) -> None:
    schema = body_of(path_of(tag))["schema"]
    assert {"request_id"} <= schema["properties"].keys()
    assert "type" not in schema["properties"]
    assert schema["additionalProperties"] is False


@pytest.mark.parametrize("tag", QUERIES)
def test_query_parameters_are_complete_and_examples_valid(tag: str) -> None:
    found = [part for part in described("get", path_of(tag))["parameters"] if "name" in part]
    assert {"$ref": "#/components/parameters/consistency"} in described("get", path_of(tag))["parameters"]
    names = {part["name"].removesuffix("_base64") for part in found if part["in"] == "query"}
    assert names == set(QUERIES[tag].__struct_fields__)
    examples = {part["name"]: str(part["example"]) for part in found if "example" in part}
    if tag == "members.get":
        examples["name"] = "n1"  # It needs one of two fields, so neither is marked as required.
    query: Query = codec.typed(examples, QUERIES[tag], from_text=True)
    query.validate()


def too_large(schema: dict[str, Any]) -> Any:
    """Return a value that overflows an SQLite integer, or None if the schema has no integers."""
    kinds = [schema, *schema.get("anyOf", ())]
    if any("integer" in (kind.get("type") or ()) for kind in kinds):
        return 2**63
    return next(([2**63] for kind in kinds if "integer" in kind.get("items", {}).get("type", ())), None)


@pytest.mark.parametrize("tag", [*OFFERED, *QUERIES])
def test_integer_overflow_is_rejected_by_validation(tag: str) -> None:
    """Such a number would otherwise cause a fault when it reaches SQLite."""
    if tag in OFFERED:
        schema, given = body_of(path_of(tag))["schema"], dict(body_of(path_of(tag))["example"])
        fields = schema["properties"]
    else:
        found = [part for part in described("get", path_of(tag))["parameters"] if part.get("in") == "query"]
        fields = {part["name"]: part["schema"] for part in found}
        given = {part["name"]: part["example"] for part in found if "example" in part}
    for name, field in fields.items():
        if (value := too_large(field)) is not None:
            request = codec.typed(given | {name: value}, KINDS[tag])
            with pytest.raises(InvalidInput):
                request.validate()


@pytest.mark.parametrize("tag", [*OFFERED, *QUERIES])
def test_response_example_matches_its_schema(tag: str) -> None:
    method = "post" if tag in OFFERED else "get"
    content = described(method, path_of(tag))["responses"]["200"]["content"]["application/json"]
    assert is_valid(content["example"], content["schema"])


@pytest.mark.parametrize("name", ["chat", "kv", "members", "quota"])
def test_domain_tag_uses_the_module_summary(name: str) -> None:
    [summary] = [tag["description"] for tag in DOCUMENT["tags"] if tag["name"] == name]
    docstring = import_module(f"raftos.state.domains.{name}.types").__doc__ or ""
    assert docstring.startswith(f"{summary}\n\n")


def test_every_error_status_and_code_is_described() -> None:
    assert {kind.http_status for kind in BY_CODE.values()} <= STATUS_DESCRIPTIONS.keys()
    documented = DOCUMENT["components"]["responses"]
    for code, kind in BY_CODE.items():
        assert f"`{code}`" in documented[f"error_{kind.http_status}"]["description"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "valid"),
    [
        ({"key": "a", "value": "1"}, True),
        ({"key": "a", "value_base64": "/w=="}, True),
        ({"key": "a", "value": "1", "value_base64": "/w=="}, False),
        ({"key": "a"}, False),
        ({"key": "a", "value": "1", "ttl_ms": None}, True),
        ({"key": "a", "value": "1", "ttl_ms": 0}, False),
        ({"key": "a", "value": "1", "colour": "red"}, False),
        ({"key": "a", "value": 1}, False),
        ({"key": "", "value": "1"}, False),
    ],
)
def test_schema_and_api_accept_the_same_requests(tmp_path: Path, body: dict[str, Any], valid: bool) -> None:

    async def scenario(api: Api) -> None:
        assert is_valid(body, body_of("/v1/kv/put")["schema"]) is valid
        assert ((await api.post("/v1/kv/put", body)).status == 200) is valid

    run(tmp_path, scenario)


def test_real_responses_match_the_document(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for body in ({"key": "a", "value": "1", "ttl_ms": 60_000}, {"key": "b", "value_base64": "/w=="}):
            assert is_valid((await api.post("/v1/kv/put", body)).json, answer_of("post", "/v1/kv/put"))
        for target in ("/v1/kv/get?key=a", "/v1/kv/get?key=b", "/v1/kv/list", "/v1/kv/list?keys_only=true"):
            answer = (await api.get(target)).json
            assert is_valid(answer, answer_of("get", target.partition("?")[0])), answer
        refused = (await api.get("/v1/kv/get?key=missing")).json
        assert is_valid(refused, {"$ref": "#/components/schemas/Error"})
        assert not is_valid(refused, answer_of("get", "/v1/kv/get"))
        batch = body_of("/v1/batch")
        assert is_valid(batch["example"], batch["schema"])
        results = (await api.post("/v1/batch", batch["example"])).json
        assert is_valid(results, answer_of("post", "/v1/batch")), results
        assert not is_valid({"items": [{}]}, batch["schema"])

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "target", ["/v1/status", "/v1/leader", "/v1/beacons?topic=typing", "/livez", "/readyz"]
)
def test_non_domain_responses_match_the_document(tmp_path: Path, target: str) -> None:

    async def scenario(api: Api) -> None:
        whole = await fetch_document(api)
        announce = whole["paths"]["/v1/beacons"]["post"]["requestBody"]["content"]["application/json"]
        assert (await api.post("/v1/beacons", announce["example"])).status == 200
        operation = whole["paths"][target.partition("?")[0]]["get"]
        schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
        answer = (await api.get(target)).json
        assert OAS31Validator({**schema, "components": whole["components"]}).is_valid(answer), answer

    run(tmp_path, scenario)


def test_undescribed_route_raises() -> None:
    with pytest.raises(KeyError):
        document({"/v1/new": {"GET": None}}, OPEN, "1")


def test_no_schema_name_has_an_accidental_module_path() -> None:
    """If two classes now have one name, rename the new one, or add both to `schemas.NAMES`."""
    served = DOCUMENT["components"]["schemas"].keys()
    assert [name for name in served - {*NAMES.values()} if "raftos." in name] == []


def nodes_of(node: Any) -> Any:
    if isinstance(node, dict):
        yield node
    for part in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from nodes_of(part)


def test_document_has_nothing_that_breaks_a_generated_go_client() -> None:
    """The nightly part `clients` compiles one."""
    for node in nodes_of(DOCUMENT):
        if node.get("type") in ("integer", ["integer", "null"]):
            assert node["format"] == "int64", node
        assert not {"$ref", "default"} <= node.keys(), node
        if isinstance(node.get("type"), list) and len(set(node["type"]) - {"null"}) > 1:
            assert "default" not in node, node


def test_every_field_of_an_event_or_a_spec_is_described() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    events = [each["$ref"].rpartition("/")[2] for each in schemas["Event"]["oneOf"]]
    assert not [
        (name, field)
        for name in (*events, "tasks.Spec")
        for field, schema in schemas[name]["properties"].items()
        if field != "type" and not schema.get("description")
    ]


@pytest.mark.slow
def test_internal_operations_are_marked_and_come_last(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        paths = (await fetch_document(api))["paths"]
        marked = [
            path for path, each in paths.items() if all("x-raftos-internal" in op for op in each.values())
        ]
        assert marked == list(paths)[-len(INTERNAL) :]
        assert set(marked) == INTERNAL.keys()

    run(tmp_path, scenario)
