"""Tasks and nodes of many sizes under random faults. Every leader's rounds must keep the rules of order."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import islice
from random import Random

import pytest

from raftos.errors import Conflict
from raftos.rpc.agents import About
from raftos.scheduler import placement
from tests.order_rules import Outcome
from tests.simulation.system import replacements, seeds
from tests.simulation.system.cluster import simulate
from tests.simulation.system.workloads import Tasks
from tests.varied_work import draw_jobs, draw_node

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


class Varied(Tasks):
    clients, pause_s = 3, 3.0

    async def prepare(self, client):
        await super().prepare(client)
        for number in range(self.clients):
            self.tokens[f"varied{number}"] = (
                await client.access.create_token("user", policies=["unrestricted"])
            ).token
        self._jobs, self._checked = draw_jobs(self.random, 1), 0
        plan = placement.plan

        def checked_plan(cache, now_ms, in_flight, budget):
            in_flight, excused = list(in_flight), {*cache.placement.reserving, *cache.failing(now_ms)}
            assignments = plan(cache, now_ms, in_flight=in_flight, budget=budget)
            # The tables do not have the assignments in flight yet.
            if assignments and not (in_flight or cache.short or self.runtime.current.is_killed):
                db = self.runtime.current.host.driver._machine._db
                outcome = Outcome(db, assignments, now_ms, {}, excused | cache.placement.reservations.keys())
                broken = [*outcome.misplaced(), *outcome.overtaken(), *outcome.left_idle()]
                self.runtime.require(not broken, str(broken))
                self._checked += 1
            return assignments

        self.cluster.patch.setattr(placement, "plan", checked_plan)

    async def step(self, client, name):
        for job in islice(self._jobs, 6):
            argv = ("work", self.random.choice(("0.5", "2", "7")), "0")
            retries = 9 if job.together else 0  # A group that loses a node restarts only with a retry.
            task = await client.tasks.submit(argv, losses=9, retries=retries, **job.options())
            self._accepted.append(task.id)

    async def verify(self, client):
        """Every task ends, or says that no node could run it."""

        async def is_settled(name):
            task = await client.tasks.show(name)
            if task.state == "pending" and task.waits_for and not task.waits_for.startswith("free capacity"):
                with suppress(Conflict):
                    await client.tasks.cancel(name)
            self.require(task.state != "failed", f"task {name} failed")
            return task.state in {"succeeded", "cancelled"}

        await asyncio.sleep(10)
        for name in self._accepted:
            await self.cluster.until(f"the end of task {name}", partial(is_settled, name), 600, 1)
        await super().verify(client)
        self.require(self._checked > 10, "too few rounds were checked")


@pytest.mark.parametrize("seed", range(4))
def test_order_holds_under_faults(seed, monkeypatch):
    def about(name, endpoint, version, *_):
        return About(name, endpoint, version, *draw_node(Random(f"{seed} {name}")))

    monkeypatch.setattr(replacements, "About", about)
    simulate(partial(seeds._run, (Varied,)), seed, agents=4, trace=False)
