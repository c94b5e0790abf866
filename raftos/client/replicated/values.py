"""The types that fields and arguments may have, and whether a value returns unchanged from a snapshot."""

from __future__ import annotations

import dataclasses
import math
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect

MAX_DEPTH = 64
"""Of an argument, so that no replica comes near Python's recursion limit when it decodes one."""
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
DATETIME = "<datetime>"
"""Marks the shapes whose values need `has_local_time`. In `Any`, every zone is accepted, and becomes UTC."""

_COMPARED_ENCODED = frozenset({UUID, Decimal, date, datetime})
"""`==` would miss a Decimal's exponent, and reject NaN."""
_SIMPLE_NAMES = {
    inspect.AnyType: "any",
    inspect.NoneType: "none",
    inspect.BoolType: "bool",
    inspect.IntType: "int",
    inspect.FloatType: "float",
    inspect.StrType: "str",
    inspect.BytesType: "bytes",
    inspect.UUIDType: "uuid",
    inspect.DecimalType: "decimal",
    inspect.DateType: "date",
    inspect.DateTimeType: DATETIME,
}
_SUBSTITUTES = {
    "set": "a dict with None as its values, which keeps its order",
    "frozenset": "a tuple",
    "deque": "a list",
    "bytearray": "bytes",
    **dict.fromkeys(("defaultdict", "ordereddict", "counter"), "a dict"),
    "timedelta": "an int of milliseconds",
    "time": "a str",
}


def describe(annotation: Any) -> str:
    """Return a type's shape, without the names of classes. Raises TypeError if it is not supported.

    Instances store a digest of these texts, so they must never change.
    """
    return _describe(inspect.type_info(annotation), ())


def _describe(kind: inspect.Type, parents: tuple[type, ...]) -> str:
    def each(*kinds: inspect.Type) -> list[str]:
        return [_describe(inner, parents) for inner in kinds]

    match kind:
        case inspect.Metadata():
            return _describe(kind.type, parents)
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            return _describe_struct(kind, parents)
        case inspect.ListType():
            words = ["list", *each(kind.item_type)]
        case inspect.VarTupleType():
            words = ["tuples", *each(kind.item_type)]
        case inspect.TupleType():
            words = ["tuple", *each(*kind.item_types)]
        case inspect.DictType():
            words = ["dict", *each(kind.key_type, kind.value_type)]
        case inspect.UnionType():
            words = ["union", *sorted(each(*kind.types))]
        case inspect.LiteralType():
            words = ["literal", *sorted(map(ascii, kind.values))]
        case inspect.EnumType():
            words = ["enum", *sorted(ascii(member.value) for member in kind.cls)]
        case _:
            return _describe_simple(kind)
    return f"({' '.join(words)})"


def _describe_struct(
    kind: inspect.StructType | inspect.DataclassType | inspect.NamedTupleType, parents: tuple[type, ...]
) -> str:
    if kind.cls in parents:
        return f"parent{parents.index(kind.cls)}"
    is_array = getattr(kind, "array_like", isinstance(kind, inspect.NamedTupleType))
    words = ["array" if is_array else "struct", ascii(getattr(kind, "tag", None))]
    words += [f"{field.encode_name}:{_describe(field.type, (*parents, kind.cls))}" for field in kind.fields]
    return f"({' '.join(words)})"


def _describe_simple(kind: inspect.Type) -> str:
    if type(kind) in _SIMPLE_NAMES:
        return _SIMPLE_NAMES[type(kind)]
    name = type(kind).__name__.removesuffix("Type").lower()
    if isinstance(kind, inspect.CustomType):
        name = kind.cls.__name__
    substitute = _SUBSTITUTES.get(name.lower(), "a dataclass or a msgspec.Struct")
    raise TypeError(f"a {name} would not return unchanged from a snapshot; use {substitute}")


def label_classes(annotations: dict[str, Any]) -> dict[type, str]:
    """Label each struct and enum in these types by where it first appears, as in `orders.status`."""
    labels: dict[type, str] = {}

    def visit(kind: inspect.Type, path: str) -> None:
        cls = getattr(kind, "cls", None)
        if cls in labels:
            return
        if cls is not None:
            labels[cls] = path
        for suffix, inner in _inner_types(kind):
            visit(inner, path + suffix)

    for name in sorted(annotations):
        visit(inspect.type_info(annotations[name]), name)
    return {get_origin(kind) or kind: label for kind, label in labels.items()}


