"""Strict decoding of JSON input files."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from raftos.errors import InvalidInput

MAX_DOCUMENT_BYTES = 32 << 20
"""Leaves space for the largest request with every byte written as a JSON escape."""

Document = TypeVar("Document")


def decode_document(text: str, kind: type[Document], context: str) -> Document:
    """Decode JSON and reject repeated fields. Raises InvalidInput, whose message starts with `context`."""
    from raftos.common.documents import repeated_keys

    try:
        if not (repeated := repeated_keys(text)):
            return msgspec.json.decode(text, type=kind)
    except (InvalidInput, ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise InvalidInput(f"{context}: {error}") from error
    raise InvalidInput(f"{context}: the field {repeated[0]!r} appears twice")
