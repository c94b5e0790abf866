"""The process that `raftos lock acquire NAME -- CMD` starts."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftos import Client

RAFTOS = Path(sys.executable).with_name("raftos")

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cluster")]


def acquire(*words):
    command = [RAFTOS, "lock", "acquire", "job", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize("options", [(), ("--once-per", "1h")])
def test_command_does_not_inherit_the_signals_that_python_ignores(options):
    """With SIGPIPE ignored, `while :; do echo; done | head -1` never ends."""
    ignored = int(acquire(*options, "--", "grep", "SigIgn", "/proc/self/status").stdout.split()[1], 16)
    assert not [each for each in (signal.SIGPIPE, signal.SIGXFSZ) if ignored >> (each - 1) & 1]


def test_missing_program_exits_127(tmp_path):
    assert acquire("--once-per", "1h", "--", tmp_path / "missing").returncode == 127


@pytest.mark.parametrize("renews", [True, False])
def test_once_per_waits_for_a_plain_holder_and_runs_once(tmp_path, renews):
    runs = tmp_path / "runs"
    command = [RAFTOS, "lock", "acquire", "job", "--once-per", "1h", "--", "sh", "-c", f"echo run >> {runs}"]
    with Client() as client, ExitStack() as hosts:
        held = client.lock("job").acquire() if renews else client.lock.acquire("job", ttl_s=600)
        waiters = [
            hosts.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            for _ in range(2)
        ]
        for waiter in waiters:
            hosts.callback(waiter.kill)
            assert "waiting" in waiter.stderr.readline()
        assert not runs.exists()
        client.lock.release("job", held.token)
        assert [waiter.wait(60) for waiter in waiters] == [0, 0]
    assert runs.read_text() == "run\n"


def test_once_per_respects_the_mark_of_the_previous_release():
    with Client() as client:
        client.kv.put_json("lock/job", {"owner": "ann@h", "host": "h", "claim": "ab"}, ttl_s=600)
    ran = acquire("--once-per", "1h", "--", "echo", "run")
    assert ran.returncode == 0
    assert ran.stdout == ""
