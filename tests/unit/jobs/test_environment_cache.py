"""A cached environment is installed again if a power cut or another Python may have broken it."""

import fcntl
import threading
import time

import pytest

from raftos.agent.supervisor.procfs import boot_id
from raftos.client.jobs.resolver import resolve_once
from raftos.launcher import environment
from raftos.launcher.environment import virtual_environment
from tests.unit.jobs.cache_files import marker

UV = """#!/bin/sh
case "$*" in
    "cache dir"*) echo "$XDG_CACHE_HOME" ;;
    *)
        mkdir "$XDG_CACHE_HOME/raftos/uv" && echo download >>"$XDG_CACHE_HOME/calls"
        echo "install $(ls "$XDG_CACHE_HOME/raftos/unsynced" | wc -l)" >>"$XDG_CACHE_HOME/calls"
        mkdir "$VIRTUAL_ENV" && cd "$VIRTUAL_ENV" && mkdir -p bin lib/python3.11
        echo home >pyvenv.cfg; touch bin/python3.11; ln -s python3.11 bin/python3 ;;
esac
"""


class NoFiles:
    def extract(self, table, directory):
        (directory / "uv.lock").touch()


@pytest.fixture
def use(tmp_path, monkeypatch):
    """Uses an environment, and returns it with uv's calls. An install shows the number of markers."""
    (tmp_path / "uv").write_text(UV)
    (tmp_path / "uv").chmod(0o755)
    for name, value in {"RAFTOS_JOB_UV": "uv", "XDG_CACHE_HOME": "", "RAFTOS_RESULT": "scratch/r"}.items():
        monkeypatch.setenv(name, str(tmp_path / value))

    def run():
        (tmp_path / "calls").write_text("")
        before = set(threading.enumerate())
        with virtual_environment(NoFiles(), {}, tmp_path) as venv:
            for thread in set(threading.enumerate()) - before:
                thread.join()
            return venv, (tmp_path / "calls").read_text().splitlines()

    return run


def replace_python(venv):
    (venv / "bin/python3.11").rename(venv / "bin/python3.13")
    (venv / "bin/python3").unlink()
    (venv / "bin/python3").symlink_to("python3.13")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "calls"),
    [
        (lambda venv: marker(venv, "earlier"), ["download", "install 1"]),
        (lambda venv: marker(venv, boot_id()), []),
        (lambda venv: (venv / "pyvenv.cfg").write_text(""), ["download", "install 1"]),
        (replace_python, ["install 1"]),
    ],
    ids=["power cut", "killed launcher", "power cut under 0.6", "distribution upgrade"],
)
def test_environment_is_checked_before_its_use(use, event, calls):
    venv, first = use()
    assert first == ["download", "install 1"]
    event(venv)
    assert [use()[1], use()[1]] == [calls, []]
    assert not any((venv.parents[2] / "unsynced").iterdir())


@pytest.mark.slow
def test_installation_of_another_host_in_a_shared_home_is_left_alone(use):
    with marker(use()[0], "other").open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert use()[1] == []


@pytest.mark.parametrize("left", [b"", b"lo\0\0"])
def test_damaged_lock_is_resolved_again(tmp_path, monkeypatch, left):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path))
    assert resolve_once(("key",), lambda _: b"lock") == b"lock"
    [cached] = (tmp_path / "job-locks").iterdir()
    cached.write_bytes(left)
    assert [resolve_once(("key",), lambda _, new=new: new) for new in (b"new", b"unused")] == [b"new"] * 2


@pytest.mark.real_time
def test_only_a_slow_installation_reports_progress(monkeypatch, capsys):
    with environment.reporting_progress():
        pass
    assert capsys.readouterr() == ("", "")
    monkeypatch.setattr(environment, "FIRST_NOTICE_S", 0)
    monkeypatch.setattr(environment, "NOTICE_S", 0.001)
    printed = ""
    with environment.reporting_progress():
        while printed.count("installing libraries") < 2:
            time.sleep(0.001)
            printed += capsys.readouterr().err
    assert capsys.readouterr().out == ""
