"""Confirmation prompts before irreversible actions.

A person at a terminal is asked, and a piped answer is read (`yes | raftos ...`). If nobody can answer, as
under cron or `ssh HOST raftos ...`, nothing is done unless --yes says so.
"""

from __future__ import annotations

import sys

import click

from raftos.common.textinput import MAX_SECRET_BYTES, read_lines
from raftos.errors import InvalidInput, RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.sanitizer import sanitize

YES, NO = {"y", "yes"}, {"n", "no"}

yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def confirm(question: str, *, yes: bool) -> None:
    """Go on only if that was agreed to. Raises RaftosError for a no, InvalidInput if nobody answers."""
    if yes or _answer(question) in YES:
        return
    raise RaftosError("cancelled; nothing was changed")


def warn_before_deleting(run: Invocation, warning: str, *, yes: bool) -> None:
    """Warn, and ask on a terminal. Scripts continue, and their stdin is not read."""
    run.output.warn(warning)
    if sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty():
        confirm("Delete anyway?", yes=yes)


def _answer(question: str) -> str:
    """A yes or a no; at a terminal the question is asked until there is one, and no answer is a no."""
    while True:
        click.echo(f"{sanitize(question)} [y/N]: ", nl=False, err=True)
        # From the buffer, as `raftos shell` reads its script: what follows the answer is left for others.
        line = read_line()
        answer = (line or "").strip().lower()
        if sys.stdin.isatty():
            if answer in YES | NO or not answer:
                return answer
            continue
        click.echo(err=True)
        if answer not in YES | NO:
            said = f"{answer!r} is neither yes nor no" if line is not None else "no confirmation was received"
            raise InvalidInput(f"{said}, so nothing was changed; use --yes to skip the prompt")
        return answer


def read_line() -> str | None:
    """The next line of stdin, such as an answer or a password; None at its end. Raises InvalidInput."""
    return next(read_lines(sys.stdin.buffer, MAX_SECRET_BYTES), None)
