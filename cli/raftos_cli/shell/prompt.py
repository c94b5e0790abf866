"""The prompt of `raftos shell`, with the context name, the last exit code, history and completion.

This is the only module that imports prompt_toolkit.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import click
from prompt_toolkit import PromptSession
from prompt_toolkit.completion import CompleteEvent, Completer, Completion, PathCompleter
from prompt_toolkit.document import Document
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.output import ColorDepth
from prompt_toolkit.styles import Style

from raftos.client import contexts
from raftos.common.home import home
from raftos.errors import RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.completion import Typed, offers
from raftos_cli.common.output import coloured
from raftos_cli.main import root

HISTORY = "shell_history"
OWN_WORDS = ("help", "cd", "exit", "quit")
STYLE = Style.from_dict({"cluster": "ansicyan bold", "code": "ansired"})


class Prompt:
    """Reads command lines interactively."""

    def __init__(self, run: Invocation) -> None:
        self._run = run
        self._has_colour = coloured(sys.stdout)
        self._session: PromptSession[str] = PromptSession(
            history=_history(),
            completer=ShellCompleter(run),
            complete_while_typing=False,
            complete_in_thread=True,
            style=STYLE if self._has_colour else None,
            color_depth=None if self._has_colour else ColorDepth.DEPTH_1_BIT,
        )

    def ask(self, code: int) -> str:
        """Read a line, showing the last exit code in the prompt. Raises EOFError, KeyboardInterrupt."""
        return self._session.prompt(self._text(code))

    def _text(self, code: int) -> StyleAndTextTuples:
        """Return the styled prompt: the cluster's name, and the last exit code unless it is 0."""
        ended: StyleAndTextTuples = [("class:code", f" [{code}]")] if code else []
        return [("class:cluster", self._cluster()), *ended, ("", "> ")]

    def _cluster(self) -> str:
        """Return the prompt's cluster name, reloaded each time: `dev start` or `context use` change it."""
        if self._run.endpoints:
            return self._run.endpoints[0]
        if self._run.context:
            return self._run.context
        try:
            target = contexts.resolve()
            return (target.cluster and contexts.current(contexts.load())) or target.endpoints[0]
        except RaftosError:
            return "no cluster"


class ShellCompleter(Completer):
    """Completes CLI commands and the shell's built-in words."""

    def __init__(self, run: Invocation) -> None:
        self._run = run

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        line = document.text_before_cursor
        typed = Typed.of(line)
        start = typed.at - len(line)
        own = [] if typed.words else [word for word in OWN_WORDS if word.startswith(typed.word)]
        if typed.words[:1] in (["help"], ["raftos"]):
            del typed.words[0]
        for item in offers(root, Invocation(self._run), typed):
            if item.type == "plain":
                # Append a space, as bash does, so that the user can type the next word.
                word = shlex.quote(str(item.value)) + ("" if item.value.endswith("/") else " ")
                yield Completion(word, start, item.value, display_meta=item.help)
            else:
                yield from _paths(typed.word, complete_event, only_directories=item.type == "dir")
        yield from (Completion(word, start) for word in own)


def _paths(word: str, event: CompleteEvent, *, only_directories: bool) -> Iterable[Completion]:
    completer = PathCompleter(only_directories=only_directories, expanduser=True)
    return completer.get_completions(Document(word), event)


class PrivateHistory(FileHistory):
    """A history file that skips lines starting with a space, and ignores write errors."""

    def store_string(self, string: str) -> None:
        # A full disk must not end the shell.
        with suppress(OSError):
            if not string.startswith(" "):
                super().store_string(string)


def _history() -> History:
    """Return a history in a file private to this user, or in memory if the file cannot be opened."""
    file: Path = home() / HISTORY
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        click.echo(f"Cannot save the history: {error.strerror}: {file}", err=True)
        return InMemoryHistory()
    try:
        if sys.platform != "win32":
            os.fchmod(descriptor, 0o600)
    finally:
        os.close(descriptor)
    return PrivateHistory(str(file))
