"""Tests of a dev cluster's record and ports, and that it never signals an unrelated process."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from raftos.config import load
from raftos.dev.cluster import DevCluster, Member, defer_signals
from raftos.errors import Conflict, InvalidInput, NotFound, StartupError
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK, PORTS, hold_port
from tests.unit.filling import full_disk
from tests.waiting import wait_until


@pytest.fixture
def cluster(tmp_path: Path) -> DevCluster:
    made = DevCluster.create(tmp_path / "data", 3)
    made.assign_ports(None)
    return made


@pytest.fixture
def unrelated() -> Iterator[psutil.Process]:
    """A running process that no dev cluster started."""
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"]) as child:
        try:
            yield psutil.Process(child.pid)
        finally:
            child.kill()


def test_record_and_secret_survive_reopening(cluster: DevCluster) -> None:
    again = DevCluster.open(cluster.directory)
    assert again.record == cluster.record
    assert len({member.id for member in again.members}) == 3
    assert len(again.secret()) == 32


def test_secret_and_record_are_private(cluster: DevCluster) -> None:
    assert cluster.secret_file.stat().st_mode & 0o777 == 0o600
    assert (cluster.directory / "cluster.json").stat().st_mode & 0o777 == 0o600
    assert cluster.directory.stat().st_mode & 0o777 == 0o700


def test_record_secret_and_configurations_are_fsynced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: set[int] = set()
    fsync = os.fsync

    def noted(descriptor: int) -> None:
        synced.add(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", noted)
    cluster = DevCluster.create(tmp_path / "data", 3)
    cluster.assign_ports(None)
    files = [
        cluster.secret_file,
        cluster.directory / "cluster.json",
        *(cluster.home(member).config_file for member in cluster.members),
    ]
    folders = [tmp_path, cluster.directory, *(cluster.home(member).folder for member in cluster.members)]
    assert [each for each in (*files, *folders) if each.stat().st_ino not in synced] == []


def test_every_member_gets_a_valid_configuration(cluster: DevCluster) -> None:
    configs = [load(cluster.home(member).config_file) for member in cluster.members]
    assert [config.name for config in configs] == ["n1", "n2", "n3"]
    assert len({config.voters for config in configs}) == 1
    assert len({port for config in configs for port in (config.api_address, config.peer_address)}) == 6


def test_ports_are_kept_while_they_are_free(cluster: DevCluster) -> None:
    before = [(member.api_port, member.peer_port) for member in cluster.members]
    cluster.assign_ports(None)
    assert [(member.api_port, member.peer_port) for member in cluster.members] == before
    with socket.create_server((LOOPBACK, before[0][0])):
        cluster.assign_ports(None)
    assert cluster.members[0].api_port != before[0][0]
    assert cluster.members[1].api_port == before[1][0]


def test_requested_port_in_use_is_rejected(cluster: DevCluster) -> None:
    with socket.create_server((LOOPBACK, 0)) as taken, pytest.raises(StartupError, match="in use"):
        cluster.assign_ports(taken.getsockname()[1])


def test_new_ports_are_below_the_ephemeral_range() -> None:
    """A peer dialling a dead member on an ephemeral port could connect to itself."""
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    with contextlib.ExitStack() as held:
        ports = [hold_port(held, 0, None) for _ in range(20)]
    assert len(set(ports)) == 20
    assert all(port in PORTS and port < lowest for port in ports)


def test_reused_pid_is_never_signalled(cluster: DevCluster, unrelated: psutil.Process) -> None:
    """The process has the recorded pid, but a different start time or command line."""
    member = cluster.members[0]
    for started_s in (unrelated.create_time() - 3600, unrelated.create_time()):
        member.pid, member.started_s = unrelated.pid, started_s
        assert cluster.state(member) == "dead"
        cluster.kill([member])
        cluster.stop([member])
        with pytest.raises(Conflict, match="not running"):
            cluster.pause(member)
    assert unrelated.is_running()
    assert unrelated.status() != psutil.STATUS_STOPPED


def test_daemon_lives_until_its_last_thread_has_exited(cluster):
    """Its locks and ports are held until then, although its main thread is already a zombie."""
    program = (
        "import ctypes, threading, time; threading.Thread(target=time.sleep, args=[60]).start(); "
        "ctypes.CDLL(None).pthread_exit(0)"
    )
    member = cluster.members[0]
    with subprocess.Popen([sys.executable, "-c", program]) as child:
        try:
            process = psutil.Process(child.pid)
            member.pid, member.started_s = child.pid, process.create_time()
            wait_until("the main thread exits", lambda: process.status() == psutil.STATUS_ZOMBIE)
            assert cluster.living() == [member]
            cluster.kill([member])
            assert child.poll() == -signal.SIGKILL
        finally:
            child.kill()


@pytest.mark.parametrize("number", [0, 4, 10**18])
def test_unknown_member_number_is_invalid_input(cluster: DevCluster, number: int) -> None:
    with pytest.raises(InvalidInput, match="members 1 to 3"):
        cluster.member(number)


def add_member(cluster: DevCluster) -> Member:
    """Add a fourth member to the record, with a pending join plan."""
    plan = Home(cluster.directory / "n4", cluster.secret_file).begin("n4", "voter")
    member = Member(plan.id, "n4", plan.api_port, plan.peer_port, joined=True)
    cluster.enter(member)
    return member


def test_member_with_a_pending_join_is_not_started(cluster: DevCluster) -> None:
    member = add_member(cluster)
    assert [each.name for each in cluster.members] == ["n1", "n2", "n3", "n4"]
    assert [each.name for each in cluster.active] == ["n1", "n2", "n3"]
    cluster.assign_ports(None)
    assert not cluster.home(member).config_file.exists()
    with pytest.raises(Conflict, match="dev add"):
        cluster.check_startable(member)


def test_joined_member_is_not_an_initial_voter(cluster: DevCluster) -> None:
    member = add_member(cluster)
    cluster.home(member).discard_plan()
    cluster.assign_ports(None)
    for each in cluster.members:
        config = load(cluster.home(each).config_file)
        assert [voter.name for voter in config.voters] == ["n1", "n2", "n3"]
        assert config.joined is (each is member)
    assert DevCluster.open(cluster.directory).record == cluster.record


def test_removed_member_is_reported_and_not_started(cluster: DevCluster) -> None:
    first, second, _ = cluster.members
    cluster.home(first).data.mkdir(parents=True)
    (cluster.home(first).data / "removed.json").write_text("{}")
    second.removed = True
    assert [cluster.state(each) for each in cluster.members] == ["removed", "removed", "dead"]
    assert [each.name for each in cluster.active] == ["n3"]
    with pytest.raises(Conflict, match="raftos dev rejoin 1"):
        cluster.check_startable(first)


def test_member_that_lost_its_data_is_not_started(cluster: DevCluster) -> None:
    """Under its old id it would have forgotten its votes and acknowledged entries."""
    first, second, _ = cluster.members
    cluster.home(second).data.mkdir()
    identity = cluster.home(second).data / "identity.json"
    identity.write_text("{}")
    cluster.note_begun()
    again = DevCluster.open(cluster.directory)
    assert [each.begun for each in again.members] == [False, True, False]
    for member in (first, second):
        again.check_startable(member)
    identity.unlink()
    with pytest.raises(Conflict, match="raftos dev rejoin 2"):
        again.check_startable(again.members[1])


def test_record_without_the_begun_field_is_accepted(cluster: DevCluster) -> None:
    file = cluster.directory / "cluster.json"
    file.write_text(re.sub(r',\s*"begun": false', "", file.read_text()))
    assert "begun" not in file.read_text()
    again = DevCluster.open(cluster.directory)
    assert again.record == cluster.record
    again.check_startable(again.members[0])


def test_member_without_a_configuration_is_not_started(cluster: DevCluster) -> None:
    member = cluster.members[1]
    cluster.home(member).config_file.unlink()
    with pytest.raises(Conflict, match="raftos dev rejoin 2"):
        cluster.check_startable(member)
    cluster.assign_ports(None)
    cluster.check_startable(member)


@pytest.mark.parametrize("purge", [False, True])
def test_leaving_frees_the_member_name_and_directory(cluster: DevCluster, purge: bool) -> None:
    member = cluster.members[1]
    cluster.leave(member, purge=purge)
    again = DevCluster.open(cluster.directory)
    assert [each.name for each in again.members] == ["n1", "n3"]
    assert not again.home(member).folder.exists()
    assert (again.directory / f"n2-{member.id}").exists() is not purge
    with pytest.raises(InvalidInput, match="members 1, 3"):
        again.member(2)
    again.leave(member, purge=purge)
    again.purge()
    assert not again.directory.exists()


def test_non_empty_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("mine")
    with pytest.raises(InvalidInput, match="not empty"):
        DevCluster.create(tmp_path, 3)


@pytest.mark.parametrize("name", ["secret", "secret.new"])
def test_unrelated_secret_file_is_not_overwritten(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("the treasure is under the oak")
    with pytest.raises(InvalidInput, match="not empty"):
        DevCluster.create(tmp_path, 3)


@pytest.mark.parametrize(
    "left", [{"secret.new": ""}, {"secret.new": "0f" * 9}, {"secret": "0f" * 32, "cluster.json.new": "{"}]
)
def test_create_succeeds_after_a_crashed_create(tmp_path: Path, left: dict[str, str]) -> None:
    for name, text in left.items():
        (tmp_path / name).write_text(text)
    made = DevCluster.create(tmp_path, 3)
    assert DevCluster.open(tmp_path).record == made.record
    assert sorted(file.name for file in tmp_path.iterdir()) == ["cluster.json", "secret"]
    made.purge()
    assert not tmp_path.exists()


@pytest.mark.parametrize("room_bytes", [0, 200], ids=["no secret", "no record"])
def test_failed_create_leaves_no_files(tmp_path: Path, room_bytes: int) -> None:
    """A file size limit simulates a full disk."""
    with full_disk(room_bytes), pytest.raises(OSError, match="too large"):
        DevCluster.create(tmp_path / "data", 3)
    assert not (tmp_path / "data").exists()
    assert len(DevCluster.create(tmp_path / "data", 3).members) == 3


def test_purge_keeps_unrelated_files(cluster: DevCluster) -> None:
    (cluster.directory / "thesis.txt").write_text("mine")
    cluster.purge()
    assert [file.name for file in cluster.directory.iterdir()] == ["thesis.txt"]


@pytest.mark.parametrize("record", [b"", b"{", b'{"cluster": 1}', b"\xff"])
def test_corrupt_record_error_names_the_file(cluster: DevCluster, record: bytes) -> None:
    (cluster.directory / "cluster.json").write_bytes(record)
    with pytest.raises(InvalidInput, match=r"cluster\.json"):
        DevCluster.open(cluster.directory)


def test_missing_record_raises_not_found(tmp_path: Path) -> None:
    with pytest.raises(NotFound):
        DevCluster.open(tmp_path)


def test_spawn_raises_startup_error_if_the_log_cannot_be_opened(cluster: DevCluster) -> None:
    cluster.home(cluster.members[0]).log_file.mkdir()
    with pytest.raises(StartupError, match="cannot start n1"):
        cluster.spawn(cluster.members[0])


def test_ctrl_c_is_deferred_until_the_block_ends(cluster: DevCluster) -> None:
    done: list[bool] = []
    with pytest.raises(KeyboardInterrupt):
        interrupt_within(done)
    assert done
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def interrupt_within(done: list[bool]) -> None:
    with defer_signals():
        signal.raise_signal(signal.SIGINT)
        done.append(True)


@pytest.mark.slow
def test_daemon_is_running_immediately_after_spawn(cluster: DevCluster) -> None:
    """A new process briefly has no command line, and must not be reported as dead meanwhile."""
    member = cluster.members[0]
    try:
        for _ in range(20):
            cluster.spawn(member)
            assert cluster.state(member) in {"running", "paused"}  # `tests.stalling` may pause it.
            cluster.kill([member])
    finally:
        cluster.kill([member])
