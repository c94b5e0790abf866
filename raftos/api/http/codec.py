"""Conversion between request or response bodies and typed values.

JSON has no bytes type. In both directions and in every domain, a bytes field `f` is sent as text under `f` if
it is UTF-8, and otherwise as base64 under `f_base64`. msgpack carries bytes natively.

A type's bytes fields are found once (`_bytes_converter`), so decoding a request visits only those fields.
Responses are walked in full, because results stored in the log are untyped.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, TypeVar
from urllib.parse import unquote_to_bytes

import msgspec
from msgspec import inspect

from raftos.errors import UNDECODABLE, InvalidInput
from raftos.state.command import parse_request_id

T = TypeVar("T")

SUFFIX = "_base64"
MAX_PARAMETERS = 32

BytesConverter = Callable[[Any], Any]
"""Converts the text and base64 forms of bytes fields in a decoded JSON value, in place, and returns it."""


def decode_object(body: bytes) -> dict[str, Any]:
    """Decode a body that must be a JSON object. Raises InvalidInput."""
    try:
        value = msgspec.json.decode(body)
    except UNDECODABLE as error:
        raise InvalidInput(f"the body is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise InvalidInput("the body has to be a JSON object")
    return value


def parameters(query: str) -> dict[str, Any]:
    """Parse a URL's query string. Raises InvalidInput."""
    if not query:
        return {}
    pairs = query.split("&", MAX_PARAMETERS)
    params: dict[str, Any] = {}
    for pair in pairs:
        name, _, text = pair.partition("=")
        params[_unquote(name)] = _unquote(text)
    if len(params) != len(pairs) or len(pairs) > MAX_PARAMETERS:
        raise InvalidInput(f"a parameter is given twice, or there are more than {MAX_PARAMETERS}")
    return params


def _unquote(text: str) -> str:
    if "%" not in text and "+" not in text:
        return text
    try:
        return unquote_to_bytes(text.replace("+", " ")).decode()
    except UnicodeDecodeError:
        raise InvalidInput("a parameter is not UTF-8") from None


def typed(value: dict[str, Any], kind: type[T], *, from_text: bool = False) -> T:
    """Convert `value` to `kind`; `from_text` parses numbers and booleans from strings, and arrays and
    objects from JSON. Raises InvalidInput.
    """
    if from_text:
        names = _structured_fields(kind) & value.keys()  # type: ignore[arg-type] # mypy: a type is hashable
        value = value | {name: _parse_json_parameter(name, value[name]) for name in names}
    convert_bytes = _bytes_converter(kind)  # type: ignore[arg-type] # mypy: a type is hashable
    try:
        plain = convert_bytes(value) if convert_bytes else value
        return msgspec.convert(plain, kind, strict=not from_text)
    except msgspec.ValidationError as error:
        raise InvalidInput(_error_message(error)) from None


@cache
def _structured_fields(kind: type) -> frozenset[str]:
    """Return the names of a struct's fields that are arrays or objects."""
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType)
    names = set()
    for field in info.fields:
        field_type = field.type.type if isinstance(field.type, inspect.Metadata) else field.type
        if isinstance(field_type, inspect.StructType | inspect.CollectionType):
            names.add(field.encode_name)
    return frozenset(names)