def _inner_types(kind: inspect.Type) -> list[tuple[str, inspect.Type]]:
    """List the types directly inside a type, each with what it adds to a label."""
    inner = []
    match kind:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            inner = [(f".{field.encode_name}", field.type) for field in kind.fields]
        case inspect.Metadata():
            inner = [("", kind.type)]
        case inspect.ListType() | inspect.VarTupleType():
            inner = [("", kind.item_type)]
        case inspect.DictType():
            inner = [("[key]", kind.key_type), ("", kind.value_type)]
        case inspect.TupleType():
            inner = [(f"[{index}]", item) for index, item in enumerate(kind.item_types)]
        case inspect.UnionType():
            choices = sorted(kind.types, key=lambda each: _describe(each, ()))
            inner = [(f"|{index}" if index else "", item) for index, item in enumerate(choices)]
    return inner


def is_too_deep(call: msgspec.Struct) -> bool:
    level = [call]
    for _ in range(MAX_DEPTH):
        level = [child for value in level for child in _children(value) if type(child) not in SCALARS]
        if not level:
            return False
    return True


def has_local_time(root: Any) -> bool:
    """Whether an encodable value holds a datetime that would lose its zone, or its `fold`."""
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, datetime):
            # Without a date, only a zone whose offset never changes reports one.
            has_other_zone = value.tzinfo is not None and value.tzinfo.utcoffset(None) != timedelta(0)
            if has_other_zone or value.fold:
                return True
        elif isinstance(value, set | frozenset):  # An argument can give one for a list.
            pending += value
        elif type(value) not in SCALARS:
            pending += _children(value)
    return False


def whole_floats_as_ints(value: Any) -> Any:
    """Copy plain data so that 1 and 1.0 have the same encoding."""
    if isinstance(value, float):
        return int(value) if value.is_integer() and abs(value) < 2**63 else value
    if isinstance(value, list | tuple):
        return tuple(map(whole_floats_as_ints, value))
    if isinstance(value, dict):
        return {whole_floats_as_ints(key): whole_floats_as_ints(item) for key, item in value.items()}
    return value


def find_difference(state: dict[str, Any], decoded: dict[str, Any]) -> str:
    """Describe what the decoded copy of a state has lost; empty if nothing."""
    mutable_ids: set[int] = set()
    for field, field_value in state.items():
        pending = [(field_value, decoded[field])]
        while pending:
            value, copied = pending.pop()
            kind = type(value)
            if kind is not type(copied) and (kind, type(copied)) != (int, float):
                return f"{field} holds a {kind.__name__}, which would return as a {type(copied).__name__}"
            if kind in SCALARS or kind in _COMPARED_ENCODED:
                if kind is type(copied) and not _is_unchanged(value, copied):
                    return f"{field} holds a value that decoding would change, as a __post_init__ can"
                continue
            if _is_mutable(value):
                if id(value) in mutable_ids:
                    return f"{field} holds a {kind.__name__} that is also in another place; store a copy"
                mutable_ids.add(id(value))
            try:
                pending += zip(_children(value), _children(copied), strict=True)
            except ValueError:
                return f"{field} holds a {kind.__name__} with undeclared contents"
    return ""


def _is_unchanged(value: Any, copied: Any) -> bool:
    if type(value) in _COMPARED_ENCODED:
        return msgspec.msgpack.encode(value) == msgspec.msgpack.encode(copied)
    return value == copied or (type(value) is float and math.isnan(value))


def _is_mutable(value: Any) -> bool:
    if isinstance(value, list | dict):
        return True
    if isinstance(value, msgspec.Struct):
        return not value.__struct_config__.frozen
    return hasattr(value, "__dataclass_params__") and not value.__dataclass_params__.frozen


def _children(value: Any) -> tuple[Any, ...] | list[Any]:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if dataclasses.is_dataclass(value):
        names = {field.name for field in dataclasses.fields(value)} | getattr(value, "__dict__", {}).keys()
        return [getattr(value, name) for name in sorted(names)]
    return ()
