"""What happens to submitted work when INT, TERM, HUP or a closed pipe ends the command that waits for it."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal, Self

import click

from raftos.common.portable import available_signals
from raftos.errors import Conflict, OutcomeUnknown, RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.sizes import progress_bar

if TYPE_CHECKING:
    from raftos.client import Client

REPEAT_S = 0.5
"""Signals within this time count as one."""

cancel_on_exit_option = click.option(
    "--cancel-on-exit",
    is_flag=True,
    help="Cancel the work on INT, TERM, HUP or a closed pipe, and wait until it has stopped.",
)


class ExitGuard:
    """After a signal, cancels the work or says that it continues. The signal then has its usual effect.

    If it cancels, the first signal waits for a submission in flight, whose id would otherwise stay unknown.
    """

    def __init__(
        self, run: Invocation, client: Client, *, cancels: bool, kind: Literal["task", "flow"] = "task"
    ) -> None:
        self._kind = kind
        self._run = run
        self._client = client
        self._cancels = cancels
        self._id: str | None = None
        self._notice = ""
        self._received: list[int] = []
        self._received_s = 0.0
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            for number in available_signals("SIGINT", "SIGTERM", "SIGHUP"):
                if signal.getsignal(number) not in {signal.SIG_IGN, None}:  # As under nohup.
                    self._handlers[number] = signal.signal(number, self._on_signal)
        return self

    def watch(self, id: str, notice: str) -> None:
        """Name the work, and the message that says that it continues."""
        self._notice = notice
        self._id = id
        if self._received:
            raise KeyboardInterrupt

    def release(self) -> None:
        """Stop guarding the work, because it has ended."""
        self._id = None
        self._cancels = False

    @contextmanager
    def uploading(self) -> Iterator[Callable[[int, int], None]]:
        """Yield a callback for any thread, which shows an upload's progress and aborts it after a signal."""
        with progress_bar("Uploading") as show:

            def progress(done_bytes: int, total_bytes: int) -> None:
                if self._received:
                    raise RaftosError("interrupted")
                if show:
                    show(done_bytes, total_bytes)

            yield progress

    def _on_signal(self, number: int, _: object) -> None:
        """Record a signal, and interrupt the command unless a submission or a cancellation must finish."""
        self._received.append(number)
        if len(self._received) == 1:
            self._received_s = time.monotonic()
            if self._id or not self._cancels:
                raise KeyboardInterrupt
        # `timeout` and a closing terminal send their signal twice, so only a person's Ctrl-C counts again.
        elif number == signal.SIGINT and time.monotonic() > self._received_s + REPEAT_S:
            raise KeyboardInterrupt

    def __exit__(self, _type: object, error: object, _traceback: object) -> None:
        try:
            if self._received and self._id:
                self._leave(self._id, self._notice)
            elif isinstance(error, BrokenPipeError) and self._id:
                show = f"raftos {self._kind} show {self._id}"
                self._leave(self._id, f"stdout was closed; `{show}` shows what became of the work")
            elif self._received and isinstance(error, OutcomeUnknown):  # The signal would hide this error.
                self._warn(
                    f"the work may have been submitted, and is not cancelled; see `raftos {self._kind} ls`"
                )
        finally:
            for number, handler in self._handlers.items():
                signal.signal(number, handler)
        if self._received:
            signal.raise_signal(self._received[0])

    def _leave(self, id: str, notice: str) -> None:
        """Cancel the work, or else print the notice, as the command exits after a signal or a closed pipe."""
        if self._cancels:
            self._cancel(id)
        else:
            self._warn(notice)

    def _cancel(self, id: str) -> None:
        """Cancel the work and wait until it has stopped."""
        work = self._client.flows if self._kind == "flow" else self._client.tasks
        try:
            with suppress(Conflict):  # It has ended.
                work.cancel(id)
                self._warn(f"cancelled {id}; waiting until it has stopped")
            work.wait(id)
        except RaftosError as error:
            self._warn(f"{id} may still run: {error.message}; `raftos {self._kind} cancel {id}` stops it")

    def _warn(self, message: str) -> None:
        with suppress(OSError):  # The terminal is gone after HUP.
            self._run.output.warn(message)
