"""Rejection of words that are almost always mistakes, in every parameter of every command.

- An empty word is usually an unset shell variable, and would mean "here" or "everything".
- `-` means a stream. Where the command has none, it would become a name.
- A typographic dash is an option that an editor has rewritten, and would become a path.

A parameter declares an exception by its type: `FreeText` takes any word, and `click.File` and
`click.Path(allow_dash=True)` take `-`. A command's `clears` names the options that `""` resets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import click

TYPOGRAPHIC_DASHES = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212\ufe58\ufe63\uff0d"
"""The hyphens, dashes and the minus sign that editors, web pages and input methods put in place of `-`."""


class FreeText(click.types.StringParamType):
    """Content, such as a key's value or a message: it may be empty, or begin with any dash."""


def check_words(ctx: click.Context, args: Sequence[str], *, clears: Collection[str]) -> None:
    """Raise UsageError for a mistaken word in a command's arguments, before any of them is converted."""
    given, _, _ = ctx.command.make_parser(ctx).parse_args(list(args))
    escaped = args[args.index("--") + 1 :] if "--" in args else ()
    for param in ctx.command.get_params(ctx):
        for word in _words(given.get(param.name or "")):
            if not word and param.name in clears:
                continue
            if problem := _problem(ctx, param, word, is_escaped=word in escaped):
                raise click.BadParameter(problem, ctx, param)


def _words(value: Any) -> Iterator[str]:
    """Yield the words that the parser found for a parameter, which may be repeated or take several."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _words(each)


def _problem(ctx: click.Context, param: click.Parameter, word: str, *, is_escaped: bool) -> str | None:
    """Return why a parameter does not take this word. `is_escaped` says that the word follows `--`."""
    is_free = isinstance(param.type, FreeText)
    if not word:
        has_all = any("--all" in each.opts for each in ctx.command.params)
        remedy = "give a value, or --all" if has_all and param.name in {"key", "prefix"} else _remedy(param)
        return None if is_free else f"it is empty, perhaps from an unset variable; {remedy}"
    if word == "-":
        return None if is_free else _dash_problem(param, is_escaped=is_escaped)
    if word[0] not in TYPOGRAPHIC_DASHES or is_escaped or isinstance(param, click.Option):
        return None
    name = word.lstrip(f"{TYPOGRAPHIC_DASHES}-").partition("=")[0]
    flags = (flag for each in ctx.command.get_params(ctx) for flag in (*each.opts, *each.secondary_opts))
    meant = next((flag for flag in flags if flag in {f"-{name}", f"--{name}"}), None)
    if meant:
        return f"it begins with a typographic dash; for the option, type {meant}"
    return None if is_free else "it begins with a typographic dash; retype it, or put -- before it"


def _remedy(param: click.Parameter) -> str:
    if isinstance(param.type, click.Path) and param.type.dir_okay:
        return "give a path, such as . for the working directory"
    return "give a value" if param.required else "give a value, or omit it"


def _dash_problem(param: click.Parameter, *, is_escaped: bool) -> str | None:
    if isinstance(param.type, click.File):
        return None
    if isinstance(param.type, click.Path):
        if param.type.allow_dash:
            return None
        return "this cannot be stdin or stdout; give a path, or ./- for a file named -"
    return None if is_escaped else "- stands for stdin or stdout, which this cannot be"
