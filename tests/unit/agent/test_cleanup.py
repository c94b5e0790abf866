"""The removal of tasks' directories."""

import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftos.agent.cleanup import remove_finished, remove_leftovers

NOBODY = 65534


@contextmanager
def as_nobody():
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.root
@pytest.mark.parametrize("mode", [0o555, 0])
def test_agent_without_root_removes_read_only_directories(tmp_path, monkeypatch, mode):
    """Go's module cache is such a tree."""
    os.chown(tmp_path, NOBODY, NOBODY)
    monkeypatch.chdir(tmp_path)  # Only root can enter its parents.
    with as_nobody():
        Path("work/1-1/modules").mkdir(parents=True)
        Path("outside").mkdir(0o500)
        Path("work/1-1/modules/link").symlink_to("../../../outside")
        Path("work/1-1/modules").chmod(mode)
        Path("work/1-1").chmod(mode)
        remove_finished(Path("work"), ["1-1"])
    assert not any(Path("work").iterdir())
    assert Path("outside").stat().st_mode & 0o777 == 0o500


@pytest.mark.parametrize("link", ["work", "work/1-1", "work/1-1/link"])
def test_links_are_not_followed(tmp_path, link):
    results = tmp_path / "outside/results"
    results.mkdir(parents=True)
    (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / link).symlink_to(results.parent)
    remove_leftovers(tmp_path / "work", lambda _run: False)
    assert results.exists()
