"""Strict decoding of JSON input files."""

from __future__ import annotations

import json
from typing import Any, TypeVar

import msgspec

from raftos.errors import InvalidInput

MAX_DOCUMENT_BYTES = 32 << 20
"""Leaves room for the largest request with every byte written as a JSON escape."""

Document = TypeVar("Document")


def decode_document(text: str, kind: type[Document], context: str) -> Document:
    """Decode JSON and reject repeated fields. Raises InvalidInput, whose message starts with `context`."""
    try:
        json.loads(text, object_pairs_hook=_reject_repeats)  # msgspec would silently keep the last one.
        return msgspec.json.decode(text, type=kind)
    except json.JSONDecodeError as error:
        raise InvalidInput(f"{context}: malformed JSON: {error}") from error
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise InvalidInput(f"{context}: {error}") from error


def _reject_repeats(fields: list[tuple[str, Any]]) -> None:
    seen = set()
    for name, _ in fields:
        if name in seen:
            raise ValueError(f"the field {name!r} appears twice")
        seen.add(name)
