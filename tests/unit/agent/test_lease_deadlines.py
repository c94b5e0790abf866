"""When the supervisor kills a command, and the deadline that its guard gets. Leases are granted at 100 s."""

import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from raftos.agent.supervisor.containment import Branch, Tree
from raftos.agent.supervisor.guard import enforce
from raftos.agent.supervisor.loop import Supervisor
from raftos.agent.supervisor.run import Order, Run
from raftos.agent.supervisor.spawn import user
from tests.unit.agent.supervisor_harness import is_alive


@pytest.fixture
def start(monkeypatch):
    """Starts commands that survive their stop signal."""
    monkeypatch.setattr("raftos.agent.supervisor.run.boot_s", lambda: 100.0)
    with ExitStack() as stack:

        def start(until_s, **options):
            order = Order("1-1", ["sleep", "600"], {}, until_s=until_s, stop_signal=signal.SIGCONT, **options)
            process = stack.enter_context(subprocess.Popen(order.argv, start_new_session=True))
            stack.callback(process.kill)
            return Run(
                order, user(None), Branch(Tree(), "mark"), pid=process.pid, began_s=100.0, variables={}
            )

        yield start


def assert_killed_at(run, time_s):
    assert run.check(time_s - 0.125) == time_s
    assert is_alive(run.pid)
    assert not run.was_killed
    run.check(time_s)
    assert run.was_killed
    assert os.waitid(os.P_PID, run.pid, os.WEXITED | os.WNOWAIT).si_status == signal.SIGKILL


@pytest.mark.parametrize("stop_s", [None, 101, 103.5])
def test_grace_period_does_not_outlast_the_lease(start, stop_s):
    run = start(104, grace_s=60)
    if stop_s:
        run.check(stop_s)
        run.stop("stopped", stop_s, 60)
    assert_killed_at(run, 104)


def test_second_stop_does_not_postpone_the_kill(start):
    run = start(200)
    run.stop("stopped", 101, 1)
    run.stop("stopped", 101, 60)
    assert_killed_at(run, 102)


def test_late_renewal_does_not_shorten_the_lease(start):
    run = start(104)
    run.extend_lease(108)
    run.extend_lease(106)
    assert_killed_at(run, 108)


@pytest.mark.parametrize(("until_s", "signal_s"), [(102, 101.5), (148, 147)])
def test_stop_signal_is_due_a_second_or_a_quarter_of_the_lease_early(start, until_s, signal_s):
    assert start(until_s).check(100) == signal_s


def test_guard_watches_the_earliest_lease_of_a_command_not_yet_killed(start):
    deadlines = []
    supervisor = Supervisor(None, None, Tree(), deadlines.append)
    runs = supervisor._commands.runs
    runs |= {"long": start(148), "short": start(104), "unleased": start(None)}
    with supervisor._selector, ExitStack() as stack:
        # A supervisor closes these only by exiting.
        for descriptor in (supervisor._commands._devnull, *supervisor._commands._reserve._held):
            stack.callback(os.close, descriptor)
        supervisor._update_deadline()
        supervisor._extend_leases({"short": 106, "unleased": 101})
        for name, now_s in (("short", 105.5), ("short", 106), ("long", 148)):
            runs[name].check(now_s)
            supervisor._update_deadline()
    for published, due_s in zip(deadlines, (104.15, 106.15, 106.15, 148.15), strict=False):
        assert enforce(published, {}, due_s - 0.01)
        assert not enforce(published, {}, due_s + 0.01)
    assert deadlines[4:] == [{}]


@pytest.mark.parametrize(("renewed_s", "due_s"), [(101, 104), (110, 110), (900, 134)])
def test_renewal_postpones_the_guard_by_at_most_30_s(start, renewed_s, due_s):
    deadlines, renewals = {"1-1": start(104).deadline()}, {"1-1": renewed_s, "2-1": 900}
    assert enforce(deadlines, renewals, due_s)
    assert not enforce(deadlines, renewals, due_s + 0.2)
