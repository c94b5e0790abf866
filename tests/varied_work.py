"""Seeded tasks and nodes of many sizes, for the scheduler's tests, the simulation and the benchmark."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any, NamedTuple

from raftos.state.domains.tasks import CORE, Spec, Submit

GIB = 1 << 30
ZONES = ("a", "b", "c")


class Job(NamedTuple):
    owner: int
    needs: dict[str, int]
    where: dict[str, str]
    priority: int = 50
    limit_s: int | None = None
    tasks: int | None = None
    together: int | None = None

    def command(self, **more: Any) -> Submit:
        limit_ms = self.limit_s and self.limit_s * 1000
        spec = Spec(("true",), needs=self.needs, where=self.where, time_limit_ms=limit_ms)
        return Submit(spec, priority=self.priority, count=self.tasks, together=self.together, **more)

    def options(self) -> dict[str, Any]:
        """The arguments of the SDK's `tasks.submit`."""
        needs = dict(self.needs)
        return {
            "cpu": needs.pop("cpu") / CORE,
            "memory": needs.pop("memory"),
            "needs": needs,
            "where": self.where,
            "priority": self.priority,
            "time_limit_s": self.limit_s,
            "count": self.tasks,
            "together": self.together,
        }


def draw_node(random: Random) -> tuple[dict[str, int], dict[str, str]]:
    """The capacity and labels of a node."""
    cores = random.choice((4, 8, 16, 16, 32, 64))
    capacity = {"cpu": cores * CORE, "memory": cores * random.choice((2, 4, 8)) * GIB}
    if random.random() < 0.2:
        capacity["licence"] = random.choice((1, 4))
    return capacity, {"isolated": "yes", "zone": random.choice(ZONES), "disk": random.choice(("ssd", "hdd"))}


def draw_jobs(random: Random, owners: int, *, impossible: float = 0.05) -> Iterator[Job]:
    """No two need the same memory. The share `impossible` of them fits on no node."""
    while True:
        cpu = random.choice((250, 500, 1_000, 1_000, 1_000, 2_000, 4_000, random.randint(100, 16_000)))
        needs = {"cpu": cpu, "memory": int(GIB * 2 ** random.uniform(-4, 4.5))}
        where = random.choices([{}, {"zone": random.choice(ZONES)}, {"disk": "ssd"}], [7, 2, 1])[0]
        if random.random() < 0.05:
            needs["licence"] = 1
        together = random.randint(2, 6) if random.random() < 0.04 else None
        tasks = together or (random.randint(2, 5) if random.random() < 0.04 else None)
        job = Job(
            random.randrange(owners),
            needs,
            where,
            random.choice((10, 50, 50, 50, 90, random.randint(0, 100))),
            random.choice((None, 300, random.randint(60, 14_400))),
            tasks,
            together,
        )
        yield _too_large(job, random) if random.random() < impossible else job


def _too_large(job: Job, random: Random) -> Job:
    return random.choice(
        (
            job._replace(needs=job.needs | {"memory": job.needs["memory"] + 512 * GIB}),
            job._replace(needs=job.needs | {"cpu": job.needs["cpu"] + 64 * CORE}),
            job._replace(needs=job.needs | {"tape": 1}),
            job._replace(where={"zone": f"lost-{random.getrandbits(32)}"}),
        )
    )
