"""Stopping the tasks that a dead supervisor has left, before their directory is moved or deleted."""

import os
import secrets
import signal
import subprocess

import pytest

from raftos.agent import teardown
from raftos.agent.supervisor.containment import MARK
from raftos.errors import Conflict


@pytest.fixture
def task(tmp_path, monkeypatch):
    """A recorded task that ignores SIGTERM."""
    monkeypatch.setattr(teardown, "GRACE_S", 0.0)
    mark = secrets.token_hex(8)
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent/record").write_text(f'{{"mark":"{mark}"}}')
    command = ["/bin/sh", "-c", "trap '' TERM; echo; read -r _"]
    with subprocess.Popen(
        command, env={MARK: mark}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        process.stdout.readline()
        yield process


def test_task_is_killed_after_its_stop_timeout(tmp_path, task):
    assert teardown.stop_tasks(tmp_path)
    assert task.wait(30) == -signal.SIGKILL


def test_task_that_outlasts_the_kill_timeout_is_named(tmp_path, task, monkeypatch):
    monkeypatch.setattr(teardown, "KILL_TIMEOUT_S", -1.0)
    with pytest.raises(Conflict, match=rf"{task.pid} \(sh\)"):
        teardown.stop_tasks(tmp_path)


def test_task_of_another_user_is_named_before_any_signal_is_sent(tmp_path, task, monkeypatch):
    sent = []

    def deny(_pid, number):
        sent.append(number)
        raise PermissionError

    monkeypatch.setattr(os, "kill", deny)
    with pytest.raises(Conflict, match=rf"{task.pid} \(sh\)"):
        teardown.stop_tasks(tmp_path)
    assert sent == [0]


def test_paused_task_is_killed_without_running_again(tmp_path, task):
    record = tmp_path / "agent/record"
    record.write_text(record.read_text().replace("}", ',"pauses":true,"grace_s":30}'))
    task.send_signal(signal.SIGSTOP)
    os.waitpid(task.pid, os.WUNTRACED)
    task.stdin.close()  # If it continues, it exits with 1.
    assert teardown.stop_tasks(tmp_path)
    assert task.wait(30) == -signal.SIGKILL
