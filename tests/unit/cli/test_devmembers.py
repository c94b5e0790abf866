"""Tests of the error paths of `raftos dev add | remove | rejoin | recover`.

Their normal operation is tested with real daemons in tests/cluster/consensus/test_membership.py.
"""

from __future__ import annotations

import fcntl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from raftos.client import contexts
from raftos.dev.cluster import DevCluster
from raftos.errors import InvalidInput
from raftos_cli.dev.commands import prepare
from tests.unit.cli.conftest import Raftos
from tests.unit.cli.terminal import RAFTOS, Terminal
from tests.unit.filling import full_disk


@pytest.fixture
def stopped(home: Path) -> DevCluster:
    """A stopped three-member dev cluster, registered as the current one."""
    cluster = DevCluster.create(home / "dev" / "data", 3)
    cluster.assign_ports(None)
    (home / "dev" / "current").write_text(f"{cluster.directory}\n")
    return cluster


VERBS = [
    ["add"],
    ["add", "--learner"],
    ["remove", "1", "--yes"],
    ["rejoin", "1"],
    ["recover", "1", "--yes", "dev"],
]


@pytest.mark.parametrize("verb", VERBS, ids=" ".join)
def test_commands_exit_3_without_a_dev_cluster(raftos: Raftos, home: Path, verb: list[str]) -> None:
    done = raftos("dev", *verb)
    assert done.exit_code == 3
    assert "dev start" in done.stderr


@pytest.mark.parametrize("verb", VERBS[:-1], ids=" ".join)
def test_membership_commands_change_nothing_on_a_stopped_cluster(
    raftos: Raftos, stopped: DevCluster, verb: list[str]
) -> None:
    before = (stopped.directory / "cluster.json").read_bytes()
    done = raftos("dev", *verb)
    assert done.exit_code == 5
    assert "dev start" in done.stderr
    assert (stopped.directory / "cluster.json").read_bytes() == before
    assert not (stopped.directory / "n1" / "joining.json").exists()
    assert not (stopped.directory / "n4").exists()


def test_partially_restored_cluster_is_not_started(raftos: Raftos, home: Path, tmp_path: Path) -> None:
    """Only some members would have the state. Another restore or --fresh starts over."""
    directory = home / "dev" / "data"
    half = DevCluster.create(directory, 3, restoring=True)
    half.assign_ports(None)
    refused = raftos("dev", "start", "--detach")
    assert refused.exit_code == 4
    assert "snapshot restore" in refused.stderr
    assert raftos("snapshot", "restore", str(tmp_path / "missing")).exit_code == 2
    assert not directory.exists()
    DevCluster.create(directory, 3, restoring=True)
    assert prepare("dev", directory, None, fresh=True).record.restoring is False


def test_partially_restored_current_cluster_can_be_restored_again_or_purged(
    raftos: Raftos, home: Path, tmp_path: Path
) -> None:
    directory = home / "dev" / "data"
    for command in (["snapshot", "restore", str(tmp_path / "missing")], ["dev", "stop", "--purge"]):
        DevCluster.create(directory, 3, restoring=True)
        (home / "dev" / "current").write_text(f"{directory}\n")
        assert raftos("dev", "status").exit_code == 4
        done = raftos(*command)
        assert done.exit_code == (2 if command[0] == "snapshot" else 0), done.stderr
        assert not directory.exists()


def test_unknown_member_number_is_invalid_input(raftos: Raftos, stopped: DevCluster) -> None:
    for verb in ("remove", "rejoin", "recover"):
        assert raftos("dev", verb, "7").exit_code == 2


def test_recover_without_a_terminal_requires_the_cluster_name(raftos: Raftos, stopped: DevCluster) -> None:
    file = str(stopped.home(stopped.members[0]).config_file)
    for command in (["dev", "recover", "1"], ["recover", "--config", file]):
        done = raftos(*command)
        assert done.exit_code == 2
        assert "--yes CLUSTER" in done.stderr
    done = raftos("recover", "--config", file, "--yes", "dev")
    assert done.exit_code == 2
    assert "nothing to recover" in done.stderr


def test_missing_configuration_file_is_invalid_input(raftos: Raftos, home: Path, tmp_path: Path) -> None:
    missing = str(tmp_path / "none.json")
    for command in (["recover", "--yes", "dev"], ["snapshot", "restore", str(tmp_path / "backup")]):
        done = raftos(*command, "--config", missing)
        assert done.exit_code == 2
        assert f"Error: cannot read the configuration {missing}: No such file" in done.stderr


@pytest.mark.parametrize(
    ("others", "running", "them"),
    [([1], "n2 still runs;", "stop it"), ([1, 2], "n2 and n3 still run;", "stop them")],
)
def test_recover_names_the_members_that_still_run(
    raftos: Raftos,
    stopped: DevCluster,
    monkeypatch: pytest.MonkeyPatch,
    others: list[int],
    running: str,
    them: str,
) -> None:
    monkeypatch.setattr(DevCluster, "living", lambda self: [self.members[other] for other in others])
    refused = raftos("dev", "recover", "1", "--yes", "dev")
    assert refused.exit_code == 4
    assert f"Error: {running}" in refused.stderr
    assert f"{them} first with `raftos dev kill N`" in refused.stderr


