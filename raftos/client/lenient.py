"""Decodes a newer member's result whose structs have gained fields.

Results embed request structs, such as `Spec`, which must reject unknown fields when a member decodes them.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import inspect


def decode_leniently(encoded: msgspec.Raw, decoder: msgspec.msgpack.Decoder[Any]) -> Any:
    """Decode without the unknown fields. Raises msgspec.ValidationError for any other mismatch."""
    known = _known(msgspec.msgpack.decode(encoded), inspect.type_info(decoder.type))
    return decoder.decode(msgspec.msgpack.encode(known))


def _known(value: Any, kind: inspect.Type) -> Any:
    """Return a decoded value without the struct fields that the type `kind` does not have."""
    match kind, value:
        case inspect.Metadata(type=inner), _:
            return _known(value, inner)
        case inspect.UnionType(types=variants), _:
            for variant in variants:  # At most one variant matches the value.
                value = _known(value, variant)
        case inspect.StructType(tag_field=tag_field, tag=tag, fields=fields), dict() if (
            value.get(tag_field) == tag
        ):
            kinds = {each.encode_name: each.type for each in fields} | {tag_field: inspect.AnyType()}
            return {name: _known(each, kinds[name]) for name, each in value.items() if name in kinds}
        case inspect.DictType(value_type=inner), dict():
            return {name: _known(each, inner) for name, each in value.items()}
        case inspect.CollectionType(item_type=inner), list():
            return [_known(each, inner) for each in value]
    return value
