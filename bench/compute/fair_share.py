"""Fair share on three members with simulated nodes: `python -m bench.compute.fair_share [--scale 0.05]`."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

from msgspec.structs import replace

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from raftos.client.contexts import resolve
from raftos.rpc.agents import Assigned, Ended, Heartbeat
from raftos.state.domains.tasks import CORE, Usage
from raftos_cli.bench.fake_agents import Actor, Key
from raftos_cli.bench.tasks import ACTING, acting, report
from tests.waiting import until

LABELS = {**ACTING, "isolated": "yes"}
PRINCIPALS = 100
ROUNDS = 5
LONG = Usage(wall_ms=60_000)


@asynccontextmanager
async def users(admin: AsyncClient, count: int) -> AsyncIterator[list[AsyncClient]]:
    tokens = [
        await admin.access.create_token("user", name=f"user-{n}", policies=["personal"]) for n in range(count)
    ]
    endpoints = resolve(None, None, None).endpoints
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(AsyncClient(list(endpoints), token=each.token, timeout_s=60))
            for each in tokens
        ]


def running(actors: Sequence[Actor]) -> dict[Key, tuple[Actor, Assigned]]:
    """The running attempts, oldest first."""
    found = [(actor.ran[key], key, actor) for actor in actors for key in actor.held.keys() & actor.ran.keys()]
    found.sort(key=lambda each: each[0])
    return {key: (actor, actor.held[key]) for _, key, actor in found if key not in actor.ended}


async def free_slot(actors: Sequence[Actor]) -> None:
    """End the oldest running task as a long one, and wait until its slot is taken."""
    before = running(actors)
    key, (actor, _) = next(iter(before.items()))
    actor.ended[key] = Ended(*key, 0, usage=LONG)
    await actor.heartbeat()
    await until(lambda: len(running(actors)) == len(before))


def start_only_with_room(actor: Actor, cores: int) -> None:
    """Make an actor request the start of a queued task only when it has a free core, as an agent does."""
    report_all = actor.report

    def report_some() -> Heartbeat:
        sync = report_all()
        room = cores - len(running([actor]))
        starts = sync.starts[: max(0, room)]
        return replace(sync, starts=starts, wait_ms=0 if starts or sync.ends or sync.about else 100)

    actor.report = report_some  # type: ignore[method-assign]


async def measure_turns(admin: AsyncClient, queued: int) -> None:
    nodes = 3
    cores = 10
    async with (
        acting(resolve(None, None, None), nodes, {"cpu": cores * CORE}, LABELS) as actors,
        users(admin, 3) as team,
    ):
        for actor in actors:
            start_only_with_room(actor, cores)
        arrays = [await team[0].tasks.submit(["true"], count=queued, where=ACTING)]
        await until(lambda: len(running(actors)) == nodes * cores)
        late = await team[1].tasks.submit(["true"], where=ACTING)
        freed = 0
        while not any(task == late.id for task, _ in running(actors)) and freed < 100:
            await free_slot(actors)
            freed += 1
        print(f"behind {queued:,} queued tasks, a task started after {freed} freed slots (target: 2)")

        arrays += [await user.tasks.submit(["true"], count=1_000, where=ACTING) for user in team[1:]]
        held: Counter[str] = Counter()
        for step in range(5 * nodes * cores):
            await free_slot(actors)
            if step >= nodes * cores:  # By then the first user's earlier tasks have ended.
                held.update(assigned.owner for _, assigned in running(actors).values())
        parts = [3 * held[f"user-{number}"] / held.total() for number in range(3)]
        shown = ", ".join(f"{part:.2f}" for part in parts)
        print(f"three users with full queues held {shown} times a third of the cores (target: 0.9 to 1.1)")


async def placed_per_s(
    admin: AsyncClient, actors: Sequence[Actor], team: Sequence[AsyncClient], count: int
) -> float:
    """Queue `PRINCIPALS` arrays behind one task, end that task, and time their placement."""
    gate = await admin.tasks.submit(["true"], where=ACTING)
    for number in range(PRINCIPALS):
        user = team[number % len(team)]
        await user.tasks.submit(["true"], count=count // PRINCIPALS, where=ACTING, after=[gate.id])
    await until(lambda: bool(running(actors)))
    began_s = time.perf_counter()
    [actor] = [each for each in actors if each.held]
    actor.end_all()
    await actor.heartbeat()
    await until(lambda: sum(len(each.held) for each in actors) == count)
    rate = count / (time.perf_counter() - began_s)
    await report(actors)
    return rate


async def measure_rate(admin: AsyncClient, count: int) -> None:
    nodes = max(1, count // 100)
    capacity = {"cpu": (count // nodes + 1) * CORE}
    async with (
        acting(resolve(None, None, None), nodes, capacity, LABELS) as actors,
        users(admin, PRINCIPALS) as team,
    ):
        rates = [
            [await placed_per_s(admin, actors, each, count) for each in (team[:1], team)]
            for _ in range(ROUNDS)
        ]
    one, many = map(statistics.median, zip(*rates, strict=True))
    print(
        f"{count:,} tasks on {nodes} nodes: {one:,.0f}/s placed for 1 principal, "
        f"{many:,.0f}/s for {PRINCIPALS}, which is {many / one:.2f} times (target: 0.9)"
    )


async def measure(part: Callable[[AsyncClient, int], Awaitable[None]], size: int) -> None:
    async with AsyncClient(timeout_s=60) as admin:
        await part(admin, size)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor on the numbers of tasks")
    scale = parse_when_idle(parser).scale
    gc.disable()
    for part, size in ((measure_turns, 100_000), (measure_rate, 10_000)):
        with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster:
            os.environ["RAFTOS_HOME"] = str(Path(name) / "home")
            cluster.start()
            asyncio.run(measure(part, PRINCIPALS * max(2, round(size * scale / PRINCIPALS))))


if __name__ == "__main__":
    main()
