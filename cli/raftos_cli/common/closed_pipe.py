"""The exit code of a command whose reader has closed stdout, as `| head` does.

It is 141, because the command stops at that write, before it has finished its work or reached its verdict.
Only the commands in `ONLY_PRINTING` exit 0, so a new command is safe until it is listed there.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TextIO

from raftos_cli.common.output import is_reader_gone

BROKEN_PIPE = 141
"""The exit code that a shell reports after SIGPIPE."""

ONLY_PRINTING = {
    "": "audit completion events logs ps status top usage version whoami",
    "backup": "keys ls messages status",
    "budget": "ls prices show",
    "chat": "follow history readers rooms search show unread",
    "context": "export ls show",
    "dev": "logs status",
    "encryption": "status",
    "flow": "logs ls show",
    "fs": "cat du find log ls stat tree",
    "kv": "get ls watch",
    "leader": "show",
    "ledger": "balance export head history",
    "ledger account": "ls show",
    "ledger contract": "show",
    "ledger wallet": "show",
    "level": "show",
    "lock": "show",
    "node": "ls show",
    "policy": "default limit ls show",
    "quota": "ls show",
    "replicated": "ls show",
    "secret": "get ls scope show",
    "service": "export history instances logs ls show",
    "session": "ls show",
    "task": "defaults logs ls show",
    "team": "ls show",
    "token": "ca jwt ls show",
    "trigger": "logs ls preview show",
    "user": "ls show",
    "volume": "ls show transfers",
}
"""Group -> its commands that have nothing left to do once they print. Some can set a value first."""

WORKING_PARAMETERS = {
    "chat unread": ("mark",),
    "flow show": ("output_dir", "otlp"),
    "status": ("check", "check_members", "check_rotation"),
}
"""The parameters with which one of those commands does work or gives a verdict."""


def only_prints(command: str, parameters: Mapping[str, Any]) -> bool:
    """Return whether a command, such as `kv ls`, merely prints when it has these parameters."""
    group, _, name = command.rpartition(" ")
    if name not in ONLY_PRINTING.get(group, "").split():
        return False
    return not any(parameters.get(each) for each in WORKING_PARAMETERS.get(command, ()))


def exit_code_after_broken_pipe(*, is_only_printing: bool) -> int:
    """Discard further output to the closed pipe, and return the exit code."""
    # If the pipe was another one, such as stderr, the reader of stdout has got only a part.
    is_harmless = is_only_printing and _may_be_closed(sys.stdout)
    _discard_closed_output()
    return 0 if is_harmless else BROKEN_PIPE


@contextmanager
def ignoring_closed_stdout() -> Iterator[None]:
    """Continue after the block if it finds stdout closed, and discard all further output."""
    try:
        yield
    except BrokenPipeError:
        if not _may_be_closed(sys.stdout):
            raise
        _discard_closed_output()


def _may_be_closed(stream: TextIO) -> bool:
    return sys.platform == "win32" or is_reader_gone(stream)  # Windows cannot tell which pipe has broken.


def _discard_closed_output() -> None:
    """Point closed streams to the null device: a failed flush at exit would replace the exit code."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
            is_closed = is_reader_gone(stream)
        except BrokenPipeError:
            is_closed = True
        if is_closed:
            with open(os.devnull, "wb") as null:  # noqa: PTH123 - pathlib would slow every start
                os.dup2(null.fileno(), stream.fileno())
