"""Two clients share a folder: through a killed leader and a frozen client, live files, and a recovery."""

import os
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path

import pytest

from raftos.errors import InvalidInput
from tests.cluster.harness.growing import Growing
from tests.deploy.tools import output, program
from tests.disk_images import mounted, new_image
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

FROZEN_S = 60


def contents(directory):
    """Return each file's bytes and each folder's name; None while the tree changes."""
    with suppress(OSError):
        return {
            str(path.relative_to(directory)): path.is_dir() or path.read_bytes()
            for path in directory.rglob("*")
            if ".raftos-sync" not in path.parts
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
    assert notes == {"plan.md": "by ann 30", "plan.conflict": "by bob", "budget.md": "afterwards"}
    git(bob, "fsck", "--strict")
    assert git(bob, "status", "--porcelain") == ""
    assert git(bob, "rev-list", "--count", "HEAD").strip() == "31"


def modes_in(directory):
    paths = (each for each in directory.rglob("*") if ".raftos-sync" not in each.parts)
    return {each.relative_to(directory): each.stat().st_mode for each in paths}


def rows_in(file):
    with closing(sqlite3.connect(file)) as db:
        return {number for (number,) in db.execute("SELECT number FROM rows")}


def text_of(file):
    with suppress(FileNotFoundError):
        return file.read_text()
    return ""


@pytest.mark.root
def test_live_files_and_exfat_lose_nothing(idle, tmp_path):
    """Ann's programs keep writing. Bob, on exFAT, edits her key and her log, and queries her database."""
    ann = tmp_path / "ann"
    bob = tmp_path / "stick/team"
    idle.start()
    (ann / "repo").mkdir(parents=True)
    git(ann, "init", "-q")
    commit(ann, 0)
    for name, mode in (("key", 0o600), ("run.sh", 0o750)):
        (ann / name).write_text(name)
        (ann / name).chmod(mode)
    new_image(tmp_path / "stick.img", "exfat")
    numbers = count()

    def work_until(condition):
        number = next(numbers)
        db.execute("INSERT INTO rows (number) VALUES (?)", (number,))
        log.write(f"line {number}\n")
        return condition()

    def are_equal():
        return contents(ann) == contents(bob) is not None

    with mounted(tmp_path / "stick.img", "exfat", bob.parent), ExitStack() as stack:
        db = stack.enter_context(closing(sqlite3.connect(ann / "app.db", isolation_level=None)))
        db.executescript("CREATE TABLE rows (number INTEGER); PRAGMA journal_mode = WAL")
        log = stack.enter_context((ann / "app.log").open("a", buffering=1))
        modes = modes_in(ann)
        bob.mkdir()
        watchers = [start_watching(stack, idle, each) for each in (ann, bob)]
        wait_until("the growing files arrive", lambda: work_until((bob / "app.log").exists), 90, 0.2)
        wait_until("the database arrives", lambda: work_until((bob / "app.db-wal").exists), 90, 0.2)
        assert rows_in(bob / "app.db")  # That merges Bob's WAL into his database, and deletes it.
        with (bob / "app.log").open("a") as file:
            file.write("by bob\n")
        save(bob / "key", "by bob")
        commit(ann, 1)
        wait_until(
            "Bob's edit arrives", lambda: work_until(lambda: text_of(ann / "key") == "by bob"), 90, 0.2
        )
        for _ in range(25):
            work_until(lambda: time.sleep(0.2))
        total = next(numbers)
        assert db.execute("SELECT count(*) FROM rows").fetchone() == (total,)
        assert os.path.samestat((ann / "app.log").stat(), os.fstat(log.fileno()))
        db.close()
        log.close()
        wait_until("both are equal", are_equal, 120, 0.5)
        assert [each.poll() for each in watchers] == [None, None]
        assert git(bob, "rev-list", "--count", "HEAD").strip() == "2"
        git(bob, "fsck", "--strict")
    assert set(range(total)) in map(rows_in, ann.glob("app*.db"))
    lines = {line for each in ann.glob("app*.log") for line in each.read_text().splitlines()}
    assert lines == {"by bob", *(f"line {number}" for number in range(total))}
    after = modes_in(ann)
    assert {name: after.get(name, mode) for name, mode in modes.items()} == modes


def test_sync_after_a_recovery_loses_nothing(cluster, tmp_path):
    growing = Growing(cluster)
    survivor = cluster.followers()[0]
    project = tmp_path / "proj"
    cluster.settle()
    write({project / "a": "old"})
    with cluster.client() as client:
        client.files.sync(project, "/proj", both=True)
        cluster.settle()
        cluster.kill(survivor)
        write({project / "a": "work", project / "b": "new"})
        client.files.sync(project, "/proj", both=True)
    cluster.kill(*cluster.members)
    growing.ok("dev", "recover", survivor.name, "--yes", "dev")
    with (
        cluster.client(growing.member(survivor.name)) as client,
        pytest.raises(InvalidInput, match="recovered"),
    ):
        client.files.sync(project, "/proj", both=True)
    assert read(project) == {"a": "work", "b": "new"}
