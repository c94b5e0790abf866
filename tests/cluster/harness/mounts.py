"""Runs `raftos fs mount` beside a test cluster."""

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

import pytest

from tests.cluster.harness.gateway import RAFTOS, environment, needs
from tests.waiting import wait_until

needs_fuse = [
    pytest.mark.root,
    needs("fusermount3"),
    pytest.mark.skipif(not Path("/dev/fuse").exists(), reason="needs /dev/fuse"),
]


@contextmanager
def mounted(cluster, path, directory, *options, code=0, **variables):
    """Yields the process, whose `log` is the file with its stderr."""
    log = directory.with_suffix(".log")
    command = [RAFTOS, "fs", "mount", path, directory, *options]
    if not log.exists():
        directory.mkdir(exist_ok=True)
    with log.open("w") as stderr:
        process = subprocess.Popen(command, env=environment(cluster, **variables), stderr=stderr)
    process.log = log
    try:
        wait_until("it is mounted", lambda: "Mounted" in log.read_text() or process.poll() is not None, 60)
        assert directory.is_mount(), log.read_text()
        yield process
    finally:
        process.terminate()
        process.wait(60)
    assert process.returncode == code, log.read_text()
    assert "Traceback" not in log.read_text(), log.read_text()
    assert code < 0 or f" {directory} " not in Path("/proc/mounts").read_text()


@contextmanager
def killing_members(cluster):
    def kill_in_turn():
        for kills, member in enumerate(cycle(cluster.members)):
            if done.wait(2):
                return kills
            cluster.kill(member)
            done.wait(2)
            cluster.start(member)
        return 0

    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        killer = pool.submit(kill_in_turn)
        try:
            yield
        finally:
            done.set()
        assert killer.result() >= 1


def shell(script, directory):
    done = subprocess.run(["sh", "-ec", script], cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def fails_with(number):
    with pytest.raises(OSError, match=os.strerror(number)):
        yield
