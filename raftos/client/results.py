"""Converts the SDK's results to built-in types."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec


def to_dict(result: object) -> Any:
    """Return a result as nested dictionaries and lists; several results give a list. Bytes stay bytes."""
    if isinstance(result, msgspec.Struct):
        result = msgspec.structs.asdict(result)
    elif isinstance(result, tuple) and hasattr(result, "_asdict"):
        result = result._asdict()
    if isinstance(result, Mapping):
        return {name: to_dict(value) for name, value in result.items() if value is not msgspec.UNSET}
    return list(map(to_dict, result)) if isinstance(result, list | tuple | Iterator) else result
