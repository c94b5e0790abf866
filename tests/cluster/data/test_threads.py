"""SDK clients on several threads of new processes, whose imports and type caches are still empty."""

import os
import subprocess
import sys

import pytest

from raftos.client.namespaces import _DOCSTRINGS
from tests.cluster.data import first_calls

PROCESSES = int(os.environ.get("TEST_PROCESSES", "100"))


@pytest.mark.timeout(1200)
def test_first_calls_on_eight_threads_succeed(node, tmp_path):
    assert first_calls.CALLS.keys() == _DOCSTRINGS.keys()
    with node.client() as client:
        client.backup.create(tmp_path / "backups")
    failures = []
    with node.environment():
        for seed in range(PROCESSES):
            command = [sys.executable, "-P", first_calls.__file__, str(seed)]
            done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
            if done.returncode:
                failures.append(f"seed {seed} exited with {done.returncode}: {done.stderr[-3000:]}")
    assert not failures, "\n".join(failures)
