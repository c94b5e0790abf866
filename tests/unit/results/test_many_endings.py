"""Storing the outputs of many tasks does not hold up a member's event loop, and with it Raft's heartbeats."""

import threading
from concurrent.futures import wait

import pytest

from raftos.state.domains import tasks
from raftos.state.domains.tasks.results import ItemStore
from raftos.state.storage import Applying
from tests.unit.results.worker import NODE

pytestmark = pytest.mark.slow

ITEMS = 70


def apply_as_a_member(machine, monkeypatch):
    apply = machine.apply

    def waiting_for_the_thread(entries):
        try:
            return apply(entries)
        except Applying:
            wait([machine.background.outcome], 30)
            return apply(entries)

    monkeypatch.setattr(machine, "applies_in_background", True)
    monkeypatch.setattr(machine, "apply", waiting_for_the_thread)


@pytest.mark.parametrize(("exit_code", "state"), [(0, "succeeded"), (1, "failed")])
def test_most_endings_of_a_large_report_are_applied_on_a_thread(play, monkeypatch, exit_code, state):
    threads = []
    begin = ItemStore.__init__

    def noting_thread(*arguments):
        threads.append(threading.current_thread())
        begin(*arguments)

    async def scenario(it):
        await it.files.put_many([(f"/in/{number}", b"input") for number in range(ITEMS)])
        job = await it.submit()
        numbers = sorted([tasks.task_of(task.id) async for task in it.client.tasks.list(submission=job.id)])
        await it.own(tasks.Assign(1, (tasks.Assignment(NODE, tuple(numbers), start=True),)))
        apply_as_a_member(it.people.api.machine, monkeypatch)
        monkeypatch.setattr(ItemStore, "__init__", noting_thread)
        await it.own(tasks.Finish(tuple(tasks.Ending(NODE, number, 1, exit_code) for number in numbers)))
        assert [task.state async for task in it.client.tasks.list(submission=job.id)] == [state] * ITEMS
        assert len(threads) >= ITEMS
        assert threads.count(threading.current_thread()) < ITEMS / 2

    play(scenario)
