"""Reads options from a TOML table, for `apply` and for the steps of a flow.

A key is a flag without its dashes. `_` may stand for `-`, and a repeatable flag may be in the plural.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping
from typing import Any

from raftos.client.options.table import Option
from raftos.client.options.values import parse_pair
from raftos.errors import InvalidInput


def match_keys(
    keys: Collection[str], names: Collection[str], repeatable: Collection[str], aliases: Mapping[str, str]
) -> dict[str, str]:
    """Return the key that spells each name.

    Raises InvalidInput for an unknown key, or two spellings of one.
    """
    spellings = {name: name for name in names} | {f"{name}s": name for name in repeatable} | dict(aliases)
    found: dict[str, str] = {}
    for key in keys:
        if (name := spellings.get(key.replace("_", "-"))) is None:
            close = difflib.get_close_matches(key.lower(), spellings, 1)
            raise InvalidInput(f"unknown key {key!r}" + (f"; did you mean {close[0]!r}?" if close else ""))
        if found.setdefault(name, key) != key:
            raise InvalidInput(f"`{found[name]}` and `{key}` set the same option; keep one")
    return found


def texts_of(key: str, value: Any, *, repeatable: bool) -> list[str]:
    """Return a value, or an array of values, as command-line texts. Raises InvalidInput."""
    texts = [_text(key, each, (str, int, float)) for each in (value if isinstance(value, list) else [value])]
    if len(texts) != 1 and not repeatable:
        raise InvalidInput(f"`{key}` takes one value")
    return texts


def pairs_of(key: str, table: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a table's entries as text. A float is rejected, because 1.10 would become 1.1."""
    return [(name, _text(f"{key}.{name}", value, (str, int))) for name, value in table.items()]


def words_of(key: str, value: Any) -> list[str]:
    """Return an array of arguments, names or items. Whole numbers need no quotes. Raises InvalidInput."""
    if not isinstance(value, list):
        raise InvalidInput(f'`{key}` must be an array of strings, like ["a", "b"]')
    return [_text(key, each, (str, int)) for each in value]


def command_of(key: str, value: Any) -> list[str]:
    """Return a command: an array of arguments, or a string for `sh -c`. Raises InvalidInput."""
    return words_of(key, (["sh", "-c", value] if value else []) if isinstance(value, str) else value)


def flag_of(key: str, value: Any) -> bool:
    """Return the value of an option that is on or off. Raises InvalidInput."""
    if not isinstance(value, bool):
        raise InvalidInput(f"`{key}` must be true or false, without quotes")
    return value


def parse_value(option: Option, key: str, value: Any) -> Any:
    """Parse the value of a task option. Raises InvalidInput."""

    def parse(text: str) -> Any:
        if callable(option.parse):
            return option.parse(text)
        if text not in option.parse:
            raise ValueError(f"{text!r} is not one of {', '.join(option.parse)}")
        return text

    if option.parse is bool:
        return flag_of(key, value)
    try:
        if option.shape == "pairs" and isinstance(value, dict):
            return [(name, parse(text)) for name, text in pairs_of(key, value)]
        texts = texts_of(key, value, repeatable=option.shape != "one")
        if option.shape == "pairs":
            return [(name, parse(text)) for name, text in map(parse_pair, texts)]
        return tuple(map(parse, texts)) if option.shape == "list" else parse(texts[0])
    except ValueError as error:
        raise InvalidInput(f"`{key}`: {error}") from error


def _text(key: str, value: Any, types: tuple[type, ...]) -> str:
    """Return a TOML value as text. Raises InvalidInput unless it has one of `types`."""
    if type(value) not in types or "\0" in str(value):
        raise InvalidInput(f"write `{key}` as a string in quotes, without NUL characters")
    return str(value)
