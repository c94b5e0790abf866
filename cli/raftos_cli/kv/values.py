"""Formatting of values: one-line previews for tables, and text or base64 for JSON."""

from __future__ import annotations

import base64
import codecs
from typing import TYPE_CHECKING, Any

from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
    from raftos.client.kv import Item

PREVIEW_CHARACTERS = 40
LINE_END = "\u23ce"
"""The symbol that replaces a newline in a table, so that it does not look like a corrupt character."""


def entry_value(entry: Item, *, with_value: bool = True) -> dict[str, Any]:
    """Return the JSON representation of a key-value item."""
    value = text_or_base64(entry.value) if with_value else {}
    expires = {} if entry.expires_ms is None else {"expires_ms": entry.expires_ms}
    return {"key": entry.key, **value, "version": entry.version, "revision": entry.revision, **expires}


def text_or_base64(value: bytes) -> dict[str, str]:
    """Return a value's JSON field: `value` if it is UTF-8, and otherwise `value_base64`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def preview(value: bytes) -> str:
    """Return the start of a value on one line, or its size if it is binary."""
    start = value[: 4 * PREVIEW_CHARACTERS]
    is_whole = len(start) == len(value)
    try:
        # This drops a character that the slice cut in half.
        text, _ = codecs.utf_8_decode(start, "strict", is_whole)
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        return f"<{len(value)} bytes>"
    lines = text.replace("\r\n", "\n").replace("\n", LINE_END).replace("\t", " ")
    shown = one_line(lines[: PREVIEW_CHARACTERS + 1])
    return shown if len(shown) <= PREVIEW_CHARACTERS else shown[: PREVIEW_CHARACTERS - 1] + "\u2026"
