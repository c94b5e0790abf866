"""etcd's requests, their conversion to commands of the `etcd` domain, and etcd's form of JSON.

The JSON follows grpc-gateway: bytes are base64, 64-bit numbers are strings, zero values are omitted, enums
are names or numbers, and unknown fields are ignored. Requests may spell `range_end` as `rangeEnd`, as clients
generated from etcd's proto files do, and null is the same as an omitted field.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from raftos.errors import UNDECODABLE, InvalidInput
from raftos.gateways.etcd.responses import Repeated
from raftos.state.domains import etcd

Wanted = TypeVar("Wanted", bound=msgspec.Struct)
Json = dict[str, Any]

MAX_DEPTH = 32
MAX_MESSAGES = 128
MAX_OPERATIONS = 4_096
"""The limit on the comparisons and operations of a gRPC request, and on the branches of any request."""
_SPACE = " \t\r\n"
_TARGETS: Sequence[etcd.Target] = ("key", "version", "created", "mod", "value")
_ORDERS: Sequence[etcd.Order] = ("none", "ascend", "descend")
_COMPARED = ("version", "created", "mod", "value", "lease")
_SIGNS = ("=", ">", "<", "!=")
_NAMES = {
    "KEY": 0, "VERSION": 1, "CREATE": 2, "MOD": 3, "VALUE": 4,
    "NONE": 0, "ASCEND": 1, "DESCEND": 2,
}  # fmt: skip
_COMPARE_NAMES = {
    "VERSION": 0, "CREATE": 1, "MOD": 2, "VALUE": 3, "LEASE": 4,
    "EQUAL": 0, "GREATER": 1, "LESS": 2, "NOT_EQUAL": 3,
}  # fmt: skip

_CAMEL_HUMP = re.compile("(?<=[a-z])[A-Z]")
_BYTES_FIELDS = frozenset({"key", "range_end", "value", "name"})

Named = int | str


class RangeRequest(msgspec.Struct):
    key: bytes = b""
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: Named = 0
    sort_target: Named = 0
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class PutRequest(msgspec.Struct):
    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRangeRequest(msgspec.Struct):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class CompareRequest(msgspec.Struct):
    result: Named = 0
    target: Named = 0
    key: bytes = b""
    range_end: bytes = b""
    version: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    value: bytes = b""
    lease: int = 0


class Operation(msgspec.Struct):
    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: Any = None


class TxnRequest(msgspec.Struct):
    compare: list[CompareRequest] = []
    success: list[Operation] = []
    failure: list[Operation] = []


class CompactionRequest(msgspec.Struct):
    revision: int = 0


class LeaseRequest(msgspec.Struct):
    ID: int = 0
    TTL: int = 0
    keys: bool = False


class WatchCreate(msgspec.Struct):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    filters: list[Named] = []
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False


class Nothing(msgspec.Struct):
    """A request without fields."""


class WatchCancel(msgspec.Struct):
    watch_id: int = 0


class WatchRequest(msgspec.Struct):
    create_request: WatchCreate | None = None
    cancel_request: WatchCancel | None = None
    progress_request: Nothing | None = None


class AlarmRequest(msgspec.Struct):
    action: Named = 0
    alarm: Named = 0


class Authenticate(msgspec.Struct):
    name: str = ""
    password: str = ""


class HealthCheckRequest(msgspec.Struct):
    service: str = ""


class MoveLeaderRequest(msgspec.Struct):
    targetID: int = 0  # noqa: N815 - etcd's name


class LockRequest(msgspec.Struct):
    name: bytes = b""
    lease: int = 0


class UnlockRequest(msgspec.Struct):
    key: bytes = b""


class CampaignRequest(LockRequest):
    value: bytes = b""


class LeaderRequest(msgspec.Struct):
    name: bytes = b""


class LeaderKey(LockRequest):
    key: bytes = b""
    rev: int = 0


class ResignRequest(msgspec.Struct):
    leader: LeaderKey | None = None


class ProclaimRequest(ResignRequest):
    value: bytes = b""


# Decoding requests


def read(body: bytes, kind: type[Wanted]) -> Wanted:
    """Decode a JSON request body as `kind`. Raises InvalidInput."""
    bytes_fields = () if kind is Authenticate else _BYTES_FIELDS  # Only a user's name is text.
    return _convert(lambda: _normalize(msgspec.json.decode(body or b"{}"), bytes_fields), kind)


def read_stream(body: bytes, kind: type[Wanted]) -> list[Wanted]:
    """Decode the concatenated messages of a streaming request; at least one. Raises InvalidInput."""
    messages: list[bytes] = []
    try:
        rest = body.decode()
        while (rest := rest.lstrip(_SPACE)) and len(messages) < MAX_MESSAGES:
            _, end = json.JSONDecoder().raw_decode(rest)
            messages.append(rest[:end].encode())
            rest = rest[end:]
    except (ValueError, RecursionError) as error:
        raise InvalidInput(f"etcdserver: cannot read the request: {error}") from None
    if rest:
        raise InvalidInput(f"etcdserver: a request may contain at most {MAX_MESSAGES} messages")
    return [read(message, kind) for message in messages or [body]]


def _normalize(value: Any, bytes_fields: Container[str]) -> Any:
    """Recursively convert field names to snake_case and base64 to its standard form, and drop null fields."""
    if isinstance(value, list):
        return [_normalize(each, bytes_fields) for each in value]
    if not isinstance(value, dict):
        return value
    fields = {}
    for given, each in value.items():
        name = _CAMEL_HUMP.sub(lambda hump: f"_{hump[0].lower()}", given)
        if isinstance(each, str) and name in bytes_fields:
            fields[name] = _standard_base64(each)
        elif each is not None:
            fields[name] = _normalize(each, bytes_fields)
    return fields


def _standard_base64(text: str) -> str:
    """Protobuf's JSON also allows the URL-safe alphabet, and omitting the padding."""
    padding = "" if text.endswith("=") else "=" * (-len(text) % 4)
    return text.replace("-", "+").replace("_", "/") + padding


