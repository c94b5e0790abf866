"""A test whose assertions hold still fails if one of its real daemons did not stay well."""

import re
import subprocess
import sys

import pytest

from tests.selection import ROOT

CASES = """
import os, pathlib, signal, tempfile, time
import pytest
from raftos.testing import Cluster
from tests import daemon_logs
from tests.cluster.harness import daemons

def break_job(folder, monkeypatch, error):
    (folder / "sitecustomize.py").write_text(
        "from raftos.errors import *; from raftos.member.health import trust as module\\n"
        f"def fail(self): raise {error}('planted')\\n"
        "[setattr(each, 'persist', fail) for each in vars(module).values() if hasattr(each, 'persist')]"
    )
    monkeypatch.setenv("PYTHONPATH", str(folder))

@pytest.mark.parametrize("error", ["ValueError", "Conflict"])
def test_job_in_a_deleted_directory(tmp_path, monkeypatch, error):
    break_job(tmp_path, monkeypatch, error)
    with Cluster(1) as cluster:
        daemons.wait_until("it fails", lambda: "planted" in cluster.log_file("n1").read_text())

@pytest.mark.parametrize("kind", ["TemporaryDirectory"])
def test_traceback(kind):
    with getattr(tempfile, kind)() as folder:
        pathlib.Path(folder, "keeper.log").write_text("Traceback (most recent call last):")

@pytest.mark.parametrize("victim", ["daemon", "supervisor", "expected"])
def test_crash(tmp_path, victim):
    cluster = daemons.Cluster(tmp_path, 1)
    try:
        cluster.start()
        with cluster.client() as client:
            task = client.tasks.submit(["sh", "-c", "echo $PPID >$RAFTOS_RESULT"])
            supervisor = client.tasks.wait(task.id).result
        os.kill(supervisor if victim == "supervisor" else cluster.members[0].pid, signal.SIGSEGV)
        time.sleep(1)
    finally:
        cluster.close()
    if victim == "expected":
        daemon_logs.expect(tmp_path, "Segmentation fault")
"""


@pytest.mark.nightly
def test_failing_jobs_and_crashes_fail_a_test(tmp_path):
    (tmp_path / "test_cases.py").write_text(CASES)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", tmp_path / "test_cases.py"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert "6 passed" in shown, shown
    failed = re.findall(r"ERROR at teardown of \w+\[(\w+)\]", shown)
    assert failed == ["ValueError", "Conflict", "TemporaryDirectory", "daemon", "supervisor"], shown
