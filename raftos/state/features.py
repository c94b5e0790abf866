"""The feature level that a message needs, from its type, its fields and their values.

A field that came with a level is declared as `name: Annotated[int | UnsetType, since(4)] = UNSET`. It is not
encoded at its default, so the message keeps the bytes that older versions decode and that retries compare. In
a struct with `omit_defaults=True`, any default will do.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple, get_args

import msgspec

from raftos.levels import FIRST_LEVEL
from raftos.state.command import Command


def since(level: int) -> msgspec.Meta:
    """Mark a field as introduced by a feature level."""
    return msgspec.Meta(extra={"since": level})


class LeveledField(NamedTuple):
    name: str
    level: int
    default: object


def required_level(value: object) -> int:
    """Return the lowest level that understands a struct, including the structs nested in it."""
    if isinstance(value, msgspec.Struct):
        level: int = value.value_level() if hasattr(value, "value_level") else FIRST_LEVEL
        if isinstance(value, Command):
            level = max(level, value.since)
        for field in leveled_fields(type(value)):
            if (inner := getattr(value, field.name)) != field.default:
                level = max(level, field.level, required_level(inner))
        return level
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple | set | frozenset):
        return max(map(required_level, value), default=FIRST_LEVEL)
    return FIRST_LEVEL


@cache
def leveled_fields(kind: type[msgspec.Struct]) -> tuple[LeveledField, ...]:
    """Return the fields that have a level or hold structs.

    Raises TypeError for one that would always be encoded.
    """
    found = []
    for field in msgspec.structs.fields(kind):
        parts = list(_parts(field.type))
        marks = [each.extra["since"] for each in parts if isinstance(each, msgspec.Meta) and each.extra]
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        config = kind.__struct_config__
        is_omitted = not field.required and (config.omit_defaults or default is msgspec.UNSET)
        if marks and not is_omitted:
            raise TypeError(f"{kind.__name__}.{field.name} has a level, so its default must be UNSET")
        if marks or any(isinstance(each, type(msgspec.Struct)) for each in parts):
            found.append(LeveledField(field.name, max(marks, default=FIRST_LEVEL), default))
    return tuple(found)


def _parts(annotation: Any) -> Iterator[Any]:
    """Yield a type annotation and everything that is nested in it."""
    yield annotation
    for argument in get_args(annotation):
        yield from _parts(argument)
