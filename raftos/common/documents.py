"""Parses TOML and JSON that users write. Whatever the text holds, the only error is InvalidInput."""

from __future__ import annotations

import json
import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftos.common.textinput import read_text, warn
from raftos.errors import InvalidInput

MAX_JSON_BYTES = 4 << 20
MAX_DEPTH = 100
MAX_DIGITS = 4_000
"""Python refuses to print an integer of more than 4,300 digits."""

_MAX_INTEGER = 10**MAX_DIGITS
_TOO_DEEP = f"invalid TOML: values are nested more than {MAX_DEPTH} deep"
_KEY_PART = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+"""
_DEEP_KEY = re.compile(rf"(?m)(?:^|[{{,])[ \t\[]*+(?:{_KEY_PART}){{{MAX_DEPTH}}}")
"""A dotted key that is too deep. `tomllib` would need time and memory quadratic in its length."""


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document, within MAX_DEPTH and MAX_DIGITS. Raises InvalidInput."""
    if _DEEP_KEY.search(text):
        raise InvalidInput(_TOO_DEEP)
    try:
        document = tomllib.loads(text)
        for path, number in _integers(document, ()):
            if abs(number) >= _MAX_INTEGER:
                raise InvalidInput(f"`{'.'.join(filter(None, path))}` has more than {MAX_DIGITS:,} digits")
    except tomllib.TOMLDecodeError as error:
        raise InvalidInput(f"invalid TOML: {error}{_odd_character(text, str(error))}") from error
    except RecursionError:
        raise InvalidInput(_TOO_DEEP) from None
    except ValueError:
        raise InvalidInput(f"invalid TOML: a number has more than {MAX_DIGITS:,} digits") from None
    return document


def _odd_character(text: str, message: str) -> str:
    """Name the character at an error's position, if it is not ASCII: it may be invisible, or look right."""
    position = re.search(r"\(at line (\d+), column (\d+)\)$", message)
    if position is None:
        return ""
    line, column = map(int, position.groups())
    character = text.split("\n")[line - 1][column - 1 : column]
    if character.isascii():
        return ""
    name = unicodedata.name(character, "character").lower()
    return f"; replace the {name} (U+{ord(character):04X}) there"


def _integers(value: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], int]]:
    if len(path) > MAX_DEPTH:
        raise RecursionError
    if isinstance(value, int):
        yield path, value
    elif isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else (("", each) for each in value):
            yield from _integers(each, (*path, key))


def repeated_keys(text: str) -> list[str]:
    """Return the keys that a JSON object repeats; decoders keep only the last. Raises InvalidInput."""
    repeated: list[str] = []

    def collect(fields: list[tuple[str, Any]]) -> None:
        if len(dict(fields)) < len(fields):
            repeated.extend(key for key, count in Counter(key for key, _ in fields).items() if count > 1)

    try:
        json.loads(text, object_pairs_hook=collect, parse_int=str)
    except ValueError as error:
        raise InvalidInput(f"malformed JSON: {error}") from error
    except RecursionError:
        raise InvalidInput("malformed JSON: values are nested too deeply") from None
    return repeated


def warn_about_repeated_keys(file: Path) -> None:
    """Warn about each repeated key of a JSON file. Any other fault is left for its reader to report."""
    with suppress(OSError, InvalidInput):
        for key in repeated_keys(read_text(file, MAX_JSON_BYTES)):
            warn(f"{file}: the key {key!r} appears twice, and only the last one is used; merge them")
