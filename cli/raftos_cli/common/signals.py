"""Lets a command clean up before SIGTERM, SIGHUP or SIGQUIT ends the process."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from raftos.common.portable import available_signals


@contextmanager
def unwind_on_termination() -> Iterator[None]:
    """Unwind the block as Ctrl-C does, then die from the signal, so that the exit status still reports it."""
    received: list[int] = []

    def interrupt(number: int, _frame: object) -> None:
        received.append(number)
        if len(received) == 1:  # A second signal must not interrupt the cleanup.
            raise KeyboardInterrupt

    is_main = threading.current_thread() is threading.main_thread()
    numbers = available_signals("SIGTERM", "SIGHUP", "SIGQUIT") if is_main else ()
    handled = [each for each in numbers if signal.getsignal(each) == signal.SIG_DFL]  # Respects `nohup`.
    for each in handled:
        signal.signal(each, interrupt)
    try:
        yield
    finally:
        for each in handled:
            signal.signal(each, signal.SIG_DFL)
        if received:
            signal.raise_signal(received[0])