def _convert(load: Callable[[], Any], kind: type[Wanted]) -> Wanted:
    try:
        # Non-strict mode accepts numbers as strings.
        return msgspec.convert(load(), kind, strict=False, builtin_types=())
    except UNDECODABLE as error:
        raise InvalidInput(f"etcdserver: cannot read the request: {error}") from None


def _one_of(names: Mapping[str, int], value: Named, choices: Sequence[Any]) -> Any:
    index = names.get(value, -1) if isinstance(value, str) and not value.isdigit() else int(value)
    if not 0 <= index < len(choices):
        raise InvalidInput(f"etcdserver: invalid sort option or comparison: {value}")
    return choices[index]


def range_fields(request: RangeRequest) -> Json:
    """Convert a range request to the fields that `etcd.Find` and `etcd.Range` share."""
    return {
        "key": request.key,
        "range_end": request.range_end,
        "revision": max(0, request.revision),
        "limit": max(0, request.limit),
        "sort_target": _one_of(_NAMES, request.sort_target, _TARGETS),
        "sort_order": _one_of(_NAMES, request.sort_order, _ORDERS),
        "keys_only": request.keys_only,
        "count_only": request.count_only,
        "min_mod": request.min_mod_revision,
        "max_mod": request.max_mod_revision,
        "min_created": request.min_create_revision,
        "max_created": request.max_create_revision,
    }


def put_step(request: PutRequest) -> etcd.Put:
    return etcd.Put(
        key=request.key,
        value=request.value,
        lease=request.lease,
        prev=request.prev_kv,
        keep_value=request.ignore_value,
        keep_lease=request.ignore_lease,
    )


def remove_step(request: DeleteRangeRequest) -> etcd.Remove:
    return etcd.Remove(request.key, request.range_end, request.prev_kv)


def alone(step: etcd.Put | etcd.Remove) -> etcd.Txn:
    """Return the command for a put or delete outside a transaction."""
    return etcd.Txn((etcd.Branch(success=(step,)),), alone=True)


def may_return_much(request: object) -> bool:
    """Whether the response can hold more than a few keys."""
    match request:
        case RangeRequest():
            return bool(request.range_end) and request.limit != 1 and not request.count_only
        case DeleteRangeRequest():
            return bool(request.range_end) and request.prev_kv
        case Operation():
            return may_return_much(
                request.request_range or request.request_delete_range or request.request_txn
            )
        case TxnRequest():
            branches = (request.success, request.failure)
            return any(len(each) > 2 or any(map(may_return_much, each)) for each in branches)
        case _:
            return False


def is_serializable(request: TxnRequest) -> bool:
    """Whether a transaction has operations, and all of them are serializable ranges."""
    operations = [*request.success, *request.failure]
    return bool(operations) and all(
        each.request_range and each.request_range.serializable for each in operations
    )


def transaction(request: TxnRequest) -> etcd.Txn:
    """Convert a transaction to a command, flattening nested ones into branches. Raises InvalidInput."""
    branches: list[etcd.Branch] = []

    def add_branch(txn: TxnRequest, depth: int) -> int:
        if depth > MAX_DEPTH:
            raise InvalidInput(etcd.TOO_MANY_STEPS)
        index = len(branches)
        branches.append(etcd.Branch())
        branches[index] = etcd.Branch(
            tuple(map(_compare, txn.compare)),
            tuple(step(each, depth) for each in txn.success),
            tuple(step(each, depth) for each in txn.failure),
        )
        return index

    def step(each: Operation, depth: int) -> etcd.Step:
        if each.request_put is not None:
            return put_step(each.request_put)
        if each.request_range is not None:
            return etcd.Find(**range_fields(each.request_range))
        if (delete := each.request_delete_range) is not None:
            return remove_step(delete)
        if each.request_txn is not None:
            return etcd.Nested(add_branch(_convert(lambda: each.request_txn, TxnRequest), depth + 1))
        raise InvalidInput(etcd.NO_KEY)

    add_branch(request, 0)
    return etcd.Txn(tuple(branches))


def _compare(request: CompareRequest) -> etcd.Compare:
    target = _one_of(_COMPARE_NAMES, request.target, _COMPARED)
    numbers = {
        "version": request.version, "created": request.create_revision,
        "mod": request.mod_revision, "lease": request.lease, "value": 0,
    }  # fmt: skip
    return etcd.Compare(
        key=request.key,
        target=target,
        sign=_one_of(_COMPARE_NAMES, request.result, _SIGNS),
        number=numbers[target],
        value=request.value if target == "value" else b"",
        range_end=request.range_end,
    )


# Encoding responses


def encode(message: Json) -> bytes:
    """Encode a response as etcd does: numbers as strings, with zero, empty and false values omitted."""
    return msgspec.json.encode(_as_json(message))


def _as_json(value: Any) -> Any:
    if type(value) is dict:
        return {name: _as_json(each) for name, each in value.items() if each or each == {}}
    if type(value) is list or type(value) is Repeated:
        return list(map(_as_json, value))
    return str(value) if type(value) is int else value
