"""`raftos shell`: runs a sequence of commands without the `raftos` prefix.

On a terminal it is a prompt with history and completion. An error never ends it, and Ctrl-C stops only the
current command. Otherwise stdin is a script, which continues after errors and exits with the last non-zero
code. As in other shells, a command that reads stdin consumes the rest of the script; `exec` reads none.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftos.common.portable import available_signals
from raftos.common.textinput import read_lines
from raftos.errors import ErrorBody
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.output import report_error
from raftos_cli.shell import syntax

if TYPE_CHECKING:
    from raftos_cli.shell.prompt import Prompt

GREETING = "Enter one command per line; `help` lists commands, Tab completes, Ctrl-D exits."
EXIT_COMMANDS = (["exit"], ["quit"])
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
    Ctrl-C stops it.

    `cd` changes the local directory, ~ in a local path is your home, and # starts a comment. There are no
    pipes or redirection.
    """
    if run.shell is not None:
        raise click.UsageError("Already in a shell; `exit` leaves it.")
    if sys.stdin.isatty() and sys.stdout.isatty():
        from raftos_cli.shell.prompt import Prompt

        run.output.say(GREETING)
        _run_prompt(run, Prompt(run))
        return 0
    return _run_script(run)


def _run_prompt(run: Invocation, prompt: Prompt) -> None:
    """Read and run commands from the prompt, until `exit`, `quit` or Ctrl-D."""
    code = 0
    while True:
        try:
            words = syntax.split(prompt.ask(code), run.output.warn)
            if words in EXIT_COMMANDS:
                return
            code = execute(run, words) if words else code
        except EOFError:
            return
        except KeyboardInterrupt:
            code = 0
        except (ValueError, click.UsageError) as error:
            code = _report_parse_error(run, error)


def _run_script(run: Invocation) -> int:
    """Run the commands on stdin, and return the last non-zero exit code, or 0."""
    last = 0
    # Read one line at a time, leaving the rest for a command that reads stdin itself.
    for line in read_lines(sys.stdin.buffer, MAX_LINE_BYTES, keep_bytes=True):
        try:
            words = syntax.split(line, run.output.warn)
        except (ValueError, click.UsageError) as error:
            last = _report_parse_error(run, error)
            continue
        if words in EXIT_COMMANDS:
            break
        last = (words and execute(run, words)) or last
        if last == INTERRUPTED:
            break
    return last


def execute(run: Invocation, words: list[str]) -> int:
    """Run one command with this shell's options, and return its exit code."""
    from raftos_cli.main import root

    if words[0] == "cd":
        return _change_directory(run, words[1:])
    with _own_signals():
        return root.run(words, run)


def _change_directory(run: Invocation, arguments: list[str]) -> int:
    if len(arguments) > 1:
        return _reject(run, "cd takes one directory")
    try:
        os.chdir(arguments[0] if arguments else Path.home())
    except OSError as error:
        return _reject(run, f"cannot enter the local directory {error.filename}: {error.strerror}")
    return 0


def _report_parse_error(run: Invocation, error: ValueError | click.UsageError) -> int:
    if isinstance(error, click.UsageError):
        return _reject(run, error.message)
    problem = f"cannot parse this line: {str(error).lower()}"
    return _reject(run, problem, hint="close the quote, or put a backslash before it")


def _reject(run: Invocation, problem: str, hint: str | None = None) -> int:
    """Print a usage error, and return its exit code."""
    report_error(ErrorBody("invalid", problem), as_json=run.output.as_json, hint=hint)
    return BAD_USAGE


@contextmanager
def _own_signals() -> Iterator[None]:
    """Restore the shell's signal handlers after a command that may have changed them."""
    kept = {number: signal.getsignal(number) for number in available_signals("SIGINT", "SIGTERM", "SIGHUP")}
    try:
        yield
    finally:
        for number, handler in kept.items():
            with suppress(TypeError):  # A handler installed outside Python cannot be restored.
                signal.signal(number, handler)
