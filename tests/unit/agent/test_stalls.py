"""Leases while the supervisor is stopped or waits for its disk."""

import asyncio
import os
import signal
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raftos.agent.supervisor.containment import Tree
from raftos.agent.supervisor.loop import Supervisor
from raftos.agent.supervisor.record import CommandRecord
from raftos.agent.supervisor.run import Order, boot_s
from tests.unit.agent.supervisor_harness import is_alive, supervised
from tests.waiting import until

pytestmark = pytest.mark.real_time


@pytest.fixture
def idle(tmp_path):
    """A supervisor without its loop, and the deadlines that it published, each with its record by then."""
    record, published = CommandRecord(tmp_path / "record"), []
    supervisor = Supervisor(None, record, Tree(), lambda due: published.append((due, list(record.entries))))
    with supervisor._selector, ExitStack() as stack:
        yield supervisor, published
        for each in (record._descriptor, supervisor._commands._devnull, *supervisor._commands._reserve._held):
            stack.callback(os.close, each)


def start_message(until_s):
    return {"do": "start", "order": Order("1-1", ["/missing"], {}, output="-", until_s=until_s)._asdict()}


def test_guard_knows_a_lease_before_its_command_is_launched(idle):
    supervisor, published = idle
    until_s = boot_s() + 60
    supervisor._handle(None, start_message(until_s))
    assert published[:2] == [({"1-1": (until_s, 0, "")}, ["1-1"]), ({}, ["1-1"])]


def test_lease_that_ends_during_the_disk_writes_prevents_the_launch(idle, monkeypatch):
    supervisor, published = idle
    entries = supervisor._record.entries
    for module in ("commands", "loop"):
        monkeypatch.setattr(f"raftos.agent.supervisor.{module}.boot_s", lambda: 200 if entries else 100)
    supervisor._handle(None, start_message(104))
    end = entries["1-1"]["end"]
    assert end["reason"] == "not_started"
    assert end["message"] == ""
    assert end["is_broken"] is True
    assert not any(due for due, _ in published)


def test_renewal_reaches_a_queued_start(idle):
    supervisor, _ = idle
    messages = [start_message(1), {"do": "cover", "runs": {"1-1": boot_s() + 60}}]
    supervisor._receive(SimpleNamespace(receive=lambda: messages))
    supervisor._handle(*supervisor._waiting.popleft())
    assert supervisor._record.entries["1-1"]["end"]["exit_code"] == 127, "it was not launched"


@pytest.mark.parametrize("cause", ["signal", pytest.param("disk", marks=pytest.mark.nightly)])
async def test_renewed_command_survives_a_stall_of_its_supervisor(tmp_path, cause):
    async with supervised(tmp_path) as harness:
        await harness.client.ready()
        supervisor = await harness.supervisor_pid()
        runs = [harness.start("sleep", "600", lease_s=1.5)]
        pid = await harness.pid(runs[0])
        segment = tmp_path / "output/2.1" / ("0" * 12)
        segment.parent.mkdir()
        os.mkfifo(segment)  # Opening it blocks, as on a hung disk.
        if cause == "signal":
            os.kill(supervisor, signal.SIGSTOP)
        runs.append(harness.start("echo", lease_s=1.5))
        for _ in range(24):
            harness.client.extend_leases(dict.fromkeys(runs, boot_s() + 60))
            await asyncio.sleep(0.1)
        with os.fdopen(os.open(segment, os.O_RDONLY | os.O_NONBLOCK), "rb"):
            assert is_alive(pid)
            os.kill(supervisor, signal.SIGCONT)
            assert (await harness.end(runs[1])).reason == "exited"
        assert is_alive(pid)


async def test_renewal_of_another_command_does_not_satisfy_the_guard(tmp_path):
    async with supervised(tmp_path) as harness:
        await harness.client.ready()
        renewed, expiring = (harness.start("sleep", "600", lease_s=1) for _ in range(2))
        pid = await harness.pid(expiring)
        os.kill(await harness.supervisor_pid(), signal.SIGSTOP)
        harness.client.extend_leases({renewed: boot_s() + 60})
        await until(lambda: not is_alive(pid))
        assert (await harness.end(expiring)).reason == "lost"
