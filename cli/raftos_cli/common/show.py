"""`show` for the nouns whose list has all that is known about an object."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import NotFound
from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.follow import timestamp
from raftos_cli.common.output import cell, one_line
from raftos_cli.common.sizes import amount_text, readable_size

if TYPE_CHECKING:
    from raftos.client import Client

_MIN_DATE_MS = 10**12
"""A smaller number of milliseconds is a duration."""


def add_show(
    group: Group, noun: str, example: str, items: Callable[[Client, str], Iterable[Any]], key: str = "name"
) -> None:
    """Add `show NAME`, which prints the item whose field `key` is NAME."""

    @click.argument("name", type=Text())
    @pass_invocation
    def show(run: Invocation, name: str) -> None:
        with run.client() as client:
            names = {name, f"user:{name}"} if key == "principal" else {name}
            found = next((each for each in items(client, name) if getattr(each, key) in names), None)
        if found is None:
            raise NotFound(f"there is no {noun} {name!r}; `raftos {path} ls` lists them")
        run.output.record(found, name, lambda: facts_text(msgspec.to_builtins(found)))

    path = "ledger account" if group.name == "account" else group.name
    summary = f"Show the {noun} NAME. Exits 3 if there is none."
    group.command("show", help=summary, examples=f"raftos {path} show {example}")(show)


def facts_text(found: Mapping[str, Any]) -> str:
    """Format an object with one line per field.

    Nested fields are named `outer.inner`, and dates and amounts have their usual form.
    """
    facts: dict[str, Any] = {}
    for name, value in found.items():
        if isinstance(value, dict):
            facts.update({f"{name}.{inner}": _value(inner, each) for inner, each in value.items()})
        else:
            facts[name] = _value(name, value)
    width = max(map(len, facts)) + 2
    return "\n".join(one_line(f"{name:<{width}}{cell(value)}") for name, value in facts.items())


def _value(name: str, value: Any) -> Any:
    """Format a field's value by its name and type: as a list, a date, an amount or a size."""
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value)) or None
    if type(value) is not int:
        return value
    if name.endswith("_ms") and value >= _MIN_DATE_MS:
        return timestamp(value)
    if name == "cpu":
        return amount_text(name, value)
    return readable_size(value) if name == "memory" or name.endswith("_bytes") else value
