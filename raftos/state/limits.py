"""Validation of text, numbers and counts, shared by all domains.

Each check raises InvalidInput or TooLarge with a message that says what is wrong and what is allowed. The
checks run in the API before a command is proposed, and again in the machine before it is applied.
"""

from __future__ import annotations

import re

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.state.compat.messages import reworded

MAX_INTEGER = 2**53 - 1
"""The largest integer that every JSON parser represents exactly."""

# The range of a SQLite integer column.
LEAST_COLUMN = -(2**63)
MAX_COLUMN = 2**63 - 1


_CONTROL_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f]")
_CONTROL_CHARACTERS_BUT_LAYOUT = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")

_MAX_SHOWN = 64


def shown(name: str) -> str:
    """Quote a name for an error message, truncated to 64 characters.

    `repr` is avoided: its escaping differs between Python versions, and rejections must match on all members.
    """
    return f"'{name}'" if len(name) <= _MAX_SHOWN else f"'{name[:_MAX_SHOWN]}...'"


def check_name(what: str, text: str, most_bytes: int) -> None:
    """Require a non-empty name of at most `most_bytes` of UTF-8, without control characters."""
    # For ASCII text, `isprintable` gives the same result in every Python version.
    if text.isascii() and text.isprintable() and 0 < len(text) <= most_bytes:
        return
    if not text:
        raise InvalidInput(f"the {what} is empty; give it at least one character")
    check_text(what, text, most_bytes)


def check_text(what: str, text: str, most_bytes: int, *, layout: bool = False) -> None:
    """Require at most `most_bytes` of UTF-8 and no control characters; `layout` allows tab and newline."""
    if layout:
        if _CONTROL_CHARACTERS_BUT_LAYOUT.search(text):
            raise InvalidInput(
                f"the {what} contains a control character; only tabs and line feeds may be in it"
            )
    elif _CONTROL_CHARACTERS.search(text):
        raise InvalidInput(f"the {what} contains a control character; leave NUL, tabs and line ends out")
    try:
        size_bytes = len(text.encode())
    except UnicodeEncodeError as error:
        raise InvalidInput(f"the {what} is not valid Unicode text") from error
    if size_bytes > most_bytes:
        raise TooLarge(f"the {what} has {size_bytes} bytes of UTF-8, at most {most_bytes} are allowed")


def check_number(name: str, value: int, least: int, most: int = MAX_INTEGER) -> None:
    """Raise InvalidInput unless `value` is from `least` to `most`."""
    if not least <= value <= most:
        raise InvalidInput(f"{name} is {value}; it has to be from {least} to {most}")


def check_integers(request: msgspec.Struct) -> None:
    """Raise InvalidInput unless every integer field of a request fits a 64-bit SQLite column."""
    for name in request.__struct_fields__:
        value = getattr(request, name)
        if type(value) is int:
            check_number(name, value, LEAST_COLUMN, MAX_COLUMN)


def check_count(what: str, count: int, least: int, most: int) -> None:
    """Raise InvalidInput unless the number of items is from `least` to `most`."""
    if not least <= count <= most:
        raise InvalidInput(
            reworded(
                "count_range",
                "there are {count} {what}; the number must be from {least} to {most}",
                count=count,
                what=what,
                least=least,
                most=most,
            )
        )
