"""The documented ways to install raftos, on conda-forge's newest Python."""

import sys

import psutil
import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.install.conda import shell
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def test_job_runs_on_a_tls_cluster(installed, clone):
    (clone / "job.py").write_text("import sys\nprint(sys.version)\n")
    assert "conda-forge" in installed("raftos run job.py")


def test_cancelled_task_leaves_no_process(installed, clone):
    file = clone / "pid"
    script = f'trap "" TERM; setsid sleep 600 & echo $! > {file}; wait'
    task = installed(f"raftos task submit -o name -- sh -c '{script}'").strip()
    wait_until("the task has started", lambda: file.exists() and file.read_text().endswith("\n"))
    installed(f"raftos task cancel {task}")
    wait_until("its child is gone", lambda: not psutil.pid_exists(int(file.read_text())))


@pytest.mark.usefixtures("installed")
def test_members_on_different_pythons_stay_identical(clone, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as cluster:
        cluster.spawn(*cluster.members[:2])
        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", str(clone / ".venv/bin/python"))
            cluster.spawn(cluster.members[2])
        cluster.wait_ready()
        assert "conda-python" in cluster.dev.process(cluster.members[2]).exe()
        cluster.settle()
        with cluster.client(cluster.members[2]) as client:
            client.kv.put("Łódź", "🙂")
            client.chat.create("general")
            client.chat.send("general", "Καλημέρα 🙂")
        cluster.settle()
        assert cluster.cli("kv", "get", "Łódź").stdout.strip() == "🙂"


@pytest.fixture(scope="module")
def installers(clone):
    shell(f"{sys.executable} -m venv .tools && .tools/bin/pip install --quiet pipx uv", clone)
    shell(".tools/bin/pip wheel --quiet --no-deps --wheel-dir dist .", clone)
    return clone / ".tools" / "bin"


@pytest.mark.parametrize("installer", ["pipx install", "uv tool install"])
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_tool_installer(installers, clone, tmp_path, installer, source):
    (wheel,) = (clone / "dist").glob("*.whl")
    requirement = f"{wheel}[all]" if source == "wheel" else f"raftos-cluster[all] @ git+file://{clone}"
    (tmp_path / "job.py").write_text(
        '# /// script\n# dependencies = ["six"]\n# ///\nimport six\nprint(six.PY3)\n'
    )
    script = f"""
        {installers}/{installer} --quiet --python {sys.executable} '{requirement}'
        trap 'bin/raftos dev stop' EXIT
        bin/raftos dev start --nodes 1 --detach
        bin/raftos run job.py
    """
    homes = dict.fromkeys(["PIPX_BIN_DIR", "UV_TOOL_BIN_DIR"], tmp_path / "bin")
    homes |= {name: tmp_path / name for name in ("PIPX_HOME", "PIPX_MAN_DIR", "UV_TOOL_DIR", "RAFTOS_HOME")}
    # Without other programs on PATH, the job needs the uv that the extra installed.
    assert "\nTrue\n" in shell(script, tmp_path, PATH="/usr/bin:/bin", **homes)
