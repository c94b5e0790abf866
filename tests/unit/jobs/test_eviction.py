"""A node cleans its task users' caches, also if they never run another job."""

import fcntl
import os
import shutil
import tempfile
from pathlib import Path

import pytest
import uvloop
from structlog.testing import capture_logs

from raftos.agent.accounts import DEFAULT_UID_BASE, Account, Accounts, can_switch_to
from raftos.agent.caches import CacheCleaner
from raftos.agent.job_runtime import JobRuntime
from raftos.agent.settings import Settings
from raftos.client.jobs.resolver import resolve_once
from raftos.launcher import eviction
from raftos.launcher.api import JobError
from raftos.launcher.environment import _uv
from raftos.launcher.layout import UV_VARIABLE
from tests.unit.jobs.cache_files import names

OLD, BUSY, NEW = (each * 32 for each in "abc")


def write(root, *names, old=True):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
        os.utime(root / name, (0, 0) if old else None)


def test_only_what_is_old_and_not_in_use_is_evicted(tmp_path):
    write(
        tmp_path, f"jobs/{OLD}/in-use", f"jobs/{BUSY}/in-use", "uv.lock", "uv/a", "files/a", "jobs/x.1.old/a"
    )
    write(tmp_path, f"jobs/{NEW}/in-use", "files/b", old=False)
    with (tmp_path / f"jobs/{BUSY}/in-use").open() as lock, eviction.running_uv(tmp_path):
        fcntl.flock(lock, fcntl.LOCK_SH)
        eviction.evict(tmp_path)
    assert "uv" in names(tmp_path)
    eviction.evict(tmp_path)  # The long task has just ended.
    assert names(tmp_path) == {"jobs", "files", "uv.lock"}
    assert names(tmp_path / "jobs") == {BUSY, NEW}
    assert names(tmp_path / "files") == {"b"}


def test_task_that_waited_for_an_eviction_gets_a_new_directory(tmp_path, monkeypatch):
    def flock(*_):
        monkeypatch.undo()
        eviction._discard(tmp_path / OLD)

    monkeypatch.setattr(fcntl, "flock", flock)
    with eviction.in_use(tmp_path / OLD):
        assert names(tmp_path / OLD) == {"in-use"}


@pytest.fixture
def node():
    root = Path(tempfile.mkdtemp())
    root.chmod(0o755)
    yield root
    shutil.rmtree(root)


@pytest.mark.slow
@pytest.mark.skipif(not can_switch_to(DEFAULT_UID_BASE, 9), reason="needs root")
def test_node_cleans_each_home_as_its_owner(node):
    homes, cached = (
        node / "homes",
        [f".cache/raftos/{each}" for each in (f"jobs/{OLD}/in-use", "uv/a", "uv.lock")],
    )
    write(node, "roots/a")
    write(homes / "1-gone", *cached)
    write(homes / "2-own", *cached, ".cache/uv/a")
    write(homes / "3-link", *cached)
    (homes / "3-link/.cache/raftos/files").symlink_to(node / "roots")
    (homes / "4-busy").mkdir()
    for number, home in enumerate(sorted(homes.iterdir()), DEFAULT_UID_BASE + 1):
        for path in (home, *home.rglob("*")):
            os.lchown(path, number, number)
        os.utime(home, (0, 0))
    jobs, accounts = JobRuntime("nobody", node / "work", {}), Accounts(DEFAULT_UID_BASE, str(homes))
    if jobs.labels()["launcher"] != "yes":
        pytest.skip("needs a Python that every user can run")
    cleaner = CacheCleaner(
        Settings(id="a", about=None, user="nobody", work=node, accounts=accounts, jobs=jobs)
    )
    cleaner.watch("1", Account(None, DEFAULT_UID_BASE + 4))
    with capture_logs() as logs:
        for _ in range(2):
            uvloop.run(cleaner.run())
    assert names(homes) == {"2-own", "3-link", "4-busy"}
    assert [each["home"] for each in logs if each["log_level"] == "info"] == [str(homes / "2-own")]
    assert not [*homes.glob("*/.cache/raftos/jobs/*"), *homes.glob("*/.cache/raftos/uv")]
    assert names(node / "roots") == {"a"}
    assert names(homes / "2-own/.cache/uv") == {"a"}
    cleaner.forget("1")
    for _ in range(2):
        uvloop.run(cleaner.run())
    assert names(homes) == {"2-own", "3-link"}


def test_client_drops_only_locks_that_it_has_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path))
    for key in (b"used", b"unused"):
        resolve_once((key,), lambda _, key=key: key)
    write(tmp_path / "job-locks", *names(tmp_path / "job-locks"))
    for key in (b"used", b"new"):
        resolve_once((key,), lambda _, key=key: key)
    assert {each.read_bytes() for each in (tmp_path / "job-locks").iterdir()} == {b"used", b"new"}


def test_offline_node_installs_from_the_cache_that_its_user_filled(tmp_path, monkeypatch):
    """This uv has the library only in its default cache."""
    (uv := tmp_path / "uv").write_text(
        '#!/bin/sh\n[ -z "$UV_CACHE_DIR" ] && [ "$UV_OFFLINE" ] && echo "$2"\n'
    )
    uv.chmod(0o755)
    monkeypatch.delenv("UV_CACHE_DIR", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv(UV_VARIABLE, str(uv))
    assert _uv(tmp_path, tmp_path, "sync") == "sync\n"
    with pytest.raises(JobError):
        _uv(tmp_path, tmp_path, "venv")
