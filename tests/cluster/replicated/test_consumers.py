"""Eight consumer processes empty a work queue through faults and a deploy."""

import asyncio
import itertools
from collections import defaultdict
from contextlib import ExitStack

import pytest

import raftos
from raftos.client.replicated import QueueCounts
from tests.cluster.replicated.classes import QueueV2
from tests.cluster.replicated.faults import LIMIT_S, inject_faults, running_module, stop
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

CONSUMERS = 8
ITEMS = 10_000
ITEMS_PER_STEP = 1100
"""Items arrive in portions, so that every fault interrupts work on a host of any speed."""


class Consumers:
    def __init__(self, stack, reports, queue):
        self._stack = stack
        self._reports = reports
        self._queue = queue
        self._items = iter(range(ITEMS))
        self._started = 0
        self.processes = []

    def start(self, count, version):
        with self._reports.open("ab") as output:
            for _ in range(count):
                process = running_module("tests.cluster.replicated.consumer", str(version), stdout=output)
                self.processes.append(self._stack.enter_context(process))
        self._started += count
        self.wait("the consumers start", lambda: self._reports.read_text().count("opened") == self._started)

    def wait(self, what, condition):
        def holds():
            assert all(process.poll() is None for process in self.processes), "a consumer has failed"
            return condition()

        wait_until(what, holds, LIMIT_S, 0.2)

    async def produce(self, count):
        async with raftos.AsyncClient(timeout_s=LIMIT_S) as client:
            queue = await client.replicated.open("queue", QueueV2)
            items = itertools.islice(self._items, count)
            await asyncio.gather(*(queue.put(item, priority=item % 3, max_attempts=100) for item in items))

    def make_progress(self):
        goal = self._queue.counts().acknowledged + ITEMS_PER_STEP // 2
        asyncio.run(self.produce(ITEMS_PER_STEP))
        self.wait("items are acknowledged", lambda: self._queue.counts().acknowledged >= goal)

    def kill_workers(self):
        for _ in range(3):
            self.processes.pop(0).kill()
        self.start(3, version=1)

    def deploy_version_2(self):
        self._replace_older_half()
        self.make_progress()
        self._replace_older_half()

    def _replace_older_half(self):
        for _ in range(CONSUMERS // 2):
            stop(self.processes.pop(0))
        self.start(CONSUMERS // 2, version=2)


def leases_by_step(reports):
    """For each step, the item and the attempt of every lease that reached it."""
    leases = defaultdict(list)
    for line in reports.read_text().splitlines():
        step, item, attempt = line.split()
        leases[step].append((int(item), int(attempt)))
    return leases


def test_each_item_is_acknowledged_once(raftos_cluster, tmp_path):
    replicated = raftos_cluster.client(timeout_s=LIMIT_S).replicated
    replicated.open("queue", raftos.WorkQueue)
    queue = replicated.open("queue", QueueV2)
    with ExitStack() as stack:
        consumers = Consumers(stack, tmp_path / "reports", queue)
        consumers.start(CONSUMERS, version=1)
        inject_faults(raftos_cluster, consumers)
        assert replicated.list()[0].version == 1
        assert replicated.upgrade(queue).version == 2
        asyncio.run(consumers.produce(ITEMS))
        consumers.wait("all items are acknowledged", lambda: queue.counts().acknowledged >= ITEMS)
        for process in consumers.processes:
            stop(process)
    assert queue.counts() == QueueCounts(ready=0, leased=0, failed=0, acknowledged=ITEMS)

    leases = leases_by_step(tmp_path / "reports")
    last_attempts = dict(sorted(leases["taken"]))
    last_leases = set(last_attempts.items())
    assert last_attempts.keys() == set(range(ITEMS))
    assert max(last_attempts.values()) > 1, "no fault caused a redelivery"
    assert len(set(leases["taken"])) == len(leases["taken"]), "two consumers got the same lease"
    assert set(leases["acknowledged"]) <= last_leases, "an acknowledged item was also delivered again"
    # A consumer that was killed, or that got OutcomeUnknown, cannot report its success.
    assert last_leases <= set(leases["finished"]) - set(leases["rejected"])
