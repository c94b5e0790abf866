"""Runs a job's program, and optionally copies its stdout and stderr to files."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from raftos.launcher.layout import STOP_VARIABLE

POLL_S = 0.2
DRAIN_S = 1.0
"""How long background processes may keep the pipes open after the program has exited."""


def run_program(argv: list[str], directory: Path, logs: Path | None) -> tuple[int, bool]:
    """Return the exit code, or the negative number of the fatal signal, and whether the stop signal came."""
    received: set[int] = set()
    stop_signal, is_alone = map(int, os.environ.pop(STOP_VARIABLE, f"{signal.SIGTERM:d} 0").split())
    # The program decides when to exit.
    signal.signal(stop_signal, lambda number, _: received.add(number))
    pipe = subprocess.PIPE if logs else None
    try:
        process = subprocess.Popen(argv, cwd=directory, stdout=pipe, stderr=pipe)
    except OSError as error:
        sys.stderr.write(f"cannot run {argv[0]} on this node: {error.strerror}\n")
        return 127 if isinstance(error, FileNotFoundError) else 126, False

    def forward(number: int, _: object) -> None:
        received.add(number)
        process.send_signal(number)

    forwarded = {signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, stop_signal}
    for each in forwarded if is_alone else forwarded - {stop_signal}:
        signal.signal(each, forward)
    with process:
        if logs:
            _copy_output(process, logs)
    return process.returncode, stop_signal in received


def _copy_output(process: subprocess.Popen[bytes], logs: Path) -> None:
    with ExitStack() as stack:
        sinks = {
            getattr(process, name): (getattr(sys, name).buffer, stack.enter_context((logs / name).open("wb")))
            for name in ("stdout", "stderr")
        }
        running_s, is_last_round = time.monotonic(), False
        while sinks and not is_last_round:
            if process.poll() is None:
                running_s = time.monotonic()
            is_last_round = process.returncode is not None and time.monotonic() > running_s + DRAIN_S
            for source in select.select(list(sinks), [], [], POLL_S)[0]:
                block = os.read(source.fileno(), 1 << 20)
                for sink in sinks[source]:
                    sink.write(block)
                    sink.flush()
                if not block:
                    del sinks[source]
