"""How values are shown: as text where they are text, on one line in tables, as base64 in JSON."""

from __future__ import annotations

import base64
import codecs
from typing import TYPE_CHECKING, Any

from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
    from raftos.client.kv import Item

PREVIEW_CHARACTERS = 40
LINE_END = "\u23ce"
"""Stands for a newline in a table, so that nobody takes it for damage."""


def entry_value(entry: Item, *, with_value: bool = True) -> dict[str, Any]:
    """A key with its value as JSON shows it."""
    value = text_or_base64(entry.value) if with_value else {}
    expires = {} if entry.expires_ms is None else {"expires_ms": entry.expires_ms}
    return {"key": entry.key, **value, "version": entry.version, "revision": entry.revision, **expires}


def text_or_base64(value: bytes) -> dict[str, str]:
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def preview(value: bytes) -> str:
    """The beginning of a value on one line, or how large it is if it is no text."""
    start = value[: 4 * PREVIEW_CHARACTERS]
    try:
        # A character that the cut went through is left out.
        text = codecs.getincrementaldecoder("utf-8")().decode(start, final=len(start) == len(value))
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        return f"<{len(value)} bytes>"
    lines = text.replace("\r\n", "\n").replace("\n", LINE_END).replace("\t", " ")
    shown = one_line(lines)
    return shown if len(shown) <= PREVIEW_CHARACTERS else shown[: PREVIEW_CHARACTERS - 1] + "\u2026"
