"""Reads a TOML file of services and triggers. Its keys are the CLI options, and use their parsers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import click

from raftos.errors import InvalidInput, RaftosError
from raftos_cli.common.base import expand_options
from raftos_cli.service.options import service_arguments, service_options
from raftos_cli.trigger.options import trigger_arguments, trigger_options

MAX_FILE_BYTES = 1 << 20
_KINDS = {"service": (service_options, service_arguments), "trigger": (trigger_options, trigger_arguments)}


class Definition(NamedTuple):
    kind: str
    name: str
    argv: list[str]
    arguments: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.kind}.{self.name}"


@contextmanager
def located(place: object) -> Iterator[None]:
    """Prefix the message of any error in the block with `place`."""
    try:
        yield
    except click.UsageError as error:
        raise InvalidInput(f"{place}: {error.format_message()}") from error
    except RaftosError as error:
        raise type(error)(f"{place}: {error.message}") from error


def parse(text: str) -> list[Definition]:
    """Parse a TOML document into service and trigger definitions. Raises InvalidInput."""
    from raftos.common.documents import parse_toml

    found = []
    for kind, tables in parse_toml(text).items():
        if kind not in _KINDS or not isinstance(tables, dict):
            raise InvalidInput(f"unexpected {kind!r}; write [service.NAME] or [trigger.NAME]")
        add_options, arguments_of = _KINDS[kind]
        parser = click.Command(kind)
        add_options(parser)
        parser.params = expand_options(parser.params)
        if kind == "service":
            parser.params.append(click.Option(["--keep-env"], multiple=True))
        for name, table in tables.items():
            with located(f"{kind}.{name}"):
                if not isinstance(table, dict):
                    raise InvalidInput(f"expected a table; write [{kind}.NAME]")
                options = parser.make_context(kind, list(_words(parser, table))).params
                kept = {"keep_env": options["keep_env"]} if options.get("keep_env") else {}
                found.append(Definition(kind, name, _argv(table), arguments_of(options) | kept))
    if not found:
        raise InvalidInput("it has no [service.NAME] or [trigger.NAME]")
    return found


def _argv(table: dict[str, Any]) -> list[str]:
    """Return a table's `command`, or the `args` of its script or module. Raises InvalidInput."""
    from raftos.client.options.keys import command_of, words_of

    if "command" in table and table.keys() & {"script", "module", "args"}:
        raise InvalidInput("give either `command`, or `script` or `module` with `args`")
    if "command" in table:
        command = table["command"]
        return [] if isinstance(command, str) and command.isspace() else command_of("command", command)
    return words_of("args", table.get("args", []))


def _words(parser: click.Command, table: dict[str, Any]) -> Iterator[str]:
    """Yield the command-line options that a table stands for."""
    from raftos.client.options.keys import flag_of, match_keys

    options = {
        flag[2:]: each
        for each in parser.params
        if isinstance(each, click.Option)
        for flag in each.opts
        if flag.startswith("--")
    }
    repeatable = [name for name, each in options.items() if each.multiple]
    for name, key in match_keys(table, [*options, "command", "args"], repeatable, {}).items():
        if (option := options.get(name)) is None:
            continue
        value = table[key]
        flag = max(option.opts, key=len)
        if not option.is_flag:
            yield from (f"{flag}={each}" for each in _values(option, key, value))
        else:
            yield from [flag] if flag_of(key, value) else option.secondary_opts[:1]


def _values(option: click.Option, key: str, value: Any) -> list[str]:
    """Convert a TOML value to the texts to pass to an option, one for each repetition."""
    from raftos.client.options.keys import pairs_of, texts_of

    if isinstance(value, dict) and "=" in (option.metavar or ""):
        if any(not name or "=" in name for name in value):
            raise InvalidInput(f"a name in `{key}` is empty or contains `=`")
        value = [f"{name}={text}" for name, text in pairs_of(key, value)]
    return texts_of(key, value, repeatable=option.multiple)
