"""Runs the tests in the README and the resilience guide, as an ordinary user with an installed wheel."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from tests.install.conda import shell
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
GUIDE = ROOT / "docs/howto/resilience.md"
NOBODY = 65534
IS_ROOT = os.geteuid() == 0


@pytest.fixture(scope="module")
def project():
    """Other users can enter neither pytest's own directories, nor a Python in root's home."""
    with tempfile.TemporaryDirectory() as name:
        python = "/usr/bin/python3" if IS_ROOT else sys.executable
        shell(
            f"umask 022; {python} -m venv .venv; .venv/bin/pip install -q uv\n"
            f".venv/bin/uv build -q --wheel --out-dir . {ROOT}\n"
            ".venv/bin/uv pip install -q --compile-bytecode --python .venv *.whl pytest pytest-xdist",
            name,
        )
        if IS_ROOT:
            os.chown(name, NOBODY, NOBODY)
        yield Path(name)


def run_pytest(project, *files):
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if IS_ROOT else {}
    done = subprocess.run(
        [project / ".venv/bin/pytest", "-n", "2", *files],
        cwd=project,
        env={"PATH": os.defpath, "HOME": str(project), "TMPDIR": str(project)},
        capture_output=True,
        text=True,
        check=False,
        **user,
    )
    assert [each for each in psutil.process_iter(["cwd"]) if str(project) in str(each.info["cwd"])] == []
    return done.stdout + done.stderr


def test_naive_worker_fails_and_fixed_worker_passes(project):
    naive, test_worker, fixed_pay, test_partition = (each.text for each in blocks(GUIDE, "py"))
    (project / "worker.py").write_text(naive)
    (project / "test_worker.py").write_text(test_worker)
    output = run_pytest(project, "test_worker.py")
    assert "= 2 failed in" in output, output
    assert len(re.findall(r"(?m)^E .*assert 2 == 1", output)) == 2, output
    assert sorted(re.findall(r"raftos faults -+\n\S+ (\w+) n\d", output)) == ["crash", "partition"]
    assert re.findall(r"raftos log of (n\d)", output) == ["n1", "n2", "n3"] * 2
    assert re.search(r"peer unlinked +peer=n\d", output)

    (project / "worker.py").write_text(re.sub(r"(?s)def pay.*?\n\n", fixed_pay + "\n", naive))
    (project / "test_partition.py").write_text(test_partition)
    output = run_pytest(project, "test_worker.py", "test_partition.py")
    assert "= 3 passed in" in output, output


def test_readme_test_passes(project):
    [example] = blocks(ROOT / "README.md", "py")
    (project / "test_orders.py").write_text(example.text)
    output = run_pytest(project, "test_orders.py")
    assert "= 1 passed in" in output, output
