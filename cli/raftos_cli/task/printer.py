"""Print task output, and keep track of whether it is complete.

A program that reads stdout must get the accepted attempt's output once. So either stdout is held in a
temporary file until the attempt is accepted, or it is streamed and a later attempt skips what it repeats.
If a later attempt printed something else, the output counts as incomplete. Only a preemptible task, which is
expected to resume, then has all its attempts printed. Stderr is always streamed.
"""

from __future__ import annotations

import codecs
import hashlib
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import click
import msgspec

from raftos.client.tasks.output import ENDED, MissingOutput, OutputEvent
from raftos.errors import RaftosError
from raftos.rpc.machines import Piece
from raftos.state.domains.tasks.types import TaskDetail
from raftos_cli.common.base import Invocation
from raftos_cli.common.output import json_line
from raftos_cli.common.sanitizer import sanitize
from raftos_cli.common.streams import write_piece

SPOOL_MEMORY_BYTES = 1 << 20
_STYLE = re.compile(r"(\x1b\[[0-9;:]{0,64}m|\x1b\[[0-2]?K)")
"""Colours, and the erasure of the current line."""


class Printer:
    """Writes pieces as raw bytes or as JSON lines, and reports missing output."""

    def __init__(self, run: Invocation) -> None:
        self.run = run
        self.is_complete = True
        self._separator: str | None = None
        """Precedes the next piece inside a JSON document; None outside one."""

    def write(self, task: str, piece: Piece | MissingOutput, *, gap_is_error: bool = True) -> None:
        """Print a piece of a task's output, or report that output is missing."""
        if isinstance(piece, MissingOutput):
            self.fail(f"the output of {task} is incomplete: {piece.reason}")
            return
        if self.run.output.as_json:
            line = json_line({"id": task, **msgspec.to_builtins(piece)})
            click.echo((self._separator or "") + line)
            self._separator = None if self._separator is None else ","
        elif piece.stream != "gap":
            write_piece(piece)
        if piece.stream == "gap" and gap_is_error and not piece.missing_bytes:
            self.fail(f"the output of {task} may be incomplete: its node left before storing the end")
        elif piece.is_locked and gap_is_error:
            self.fail(
                f"the output of {task} is incomplete: {piece.missing_bytes} bytes were stored under a former "
                "cluster secret, or changed; an admin can run `raftos secret unlock --old-secret-file FILE`"
            )
        elif piece.stream == "gap" and gap_is_error:
            self.fail(
                f"the output of {task} is incomplete: {piece.missing_bytes} bytes were not kept (over the "
                "output limit, evicted, a disk or quota was full, or a backup was restored); "
                "use --output-limit or `raftos fs put`"
            )

    def fail(self, message: str) -> None:
        """Print an error, and mark the output as incomplete."""
        self.is_complete = False
        self.run.report(RaftosError(message))

    @contextmanager
    def document(self) -> Iterator[dict[str, object]]:
        """With `-o json`, stream one object: the pieces as `output`, then the fields added to the dict."""
        fields: dict[str, object] = {}
        if self.run.format == "json":
            click.echo('{"output":[', nl=False)
            self._separator = ""
        try:
            yield fields
        finally:
            if self.run.format == "json":
                click.echo("]," + json_line(fields)[1:] if fields else "]}")
            elif self.run.output.as_json and fields:
                click.echo(json_line(fields))


class TextPrinter(Printer):
    """Keeps output from controlling a terminal. Colours and progress bars still work."""

    def __init__(self, run: Invocation) -> None:
        super().__init__(run)
        self._decoders = {
            name: codecs.getincrementaldecoder("utf-8")("replace")
            for name, stream in (("stdout", sys.stdout), ("stderr", sys.stderr))
            if stream.isatty() and not run.output.as_json
        }
        if context := click.get_current_context(silent=True):
            context.call_on_close(self._reset_colours)

    def write(self, task: str, piece: Piece | MissingOutput, *, gap_is_error: bool = True) -> None:
        """Print a piece of output, without the control sequences that are unsafe on a terminal."""
        if isinstance(piece, Piece) and (decoder := self._decoders.get(piece.stream)):
            parts = _STYLE.split(decoder.decode(piece.data))
            parts[::2] = [sanitize(part, keep="\n\t\r") for part in parts[::2]]
            piece = msgspec.structs.replace(piece, data="".join(parts).encode())
        super().write(task, piece, gap_is_error=gap_is_error)

    def _reset_colours(self) -> None:
        for name in self._decoders:
            getattr(sys, name).write("\x1b[0m")