def _parse_json_parameter(name: str, text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except UNDECODABLE as error:
        raise InvalidInput(f"`{name}` is not JSON: {error}") from None


def decode_msgpack(body: bytes, kind: type[T]) -> T:
    """Decode a msgpack body as `kind`. Raises InvalidInput."""
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise InvalidInput(_error_message(error)) from None
    except UNDECODABLE as error:
        raise InvalidInput(f"the body is not msgpack: {error}") from None


def request_id(text: Any) -> bytes:
    """Parse the text form of a request id into its 16 bytes. Raises InvalidInput."""
    try:
        return parse_request_id(text)
    except (ValueError, AttributeError, TypeError):
        raise InvalidInput("`request_id` has to be a version 7 UUID, as text") from None


def _error_message(error: msgspec.ValidationError) -> str:
    """Reword a msgspec validation error for API clients, without `$.field` paths and the word `Object`."""
    text = re.sub(r" - at `\$\.?(.+?)`$", r" in `\1`", str(error))
    text = text.replace("Object missing required", "missing").replace("Object contains unknown", "unknown")
    return text[0].lower() + text[1:]


# Decoding requests: convert JSON text and base64 fields to bytes.


@cache
def _bytes_converter(kind: type) -> BytesConverter | None:
    return _build_converter(inspect.type_info(kind))


def _build_converter(info: inspect.Type) -> BytesConverter | None:
    """Return the converter for the bytes fields of this type, or None if the type has none."""
    match info:
        case inspect.Metadata(type=described):
            return _build_converter(described)
        case inspect.StructType(fields=fields):
            return _struct_converter({field.encode_name: field.type for field in fields})
        case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
            return _list_converter(_build_converter(item))
        case inspect.UnionType(types=types):
            return _union_converter(types)
        case _:
            return None


def _holds_bytes(info: inspect.Type) -> bool:
    match info:
        case inspect.Metadata(type=described):
            return _holds_bytes(described)
        case inspect.UnionType(types=types):
            return any(map(_holds_bytes, types))
        case _:
            return isinstance(info, inspect.BytesType)


def _struct_converter(fields: dict[str, inspect.Type]) -> BytesConverter | None:
    """Return the converter for a struct's bytes fields, including nested ones; None if it has none."""
    direct = [(name, name + SUFFIX) for name, info in fields.items() if _holds_bytes(info)]
    nested = {name: converter for name, info in fields.items() if (converter := _build_converter(info))}
    if not direct and not nested:
        return None

    def convert(value: Any) -> Any:
        if isinstance(value, dict):
            for name, encoded_name in direct:
                _field_to_bytes(value, name, encoded_name)
            for name, converter in nested.items():
                if name in value:
                    value[name] = converter(value[name])
        return value

    return convert


def _list_converter(converter: BytesConverter | None) -> BytesConverter | None:
    if converter is None:
        return None
    return lambda value: [converter(item) for item in value] if isinstance(value, list) else value


def _union_converter(types: Iterable[inspect.Type]) -> BytesConverter | None:
    """Return a union's converter. It dispatches on the tag, as a field may be bytes in only one variant."""
    tagged: dict[tuple[str, str], BytesConverter] = {}
    others: list[BytesConverter] = []
    for each in types:
        converter = _build_converter(each)
        if converter is None:
            continue
        if isinstance(each, inspect.StructType) and each.tag_field is not None:
            tagged[each.tag_field, str(each.tag)] = converter
        else:
            others.append(converter)
    if not tagged and not others:
        return None
    fields = {field for field, _ in tagged}

    def convert(value: Any) -> Any:
        if isinstance(value, dict):
            for field in fields:
                if (converter := tagged.get((field, str(value.get(field))))) is not None:
                    return converter(value)
        for member in others:
            value = member(value)
        return value

    return convert


def _field_to_bytes(value: dict[str, Any], name: str, encoded_name: str) -> None:
    """Replace a field's text or base64 form with bytes, in place. Raises InvalidInput."""
    text = value.get(name)
    if encoded_name in value:
        if text is not None:
            raise InvalidInput(f"give `{name}` or `{encoded_name}`, not both")
        value[name] = _from_base64(value.pop(encoded_name), encoded_name)
    elif isinstance(text, str):
        value[name] = text.encode()


def _from_base64(encoded: Any, name: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except (TypeError, ValueError, binascii.Error):
        raise InvalidInput(f"`{name}` is not base64") from None


# Encoding responses: convert bytes fields to JSON text or base64.


_CONTAINERS = frozenset({dict, list, tuple})
_NEEDS_CONVERSION = _CONTAINERS | {bytes}


def readable(value: Any) -> Any:
    """Make nested dictionaries and lists JSON-safe by converting bytes fields to text or base64."""
    kind = type(value)
    if kind is dict:
        # Skip the copy if no value is bytes or a container, as in most responses.
        if _NEEDS_CONVERSION.isdisjoint(map(type, value.values())):
            return value
        return dict([_readable_field(name, item) for name, item in value.items()])
    return [readable(item) for item in value] if kind in _CONTAINERS else value


def _readable_field(name: str, value: Any) -> tuple[str, Any]:
    """Return a field's name and value for JSON: bytes become text, or base64 under another name."""
    kind = type(value)
    if kind is bytes:
        try:
            return name, value.decode()
        except UnicodeDecodeError:
            return name + SUFFIX, base64.b64encode(value).decode()
    return name, readable(value) if kind in _CONTAINERS else value


def plain(value: Any) -> Any:
    """Convert a typed value to dictionaries and lists, leaving bytes unchanged."""
    return msgspec.to_builtins(value, builtin_types=(bytes,))
