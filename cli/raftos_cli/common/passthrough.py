"""Argument parsing for commands that run another command after `--`.

Everything after the first `--` is passed to that command unparsed.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Sequence

import click

from raftos_cli.common.base import Command

_WORDS = f"{__name__}.words"


class Wrapping(Command):
    """A command that takes another command line after `--`, which `words_of` returns."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own, separator, words = _split(args)
        if separator and not words and not ctx.resilient_parsing:
            raise click.UsageError("No command follows the --.", ctx)
        ctx.meta[_WORDS] = words
        ctx.allow_extra_args = not separator
        try:
            extra = super().parse_args(ctx, own)
        except click.NoSuchOption as error:
            if separator:
                raise
            advice = "Options of the program to run go after --, as the usage shows."
            raise click.UsageError(f"{error.format_message()}\n{advice}", ctx) from None
        if extra and not ctx.resilient_parsing:
            raise click.UsageError(f"Put -- before the command to run: `-- {_runnable(extra)}`.", ctx)
        return extra

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- CMD...]"]


def words_of(ctx: click.Context) -> list[str]:
    """Return the arguments after `--`, or an empty list."""
    words: list[str] = ctx.meta[_WORDS]
    return words


def _runnable(words: list[str]) -> str:
    """Return a command line that runs these words. A quoted line, such as a pipeline, needs a shell."""
    line = shlex.join(words)
    is_shell_line = len(words) == 1 and line != words[0] and not shutil.which(words[0])
    return f"sh -c {line}" if is_shell_line else line


def _split(args: Sequence[str]) -> tuple[list[str], bool, list[str]]:
    """Return the arguments before the first `--`, whether there is one, and the arguments after it."""
    if "--" not in args:
        return list(args), False, []
    at = args.index("--")
    return list(args[:at]), True, list(args[at + 1 :])
