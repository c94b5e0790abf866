"""`raftos shell`: commands one after the other, without the word `raftos`.

At a terminal it is a prompt with history and completion; an error never ends it, and Ctrl-C ends only
the command that runs. Where stdin is not a terminal its lines are a script: it goes on after an error
too, and exits with the last code that was not 0. A command that reads stdin gets the rest of the script,
as in every shell; `exec` gets it only if the script is a file, not a pipe.
"""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import click

from raftos.common.portable import available_signals
from raftos.common.textinput import read_lines
from raftos.errors import ErrorBody
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.output import report_error

if TYPE_CHECKING:
    from raftos_cli.shell.prompt import Prompt

GREETING = "Enter one command per line; `help` lists commands, Tab completes, Ctrl-D exits."
LEAVING = (["exit"], ["quit"])
MAX_LINE_BYTES = 8 << 20
BAD_USAGE = 2
INTERRUPTED = 130


@click.command(
    "shell",
    cls=Command,
    examples="""
        raftos shell
        raftos shell --context dev -o json
        echo status | raftos shell
    """,
)
@pass_invocation
def shell(run: Invocation) -> int:
    """Run commands from a prompt, or line by line from stdin.

    Common options given here apply to every command. At a prompt, errors and Ctrl-C stop only the current
    command; `exit`, `quit` and Ctrl-D exit with code 0. A script exits with its last non-zero code, and
    Ctrl-C stops it. Lines that start with # are comments.
    """
    if run.shell is not None:
        raise click.UsageError("Already in a shell; `exit` leaves it.")
    if sys.stdin.isatty() and sys.stdout.isatty():
        from raftos_cli.shell.prompt import Prompt

        run.output.say(GREETING)
        _converse(run, Prompt(run))
        return 0
    return _obey(run)


def _converse(run: Invocation, prompt: Prompt) -> None:
    code = 0
    while True:
        try:
            words = parsed(prompt.ask(code))
            if words in LEAVING:
                return
            code = execute(run, words) if words else code
        except EOFError:
            return
        except KeyboardInterrupt:
            code = 0
        except ValueError as error:
            code = _misread(run, error)


def _obey(run: Invocation) -> int:
    """Do what stdin says; the last exit code that was not 0."""
    last = 0
    # Line by line from the buffer: what follows is left for a command that reads stdin itself.
    for line in read_lines(sys.stdin.buffer, MAX_LINE_BYTES, keep_bytes=True):
        try:
            words = parsed(line)
        except ValueError as error:
            last = _misread(run, error)
            continue
        if words in LEAVING:
            break
        last = (words and execute(run, words)) or last
        if last == INTERRUPTED:
            break
    return last


def parsed(line: str) -> list[str]:
    """The words of a line, none of a comment, without a leading `raftos`. Raises ValueError."""
    words = [] if line.lstrip().startswith("#") else shlex.split(line)
    return words[1:] if words[:1] == ["raftos"] else words


def execute(run: Invocation, words: list[str]) -> int:
    """Run one command with the options of this shell; its exit code."""
    from raftos_cli.main import root

    with _own_signals():
        return root.run(words, run)


def _misread(run: Invocation, error: ValueError) -> int:
    body = ErrorBody("invalid", f"cannot parse this line: {str(error).lower()}")
    report_error(body, as_json=run.output.as_json, hint="close the quote, or put a backslash before it")
    return BAD_USAGE


@contextmanager
def _own_signals() -> Iterator[None]:
    """Let a command treat signals as it likes; afterwards they are the shell's again."""
    kept = {number: signal.getsignal(number) for number in available_signals("SIGINT", "SIGTERM", "SIGHUP")}
    try:
        yield
    finally:
        for number, handler in kept.items():
            with suppress(TypeError):  # A handler that Python did not set cannot be set again.
                signal.signal(number, handler)
