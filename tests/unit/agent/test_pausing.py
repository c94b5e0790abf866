"""Frozen commands, as real processes."""

import asyncio
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftos.agent.outcomes import ended_of
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.containment import Branch, Tree
from raftos.agent.supervisor.freezer import kill_stopped
from raftos.agent.supervisor.guard import enforce
from raftos.agent.supervisor.run import Order, Run, boot_s
from raftos.agent.supervisor_client import Ended
from raftos.agent.teardown import stop_tasks
from tests.unit.agent.supervisor_harness import is_alive, supervised
from tests.waiting import until

WRITERS = """
trap 'echo term >>$LOG; exit 3' TERM
export LOOP='trap "" HUP; while :; do echo x >>$LOG; sleep 0.02; done'
(setsid sh -c "$LOOP" &)
timeout 600 sh -c "$LOOP" &
eval "$LOOP"
"""
"""Three writers that fork: an orphan with its own session, a child with its own group, and the shell."""


@pytest.fixture
def frozen(monkeypatch):
    """A command that started at 100 s, with a lease until 104 s, and was frozen at 103 s."""
    clock = SimpleNamespace(now_s=100.0)
    monkeypatch.setattr("raftos.agent.supervisor.run.boot_s", lambda: clock.now_s)
    order = Order("1-1", ["sleep", "600"], {}, until_s=104, max_pause_s=1_000, time_limit_s=10)
    with subprocess.Popen(order.argv, start_new_session=True) as process:
        run = Run(order, None, Branch(Tree(), "mark"), pid=process.pid, began_s=100.0, variables={})
        run.check(103)
        os.waitid(os.P_PID, run.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        clock.now_s = 200.0
        yield run, clock
        process.kill()


def is_stopped(run):
    return procfs.read_stat(run.pid).state == "T"


def fatal_signal(run):
    return os.waitid(os.P_PID, run.pid, os.WEXITED | os.WNOWAIT).si_status


@pytest.mark.parametrize(("until_s", "checked_s"), [(150, 200), (200.1, 200), (204, 210)])
def test_expired_lease_does_not_thaw(frozen, until_s, checked_s):
    run, clock = frozen
    run.extend_lease(until_s)
    clock.now_s = checked_s
    run.check(200)
    assert is_stopped(run)


def test_time_limit_excludes_the_pause(frozen):
    run, _ = frozen
    run.extend_lease(300)
    assert run.check(200) == 207
    assert not is_stopped(run)


def test_guard_knows_a_lease_before_the_thaw(frozen):
    run, _ = frozen
    assert enforce({"1-1": run.deadline()}, {}, 205)
    run.extend_lease(204)
    assert not enforce({"1-1": run.deadline()}, {}, 205)


def test_pause_ends_at_its_maximum(frozen):
    run, _ = frozen
    assert run.check(1_103) == 1_104
    assert not enforce({"1-1": run.deadline()}, {}, 1_105)
    run.check(1_104)
    assert run.was_killed
    assert fatal_signal(run) == signal.SIGKILL


@pytest.mark.parametrize(("until_s", "number"), [(104, signal.SIGKILL), (204, signal.SIGTERM)])
def test_stop_signal_needs_a_lease(frozen, until_s, number):
    run, _ = frozen
    run.extend_lease(until_s)
    run.stop("stopped", 200, 60)
    run.check(200)
    assert fatal_signal(run) == number


FROZEN_ORPHANS = """
import os, subprocess, sys, time
from pathlib import Path
from raftos.agent.supervisor import __main__ as main, procfs

os.chdir(sys.argv[2])
if sys.argv[1] == "last guard":
    main.start_last_guard(os.open("lock", os.O_CREAT | os.O_RDWR))
script = '''timeout 60 sh -c 'trap "" HUP; echo $$ >pid; kill -STOP 0; echo ran'; true'''
pid = subprocess.Popen(["sh", "-c", script], start_new_session=True).pid
while not (last := procfs.read("pid")) or procfs.read_stat(int(last)).state != "T":
    time.sleep(0.01)
if sys.argv[1] == "next supervisor":
    record = main.CommandRecord(Path("record"))
    record.append({"run": "1-1", "boot": procfs.boot_id(), "kind": main.Tree.kind, "uid": -1})
    record.append({"run": "1-1", "pid": pid, "ticks": procfs.read_stat(pid).started_ticks})
    main.clean_up(record)
"""
"""Leaves a stopped process group, which prints a line if the kernel continues it."""


@pytest.mark.parametrize("killer", ["last guard", "next supervisor"])
def test_frozen_orphans_die_without_running_again(tmp_path, killer):
    argv = [sys.executable, "-c", FROZEN_ORPHANS, killer, tmp_path]
    ended = subprocess.run(argv, capture_output=True, timeout=30, check=True, start_new_session=True)
    assert ended.stdout == b""
    assert (tmp_path / "pid").exists()


def test_group_is_killed_after_its_children_also_if_its_leader_is_not_stopped(monkeypatch):
    """A shell that waits in vfork(2) for a stopped child is not stopped itself."""
    killed, killpg = [], os.killpg
    monkeypatch.setattr(os, "killpg", lambda group, number: (killed.append(group), killpg(group, number)))
    with (
        subprocess.Popen(["sleep", "600"], process_group=0) as leader,
        subprocess.Popen(["sh", "-c", "kill -STOP $$"], process_group=0) as other,
    ):
        os.waitid(os.P_PID, other.pid, os.WSTOPPED)
        with subprocess.Popen(["sh", "-c", "kill -STOP $$"], process_group=leader.pid) as youngest:
            os.waitid(os.P_PID, youngest.pid, os.WSTOPPED)
            kill_stopped([leader.pid, other.pid, youngest.pid])
    assert killed == [other.pid, leader.pid]


async def start_writers(harness, log, **options):
    await harness.client.ready()
    options = {"lease_s": 1.5, "max_pause_s": 600, "environment": {"LOG": str(log)}, **options}
    run = harness.start("sh", "-c", WRITERS, **options)
    await harness.pid(run)
    await until(log.exists)
    return run


async def written_until_frozen(log):
    await asyncio.sleep(2)
    written = log.read_text()
    await asyncio.sleep(0.3)
    assert log.read_text() == written
    return written


@pytest.mark.nightly
@pytest.mark.real_time
@pytest.mark.parametrize("kind", ["cgroup", "tree"])
@pytest.mark.parametrize("cause", ["revoked", "maximum", "SIGTERM", "SIGKILL", "teardown"])
async def test_frozen_processes_die_without_running_again(tmp_path, kind, cause):
    async with supervised(tmp_path / "agent", kind) as harness:
        log = tmp_path / "log"
        run = await start_writers(harness, log, max_pause_s=3 if cause == "maximum" else 600)
        written, pids = await written_until_frozen(log), await harness.client.pids()
        assert len(pids) >= 4
        if cause == "revoked":
            harness.client.stop(run, 60)
        elif cause == "maximum":
            assert "could not keep it paused" in ended_of(Ended("1-1", await harness.end(run))).reason
        elif cause == "teardown":
            harness.client._needed.clear()  # It must not start another supervisor.
            await asyncio.to_thread(stop_tasks, tmp_path)
        else:
            os.kill(await harness.supervisor_pid(), signal.Signals[cause])
        await until(lambda: not any(map(is_alive, pids)))
        assert log.read_text() == written


@pytest.mark.nightly
@pytest.mark.real_time
@pytest.mark.parametrize(("kind", "by_guard"), [("cgroup", False), ("tree", False), ("cgroup", True)])
async def test_frozen_processes_continue_under_a_new_lease(tmp_path, kind, by_guard):
    async with supervised(tmp_path, kind) as harness:
        log = tmp_path / "log"
        run = await start_writers(harness, log, grace_s=1)
        if harness.client.hello.containment != kind:
            pytest.skip("needs a writable cgroup v2")
        supervisor = await harness.supervisor_pid()
        if by_guard:
            os.kill(supervisor, signal.SIGSTOP)
        written = await written_until_frozen(log)
        harness.client.extend_leases({run: boot_s() + 60})
        os.kill(supervisor, signal.SIGCONT)
        await until(lambda: len(log.read_text()) > len(written) + 50)
        assert all(each.state != "T" for each in map(procfs.read_stat, await harness.client.pids()) if each)
        harness.client.stop(run, 5)
        assert (await harness.end(run)).exit_code == 3