class AttemptFilter:
    """Passes each task's stdout to a Printer once, however many attempts the task takes."""

    def __init__(self, printer: Printer, spool: IO[bytes], *, hold: bool) -> None:
        self._printer = printer
        self._spool = spool
        self._is_terminal = sys.stdout.isatty()
        self._hold = hold and not self._is_terminal
        self._id = ""
        self._attempt = 0
        self._has_ended = False
        self._printed = hashlib.sha256()
        self._printed_bytes = 0
        self._repeated = hashlib.sha256()
        self._unmatched_bytes = 0
        self._may_resume = False
        self._has_resumed = False
        self._head = bytearray()
        """A preemptible task's first bytes, with which a resumed attempt is recognized without delay."""
        self._lost_end: Piece | None = None
        """Marks an attempt whose node left. That is no error if another attempt replaces it."""

    @classmethod
    @contextmanager
    def open(cls, printer: Printer, *, hold: bool) -> Iterator[AttemptFilter]:
        """Yield a filter with a temporary spool, and finish its last task after the block.

        With `hold`, stdout that goes to a program is printed only when its task has ended.
        """
        with tempfile.SpooledTemporaryFile(SPOOL_MEMORY_BYTES) as spool:
            attempts = cls(printer, spool, hold=hold)
            yield attempts
            attempts.finish_task()

    def feed(self, event: OutputEvent) -> None:
        """Handle one event of a task's output: print it, hold it, or skip it as a repetition."""
        if isinstance(event, TaskDetail):
            self._update(event)
        elif isinstance(event, Piece) and event.stream == "gap" and not event.missing_bytes:
            self._lost_end = event
        elif isinstance(event, MissingOutput) or event.stream == "stderr" or self._is_terminal:
            self._printer.write(self._id, event)
        elif self._unmatched_bytes:
            self._match(event)
        elif self._hold and not self._has_ended:
            self._store(event)
        else:
            self._print(event)

    def finish_task(self) -> None:
        """Report what is missing from the current task's output, and reset for the next task."""
        if self._unmatched_bytes:
            self._diverge()
        if self._lost_end:
            self._printer.write(self._id, self._lost_end)
            self._lost_end = None
        self._has_resumed = False
        self._head.clear()
        self._printed = hashlib.sha256()
        self._printed_bytes = 0
        self._attempt = 0

    def _update(self, task: TaskDetail) -> None:
        """Apply a change of the task's state: start matching a new attempt, or print the held output."""
        if task.id != self._id:
            self.finish_task()
        self._id = task.id
        self._has_ended = task.state in ENDED
        self._may_resume = task.preemptible
        if task.attempt != self._attempt and task.state not in {"pending", "assigned"}:
            if self._attempt:
                self._printer.run.output.say(
                    f"Attempt {self._attempt} of task {task.id} did not succeed; "
                    f"this is attempt {task.attempt}."
                )
            self._attempt = task.attempt
            self._lost_end = None
            self._repeated = hashlib.sha256()
            self._unmatched_bytes = 0 if self._has_resumed else self._printed_bytes
            self._discard()
        if self._has_ended and not self._unmatched_bytes:
            self._release()

    def _match(self, piece: Piece) -> None:
        """Compare a new attempt's output with the bytes that earlier ones printed."""
        self._store(piece)
        head = piece.data[: self._unmatched_bytes]
        rest = piece.data[self._unmatched_bytes :]
        offset = self._printed_bytes - self._unmatched_bytes
        differs = not head.startswith(self._head[offset : offset + len(head)])
        self._repeated.update(head)
        self._unmatched_bytes -= len(head)
        differs |= not self._unmatched_bytes and self._repeated.digest() != self._printed.digest()
        if piece.stream == "gap" or differs:
            self._diverge()
        elif not self._unmatched_bytes:
            self._discard()
            if rest:
                self._print(msgspec.structs.replace(piece, data=rest))

    def _diverge(self) -> None:
        """Report that a new attempt's output differs from what was printed, and print all of it."""
        self._has_resumed = self._may_resume
        report = self._printer.run.output.warn if self._may_resume else self._printer.fail
        report(
            f"the first {self._printed_bytes} bytes on stdout are from an attempt that was not accepted; "
            f"`raftos task logs {self._id}` prints only the last attempt"
        )
        self._unmatched_bytes = 0
        self._release()

    def _print(self, piece: Piece) -> None:
        """Print a piece, and add it to the digest against which later attempts are compared."""
        if self._may_resume and len(self._head) < SPOOL_MEMORY_BYTES:
            self._head += piece.data
        self._printed.update(piece.data)
        self._printed_bytes += len(piece.data)
        self._printer.write(self._id, piece)

    def _store(self, piece: Piece) -> None:
        """Append a piece to the spool of held output."""
        encoded = msgspec.msgpack.encode(piece)
        self._spool.write(len(encoded).to_bytes(4) + encoded)

    def _release(self) -> None:
        """Print the held output, and empty the spool."""
        self._spool.seek(0)
        while length := self._spool.read(4):
            self._print(msgspec.msgpack.decode(self._spool.read(int.from_bytes(length)), type=Piece))
        self._discard()

    def _discard(self) -> None:
        """Empty the spool of held output."""
        self._spool.seek(0)
        self._spool.truncate()