@contextmanager
def locked(home: Path) -> Iterator[IO[str]]:
    """Hold the dev cluster's lock, as another command would, until the yielded file is closed."""
    with (home / "dev" / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock


@pytest.mark.timeout(30)
def test_recover_rejects_a_wrong_name_before_taking_the_lock(
    raftos: Raftos, home: Path, stopped: DevCluster
) -> None:
    with locked(home):
        done = raftos("dev", "recover", "1", "--yes", "wrong")
        assert done.exit_code == 2
        assert "'wrong' is not the name" in done.stderr
        with Terminal([*RAFTOS, "dev", "recover", "1"], {"RAFTOS_HOME": str(home)}) as terminal:
            terminal.wait_for_end("to continue:")
            terminal.type("dew\n")
            assert terminal.end() == 2
            assert "nothing was changed" in terminal.seen


@pytest.mark.timeout(30)
def test_command_prints_a_notice_and_waits_for_the_lock(home: Path, stopped: DevCluster) -> None:
    command = [*RAFTOS, "dev", "kill", "1"]
    with locked(home) as lock, subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as waiting:
        try:
            assert waiting.stderr is not None
            assert "another `raftos dev` command" in waiting.stderr.readline()
            assert waiting.poll() is None
            lock.close()
            assert "n1 was not running" in waiting.communicate(timeout=20)[1]
        finally:
            waiting.kill()
    assert waiting.returncode == 0


def test_purge_works_on_a_full_disk(raftos: Raftos, stopped: DevCluster) -> None:
    with full_disk(200):
        done = raftos("dev", "stop", "--purge")
    assert done.exit_code == 0, done.stderr
    assert not stopped.directory.exists()
    assert raftos("dev", "status").exit_code == 3


def test_stop_works_on_a_full_disk_and_keeps_the_old_record(raftos: Raftos, stopped: DevCluster) -> None:
    before = (stopped.directory / "cluster.json").read_bytes()
    with full_disk():
        done = raftos("dev", "stop")
    assert done.exit_code == 0, done.stderr
    assert "could not record it" in done.stderr
    assert (stopped.directory / "cluster.json").read_bytes() == before


def test_removed_member_is_not_restarted(raftos: Raftos, stopped: DevCluster) -> None:
    data = stopped.home(stopped.members[1]).data
    data.mkdir(parents=True)
    (data / "removed.json").write_text("{}")
    done = raftos("dev", "restart", "2")
    assert done.exit_code == 4
    assert "raftos dev rejoin 2" in done.stderr
    assert "removed" in raftos("dev", "status").stdout


def test_unreadable_snapshot_is_invalid_input(raftos: Raftos, home: Path, tmp_path: Path) -> None:
    for command in (["inspect"], ["restore", "--nodes", "1"]):
        done = raftos("snapshot", *command[:1], str(tmp_path / "missing"), *command[1:])
        assert done.exit_code == 2, done.stderr
        assert "cannot read" in done.stderr
    assert not (home / "dev" / "data").exists()


def test_restore_rejects_non_empty_directories_and_conflicting_options(
    raftos: Raftos, stopped: DevCluster, tmp_path: Path
) -> None:
    done = raftos("snapshot", "restore", str(tmp_path / "missing"))
    assert done.exit_code == 2
    assert "not empty" in done.stderr
    assert "--purge" in done.stderr
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "1.jpg").touch()
    elsewhere = raftos(
        "snapshot", "restore", "missing", "--data-dir", str(tmp_path / "photos"), "--context", "other"
    )
    assert elsewhere.exit_code == 2
    assert "--purge" not in elsewhere.stderr
    assert raftos("snapshot", "restore", "x", "--config", "y", "--detach").exit_code == 2


@pytest.mark.parametrize("command", [["dev", "start"], ["snapshot", "restore", "backup"]], ids=" ".join)
def test_new_cluster_does_not_overwrite_an_existing_context(
    raftos: Raftos, home: Path, stopped: DevCluster, tmp_path: Path, command: list[str]
) -> None:
    contexts.put("prod", contexts.Context(("http://127.0.0.1:9",), "ab" * 32, "shop"))
    before = contexts.load()
    elsewhere = ["--data-dir", str(tmp_path / "new"), "--detach"]
    for more, whose in ([], str(stopped.directory)), (["--context", "prod"], "context rm prod"):
        refused = raftos(*command, *elsewhere, *more)
        assert refused.exit_code == 4, refused.stderr
        assert whose in refused.stderr, refused.stderr
    assert contexts.load() == before
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("ending", [InvalidInput("refused"), KeyboardInterrupt(), None], ids=repr)
def test_recover_records_other_members_as_removed_first(
    raftos: Raftos, stopped: DevCluster, monkeypatch: pytest.MonkeyPatch, ending: BaseException | None
) -> None:
    """A rejected recovery restores the record; a crash or an interrupt leaves them removed."""
    recorded = []

    def run_recovery(*_: object) -> None:
        recorded.append(removed(stopped))
        raise ending or AssertionError("simulated crash")

    monkeypatch.setattr("raftos_cli.recover.run_recovery", run_recovery)
    raftos("dev", "recover", "1", "--yes", "dev")
    assert recorded == [[False, True, True]]
    assert removed(stopped) == ([False] * 3 if isinstance(ending, InvalidInput) else [False, True, True])


def removed(cluster: DevCluster) -> list[bool]:
    return [member.removed for member in DevCluster.open(cluster.directory).members]
