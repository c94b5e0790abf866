"""Splits a line of `raftos shell` into words, and handles the syntax that users know from other shells.

A word that the command takes as one of its values stays text, as in `kv put colour #fff`. So does every
quoted word, and every word after `--`.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import click

from raftos_cli.common.names import local_paths

WORD = re.compile(r"""(?:[^ \t\r\n'"\\]+|\\.|'[^']*'|"(?:[^"\\]+|\\.)*+"|['"\\].*)++""", re.DOTALL)
"""One word with its quotes. An unclosed quote takes the rest of the line."""
OPERATOR = re.compile(r"[|&;]+$|[0-9&]?[<>]")
HOME = re.compile("~(/|$)")


def split(line: str, warn: Callable[[str], None]) -> list[str]:
    """Return a line's words without a leading `raftos`. Raises ValueError for an open quote, UsageError."""
    typed = [] if line.lstrip().startswith("#") else WORD.findall(line)
    if typed[:1] == ["raftos"]:
        del typed[0]
    words: list[str] = []
    for at, word in enumerate(typed):
        if "--" in words:
            if word == "#" or OPERATOR.fullmatch(word):
                warn(f"{word} is passed on as an argument; quote it, or let `sh -c` interpret it")
        elif word.startswith("#") and not _is_value(typed, at, in_list=word != "#"):
            break
        elif OPERATOR.match(word) and not _is_value(typed, at, in_list=False):
            raise click.UsageError(
                f"{word} is not supported: `raftos shell` has no pipes, redirection or command lists. "
                "Run the command from your own shell, or quote the word."
            )
        [text] = shlex.split(word)
        if HOME.match(word) and "--" not in words and _is_local_path(typed, at):
            text = os.path.expanduser(text)  # noqa: PTH111 - Path would drop a trailing slash
        words.append(text)
    return words


def _is_value(typed: list[str], at: int, *, in_list: bool) -> bool:
    """Return whether the command takes the word at `at` as a value.

    A parameter with any number of values counts only with `in_list`.
    """
    return any(in_list or each.nargs > 0 for each in _takers(typed, at, exactly=True))


def _is_local_path(typed: list[str], at: int) -> bool:
    """Return whether the command takes the word at `at` as a local path."""
    from raftos_cli.fs.paths import transfer_paths

    return typed[0] == "cd" or any(
        isinstance(each.type, click.Path | click.File)
        or vars(each)["_custom_shell_complete"] in {local_paths, transfer_paths}
        for each in _takers(typed, at, exactly=False)
    )


def _takers(typed: list[str], at: int, *, exactly: bool) -> Iterator[click.Parameter]:
    """Yield the parameter that would get a word. With `exactly`, the line must have no surplus words."""
    from raftos_cli.main import root

    mark = "\0"
    words = [*typed[:at], mark, *typed[at + 1 :]]
    if "--" in words:
        words = words[: words.index("--")]
    if "#" in words[at:] and typed[at] != "#":  # A comment after it is no surplus.
        words = words[: words.index("#", at)]
    words = list(map(_unquoted, words))
    context = click.Context(root, resilient_parsing=True)
    with suppress(click.UsageError):
        while True:
            command = context.command
            values, words, _ = command.make_parser(context).parse_args(words)
            is_group = isinstance(command, click.Group)
            if is_group or not (exactly and words):
                yield from (each for each in command.params if _contains(values.get(each.name or ""), mark))
            if not (isinstance(command, click.Group) and words):
                return
            _, inner, words = command.resolve_command(context, words)
            if inner is None:
                return
            context = click.Context(inner, context, resilient_parsing=True, **inner.context_settings)


def _unquoted(word: str) -> str:
    with suppress(ValueError):  # A comment may contain an open quote.
        return "".join(shlex.split(word))
    return word


def _contains(value: Any, word: str) -> bool:
    return any(_contains(each, word) for each in value) if isinstance(value, list | tuple) else value == word
