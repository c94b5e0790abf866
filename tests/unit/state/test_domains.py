"""Every command and query declares what the API and the documentation are generated from."""

from __future__ import annotations

import inspect
from typing import Any

import msgspec
import pytest

from raftos.state.command import tag_of
from raftos.state.domains import kv
from raftos.state.domains.table import COMMANDS, DOMAINS, QUERIES, command_decoder, query_decoder

KINDS: dict[str, Any] = {**COMMANDS, **QUERIES}
PARTS = (kv.Compare, kv.TxnPut, kv.TxnDelete, kv.Seen)


@pytest.mark.parametrize("tag", KINDS)
def test_every_command_and_query_is_documented(tag: str) -> None:
    """Each has a summary, and a description for every field."""
    summary = (inspect.getdoc(KINDS[tag]) or "").partition("\n")[0]
    assert summary
    properties = msgspec.json.schema(KINDS[tag])["$defs"][KINDS[tag].__name__]["properties"]
    assert not [name for name, schema in properties.items() if name != "type" and "description" not in schema]


@pytest.mark.parametrize("part", PARTS)
def test_nested_command_fields_are_documented(part: Any) -> None:
    properties = msgspec.json.schema(part)["$defs"][part.__name__]["properties"]
    assert not [name for name, schema in properties.items() if name != "op" and "description" not in schema]


@pytest.mark.parametrize("tag", KINDS)
def test_every_command_and_query_has_a_response_type(tag: str) -> None:
    [domain] = [domain for domain in DOMAINS if domain.name == tag.partition(".")[0]]
    assert msgspec.json.schema(domain.answers[KINDS[tag]])


def test_tags_name_their_domain() -> None:
    """Routes are derived from tags, so `kv.put` must belong to the domain `kv`."""
    for domain in DOMAINS:
        for kind in (*domain.commands, *domain.queries):
            assert tag_of(kind).startswith(f"{domain.name}.")


def test_commands_and_queries_are_decoded_by_tag() -> None:
    put = kv.Put("a", b"1", ttl_ms=5)
    assert command_decoder.decode(msgspec.msgpack.encode(put)) == put
    assert query_decoder.decode(msgspec.msgpack.encode(kv.Get("a"))) == kv.Get("a")


def test_limits_are_shown_but_not_enforced_by_the_decoder() -> None:
    """A log entry from a member with other limits must stay readable."""
    too_long = kv.Put("k" * 5000, b"")
    assert command_decoder.decode(msgspec.msgpack.encode(too_long)) == too_long
    schema = msgspec.json.schema(kv.Put)["$defs"]["Put"]["properties"]["key"]
    assert schema["maxLength"] == 1024
