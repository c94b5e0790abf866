"""Shortens long lists in messages."""

from __future__ import annotations

from collections.abc import Sequence


def first_names(names: Sequence[str], limit: int) -> str:
    """Join the first names and count the rest, as in `a, b and 98 more`."""
    text = ", ".join(names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit} more"
    return text


def first_messages(messages: Sequence[str], limit: int) -> str:
    """Join the first messages and count the rest, as in `a is missing; b is locked; and 98 more`."""
    text = "; ".join(messages[:limit])
    if len(messages) > limit:
        text += f"; and {len(messages) - limit} more"
    return text
