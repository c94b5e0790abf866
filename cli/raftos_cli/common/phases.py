"""Shows the phase of a long command on stderr: in place on a terminal, otherwise as periodic lines."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from raftos_cli.common.base import Invocation
from raftos_cli.common.output import one_line

LINE_S = 5.0
"""A command that ends sooner prints no progress into a pipe."""
REFRESH_S = 1.0


@dataclass
class LatestPhase:
    """A callback for any thread, which stores the phase to show."""

    current: object

    def __call__(self, phase: object) -> None:
        self.current = phase


@contextmanager
def phases(run: Invocation, first: object = None) -> Iterator[LatestPhase]:
    """Show the latest phase during the block, once there is one."""
    latest = LatestPhase(first)
    began_s = time.monotonic()
    ended = threading.Event()

    def lines(interval_s: float) -> Iterator[str]:
        while not ended.wait(interval_s):
            if latest.current is not None:
                yield f"[{time.monotonic() - began_s:.0f} s] {one_line(str(latest.current))}"

    def show() -> None:
        with suppress(OSError):  # A closed stderr does not stop the work.
            if sys.stderr is not None and sys.stderr.isatty():
                _show_in_place(lines(REFRESH_S))
            else:
                for line in lines(LINE_S):
                    run.output.say(line)

    thread = threading.Thread(target=show, name="phases", daemon=True)
    thread.start()
    try:
        yield latest
    finally:
        ended.set()
        thread.join()


def _show_in_place(lines: Iterator[str]) -> None:
    if (first := next(lines, None)) is None:
        return
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    with Live(Text(first), console=Console(stderr=True), transient=True, redirect_stdout=False) as live:
        for line in lines:
            live.update(Text(line))
