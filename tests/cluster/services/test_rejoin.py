"""A member that rejoins stops its old instances, and keeps its volumes and settings."""

import fcntl
import os
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from tests.cluster.harness.agents import needs_root
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
SCRIPT = "cd $RAFTOS_VOLUME_DATA; setsid sleep 999 & echo $! >>pids; echo $PWD; wait"
SETTINGS = {"labels": {"zone": "a"}, "task_env": {"A": "1"}, "task_memory_bytes": 2**30}


def start_database(cluster, client, **settings):
    """Run a service on n3, and return the file in its volume with a pid of each instance."""
    cluster.configure(cluster.members[2], **SETTINGS, **settings)
    cluster.start()
    cluster.wait_registered()
    client.services.run("db", ["sh", "-c", SCRIPT], volumes=["data"], where={"node": "n3"}, drain_s=0)
    [instance] = client.services.wait("db").instances
    wait_until("it has printed its volume", lambda: list(client.tasks.logs(instance.id)))
    return Path(next(iter(client.tasks.logs(instance.id))).data.decode().strip(), "pids")


def rejoin(cluster, *options):
    folder = cluster.dev.home(cluster.members[2]).folder
    return cluster.cli("start", "--rejoin", "--prepare", "--data-dir", str(folder), *options)


@pytest.mark.parametrize("user", ["own", pytest.param("nobody", marks=needs_root)])
def test_rejoin_keeps_volumes_and_settings_with_one_writer(idle, user, request):
    member = idle.members[2]
    with idle.client(*idle.members[:2], timeout_s=60) as client:
        pids = start_database(idle, client, **({} if user == "own" else {"task_user": user}))
        request.addfinalizer(lambda: shutil.rmtree(pids.parents[3 if user == "nobody" else 0]))
        for count, options in enumerate([(), ("--purge",)], 2):
            old = pids.read_text().split()
            idle.kill(member)
            assert (done := rejoin(idle, *options)).exit_code == 0, done.output
            assert not any(is_alive(int(pid)) for pid in old)
            config = idle.dev.home(member).config()
            assert {name: getattr(config, name) for name in SETTINGS} == SETTINGS
            member.id, member.api_port = config.member_id, int(config.api_address.rpartition(":")[2])
            idle.start(member)
            wait_until("the volume is used", lambda count=count: len(pids.read_text().split()) == count, 90)


@pytest.mark.parametrize("trouble", ["paused", "killed", "data lost"])
def test_rejoin_stops_instances_without_the_supervisors_help(idle, trouble):
    home = idle.dev.home(idle.members[2])
    with idle.client(timeout_s=60) as client:
        pid = int(start_database(idle, client).read_text())
    idle.kill(idle.members[2])
    guard = home.supervisor()
    processes = [guard.parent(), guard, *guard.children()]
    for number in {"paused": [signal.SIGSTOP], "killed": [signal.SIGSTOP, signal.SIGKILL]}.get(trouble, ()):
        for process in processes:
            process.send_signal(number)
    if trouble == "data lost":
        shutil.rmtree(home.data)
    assert is_alive(pid)
    assert (done := rejoin(idle)).exit_code == 0, done.output
    assert not any(map(is_alive, [pid, *(each.pid for each in processes)]))


def test_rejoin_that_cannot_stop_the_old_processes_changes_nothing(idle, monkeypatch):
    def deny(*_):
        raise PermissionError

    home = idle.dev.home(idle.members[2])
    with idle.client(*idle.members[:2], timeout_s=60) as client:
        pid = int(start_database(idle, client).read_text())
        idle.kill(idle.members[2])
        before = sorted(home.folder.iterdir()), home.config()
        with monkeypatch.context() as patch:
            patch.setattr(os, "kill", deny)
            done = rejoin(idle)
        assert done.exit_code == 4, done.output
        assert f"{pid} (sleep)" in done.stderr, done.output
        assert is_alive(pid) is True, done.output

        (guard := home.supervisor()).terminate()
        psutil.wait_procs([guard], 30)
        with (home.data / "agent/lock").open() as lock:  # As a supervisor in another pid namespace does.
            fcntl.flock(lock, fcntl.LOCK_EX)
            done = rejoin(idle)
        assert done.exit_code == 4, done.output
        assert lock.name in done.stderr, done.output
        assert (sorted(home.folder.iterdir()), home.config()) == before
        assert {each.id: each.role for each in client.members.show().items}[before[1].member_id] == "voter"
