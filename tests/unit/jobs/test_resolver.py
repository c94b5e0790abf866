"""An interrupted uv leaves none of its build processes running."""

import os
import signal

import psutil
import pytest

from raftos.client.jobs.resolver import run_uv
from tests.unit.cli.processes import is_alive


def test_interruption_stops_the_children_of_uv(tmp_path, monkeypatch):
    # The output exceeds a pipe's buffer, so the signal arrives only once the client is reading.
    script = f"sleep 100 & echo $! > pid; head -c 2000000 /dev/zero; kill -USR1 {os.getpid()}; wait"
    (uv := tmp_path / "uv").write_text(f"#!/bin/sh\n{script}\n")
    uv.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    children = []

    def interrupt(*_):
        children.append(psutil.Process(int((tmp_path / "pid").read_text())))
        raise KeyboardInterrupt

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_uv(tmp_path, tmp_path, "lock")
        assert list(map(is_alive, children)) == [False]
    finally:
        signal.signal(signal.SIGUSR1, previous)
        for child in filter(is_alive, children):
            child.kill()
