"""What preemption gains on 100 cores, in virtual time: `python -m bench.compute.preemption [FILE]`.

No job has a time limit. The jobs are seeded, or come in slices from a file in the Standard Workload Format.
"""

from __future__ import annotations

import heapq
import random
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from raftos.scheduler.placement import RESERVE_AFTER_MS
from raftos.scheduler.preemption import PREEMPT_AFTER_MS
from raftos.state.domains import access, tasks
from raftos.state.domains.tasks import NUMBER_BITS, Ending, Spec
from raftos.state.domains.tasks.groups import RestartGroup
from tests.unit.scheduler.planned import Cluster
from tests.unit.scheduler.team import Team

NODES = 25
CORES = 4
JOBS = 400
HOUR_MS = 3_600_000
SIZES = {"up to 4 cores": (1, 4), "5 to 31 cores": (5, 31), "32 cores or more": (32, 100)}
MAX_RATIOS = {"up to 4 cores": 0.2, "32 cores or more": 1.0}
MAX_REPEATED = 0.12
MAX_REPEATED_SEEDED = 0.25


class Job(NamedTuple):
    at_ms: int
    run_ms: int
    cores: int
    user: int


def seeded(seed: int) -> list[Job]:
    """Mostly small and short jobs, with long tails in both, which offer 75 % of the capacity."""
    rng = random.Random(seed)
    shapes = []
    for _ in range(JOBS):
        cores = rng.choices((1, 2, 4, 8, 16, 32, 64, 96), (33, 12, 19, 16, 12, 5, 2, 1))[0]
        shapes.append((int(min(rng.lognormvariate(6.8, 2.2), 12 * 3_600) * 1000) + 1000, cores))
    span_ms = sum(run_ms * cores for run_ms, cores in shapes) / (0.75 * NODES * CORES)
    return sorted(Job(int(rng.uniform(0, span_ms)), *shape, rng.randrange(30)) for shape in shapes)


def slices(path: Path) -> list[list[Job]]:
    rows = [
        list(map(float, line.split())) for line in path.read_text().splitlines() if line[:1] not in {"", ";"}
    ]
    jobs = [Job(int(row[1] * 1000), int(row[3] * 1000), int(row[4]), int(row[11])) for row in rows]
    jobs = [job for job in jobs if job.run_ms > 0 and 0 < job.cores <= NODES * CORES]
    return [jobs[at : at + JOBS] for at in range(0, len(jobs), JOBS)]


class Replay:
    """Runs jobs through the real state machine and scheduler. A preempted job starts again from zero."""

    def __init__(self, cluster: Cluster, jobs: list[Job], *, is_preemptible: bool) -> None:
        self._cluster = cluster
        self._spec = Spec(("true",), preemptible=is_preemptible)
        team = Team(cluster)
        for number in range(NODES):
            team.node(f"n{number}", CORES)
        cluster.do(*(access.PutUser(f"u{user}", "user") for user in {job.user for job in jobs}))
        self._arrivals = [job._replace(at_ms=job.at_ms - jobs[0].at_ms + cluster.now_ms) for job in jobs]
        self._times = [
            job.at_ms + ms for job in self._arrivals for ms in (0, PREEMPT_AFTER_MS, RESERVE_AFTER_MS)
        ]
        heapq.heapify(self._times)
        self._jobs: dict[int, Job] = {}
        self._started_ms: dict[int, int] = {}
        self.delays: list[tuple[int, float]] = []
        """Each job's cores, and the hours from its submission to its end, less its run time."""
        self.repeated = 0.0
        """In cores times milliseconds."""

    def run(self) -> None:
        cluster = self._cluster
        while self._times:
            cluster.now_ms = now_ms = heapq.heappop(self._times)
            while self._arrivals and self._arrivals[0].at_ms <= now_ms:
                job = self._arrivals.pop(0)
                origin = access.Origin(f"user:u{job.user}")
                number = cluster.submit(self._spec, count=job.cores, together=job.cores, origin=origin)
                self._jobs[int(number)] = job
            for number, job in self._jobs.items():
                if self._started_ms.get(number, now_ms) + job.run_ms <= now_ms:
                    self.delays.append((job.cores, (now_ms - job.at_ms - job.run_ms) / HOUR_MS))
                    self._end(number, 0)
            self._schedule()

    def _schedule(self) -> None:
        cluster = self._cluster
        while started := cluster.round():
            for number in {int(name.partition(".")[0]) for names in started.values() for name in names}:
                self._started_ms[number] = cluster.now_ms
                heapq.heappush(self._times, cluster.now_ms + self._jobs[number].run_ms)
        for number in {int(name.partition(".")[0]) for name in cluster.preempt()}:
            self.repeated += (cluster.now_ms - self._started_ms[number]) * self._jobs[number].cores
            self._end(number, None)
            cluster.ok(RestartGroup(number << NUMBER_BITS | 1))
            heapq.heappush(self._times, cluster.now_ms + PREEMPT_AFTER_MS)

    def _end(self, number: int, exit_code: int | None) -> None:
        del self._started_ms[number]
        locations = (
            (task, at) for task, at in self._cluster.cache.locations.items() if task >> NUMBER_BITS == number
        )
        self._cluster.ok(
            tasks.Finish(tuple(Ending(at.node, task, at.attempt, exit_code) for task, at in locations))
        )


def replay(jobs: list[Job], *, is_preemptible: bool) -> Replay:
    with tempfile.TemporaryDirectory() as name, closing(Cluster(Path(name, "state"))) as cluster:
        (done := Replay(cluster, jobs, is_preemptible=is_preemptible)).run()
    assert len(done.delays) == len(jobs)
    return done


def main() -> None:
    parts = slices(Path(sys.argv[1])) if sys.argv[1:] else list(map(seeded, range(3)))
    none, every = ([replay(jobs, is_preemptible=flag) for jobs in parts] for flag in (False, True))
    is_missed = False
    for name, (low, high) in SIZES.items():
        before, after = (
            mean(hours for each in replays for cores, hours in each.delays if low <= cores <= high)
            for replays in (none, every)
        )
        print(f"mean delay of jobs of {name}: {after:.2f} h against {before:.2f} h, {after / before:.2f} x")
        is_missed |= after / before > MAX_RATIOS.get(name, 1.0)
    work = [sum(job.run_ms * job.cores for job in jobs) for jobs in parts]
    repeated = sum(each.repeated for each in every) / sum(work)
    by_part = ", ".join(f"{each.repeated / total:.1%}" for each, total in zip(every, work, strict=True))
    print(f"work repeated: {repeated:.1%} ({by_part})")
    sys.exit(int(is_missed or repeated > (MAX_REPEATED if sys.argv[1:] else MAX_REPEATED_SEEDED)))


if __name__ == "__main__":
    main()
