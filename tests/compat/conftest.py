import shutil

import pytest

from tests.cluster.harness import disks


@pytest.fixture
def home_in_memory(tmp_path, monkeypatch):
    """`RAFTOS_HOME` on a tmpfs. Another test that slows the disk down would cost tasks their leases."""
    if not disks.may_mount():
        pytest.skip("needs the right to mount a disk")
    home = tmp_path / "home"
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    with disks.mounted(home, "size=4g"):
        yield home
        # Copy the logs before unmounting, so that `daemon_logs` checks them and failures can be debugged.
        for log in home.rglob("*.log"):
            if log.parent.name != "journal":
                copy = tmp_path / "logs" / log.relative_to(home)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(log, copy)
