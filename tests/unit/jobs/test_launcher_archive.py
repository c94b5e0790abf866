"""The archive from which jobs run the launcher."""

from pathlib import Path

from raftos.agent.job_runtime import JobRuntime
from raftos.launcher import layout
from tests.trees import write


def test_upgrade_leaves_the_archive_of_running_launchers(tmp_path, monkeypatch):
    def install(source):
        write({layout.__file__: source})
        argv, _ = JobRuntime(None, work, {}).prepare([layout.PROGRAM])
        return Path(argv[-1])

    work = tmp_path / "work"
    monkeypatch.setattr(layout, "__file__", str(tmp_path / "source/layout.py"))
    running = install("VERSION = 1")
    content = running.read_bytes()
    assert install("VERSION = 2").exists()
    assert running.read_bytes() == content
    JobRuntime(None, work, {}).remove_archives()
    assert not any(work.iterdir())
