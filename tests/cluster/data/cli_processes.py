"""Runs CLI commands that print until they are interrupted."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.harness.daemons import Cluster


@contextmanager
def running(cluster: Cluster, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run a CLI command as a subprocess with piped output, and kill it on exit."""
    command = [sys.executable, "-c", "from raftos_cli.main import main; main()", *arguments]
    environment = {**os.environ, "RAFTOS_HOME": str(cluster.directory / "home")}
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def lines_of(process: subprocess.Popen[str], count: int) -> list[str]:
    assert process.stdout
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


def interrupted(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Send Ctrl-C, and return the exit code and remaining stdout and stderr, without the newline after ^C."""
    process.send_signal(signal.SIGINT)
    output, messages = process.communicate(timeout=10)
    return process.returncode, output, messages.removeprefix("\n")
