"""Two clients run `fs sync --both --watch` over TLS, while the leader is killed and one client is frozen."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.deploy.tools import output, program
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

FROZEN_S = 60


def contents(directory):
    """Return each file's bytes and each folder's name; None while the tree changes."""
    with suppress(OSError):
        return {
            str(path.relative_to(directory)): path.is_dir() or path.read_bytes()
            for path in directory.rglob("*")
        }


def save(file, text):
    """Save as an editor does: write another file, and rename it."""
    draft = file.with_name(f".{file.name}.tmp")
    draft.write_text(text)
    draft.replace(file)


def git(directory, *arguments):
    identity = ("-c", "user.name=ann", "-c", "user.email=ann@example.com")
    return output(program("git", "git"), "-C", directory / "repo", *identity, *arguments)


def commit(directory, number):
    (directory / f"repo/{number % 5}.py").write_text(f"print({number})")
    git(directory, "add", ".")
    git(directory, "commit", "-qm", f"change {number}")


def start_watching(stack, cluster, directory):
    command = [
        Path(sys.executable).with_name("raftos"),
        "fs",
        "sync",
        "--both",
        "--watch",
        directory,
        "/team",
    ]
    with cluster.environment():
        process = stack.enter_context(subprocess.Popen(command))
    stack.callback(process.kill)
    return process


def test_watching_clients_end_equal(idle, tmp_path):
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    idle.dev.enable_tls()
    idle.take(idle.directory, idle.dev)
    idle.start()
    (ann / "repo").mkdir(parents=True)
    (ann / "notes").mkdir()
    bob.mkdir()
    git(ann, "init", "-q")
    commit(ann, 0)
    save(ann / "notes/plan.md", "first")

    def are_equal():
        return contents(ann) == contents(bob) is not None

    with ExitStack() as stack:
        watchers = [start_watching(stack, idle, each) for each in (ann, bob)]
        wait_until("the first sync is done", are_equal, 60, 0.5)
        os.kill(watchers[1].pid, signal.SIGSTOP)
        save(bob / "notes/plan.md", "by bob")
        save(bob / "notes/budget.md", "only by bob")
        for number in range(1, FROZEN_S // 2 + 1):
            commit(ann, number)
            save(ann / "notes/plan.md", f"by ann {number}")
            if number == 5:
                idle.kill(idle.leader())
            if number == 15:
                git(ann, "gc", "-q")
            time.sleep(2)
        os.kill(watchers[1].pid, signal.SIGCONT)
        wait_until("both are equal", are_equal, 90, 0.5)
        save(bob / "notes/budget.md", "afterwards")
        wait_until("a later edit arrives", are_equal, 30, 0.5)
        assert [each.poll() for each in watchers] == [None, None]
    notes = {each.name.partition("-")[0]: each.read_text() for each in (ann / "notes").iterdir()}
    assert notes == {"plan.md": "by ann 30", "plan.md.conflict": "by bob", "budget.md": "afterwards"}
    git(bob, "fsck", "--strict")
    assert git(bob, "status", "--porcelain") == ""
    assert git(bob, "rev-list", "--count", "HEAD").strip() == "31"
