"""Prints the values of every enumerated field of an event, as JSON. It also runs in released versions."""

import json

from msgspec import inspect

import raftos.state.domains.table  # noqa: F401 - defines the events
from raftos.state.command import Event


def enumerations(path, kind):
    if isinstance(kind, inspect.LiteralType):
        yield path, sorted(kind.values)
    elif isinstance(kind, inspect.EnumType):
        yield path, sorted(each.value for each in kind.cls)
    for field in getattr(kind, "fields", ()):
        yield from enumerations(f"{path}.{field.name}", field.type)
    wrapped = (getattr(kind, name) for name in ("type", "item_type", "value_type") if hasattr(kind, name))
    for inner in (*wrapped, *getattr(kind, "types", ()), *getattr(kind, "item_types", ())):
        yield from enumerations(path, inner)


def of_events(base=Event):
    found = {}
    for event in base.__subclasses__():
        found |= enumerations(event.__struct_config__.tag, inspect.type_info(event))
        found |= of_events(event)
    return found


if __name__ == "__main__":
    print(json.dumps(of_events()))
