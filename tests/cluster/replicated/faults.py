"""The faults that both applications go through, and the processes that they run in."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).parents[3]
LIMIT_S = 120


@contextmanager
def running_module(*arguments, **options):
    """Run `python -m`, and kill it with its children after the block."""
    argv = [sys.executable, "-m", *arguments]
    with subprocess.Popen(argv, cwd=ROOT, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def stop(process):
    process.terminate()
    assert process.wait(LIMIT_S) == 0


def inject_faults(cluster, application):
    """Require progress during each fault and after it. Afterwards, only version 2 runs."""
    application.make_progress()
    crashed = cluster.crash("leader")
    application.make_progress()
    cluster.restart(crashed)
    application.make_progress()
    cluster.partition("leader")
    application.make_progress()
    cluster.heal()
    application.make_progress()
    application.kill_workers()
    application.make_progress()
    application.deploy_version_2()
    application.make_progress()
