"""How soon the end of a token's overlap takes effect on a follower, against a revocation.

    python -m bench.security.rotation

Starts three members. A delay counts from sending the command, without the overlap. An idle stream is checked
periodically, so the rounds are spread evenly over that period.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import uvloop

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from raftos.api.routes.watch import TICK_S
from raftos.errors import Unauthorized

OVERLAP_S = 2 * TICK_S


async def rejected_at(step: Callable[[], Awaitable[object]]) -> float:
    with suppress(Unauthorized):
        while True:
            await step()
    return time.perf_counter()


async def delays_ms(admin: AsyncClient, follower: str, pause_s: float, *, rotates: bool) -> list[float]:
    """The delays until a request is rejected, and until an idle stream ends."""
    made = await admin.access.create_token("viewer", policies=["unrestricted"])
    async with (
        asyncio.timeout(10),
        AsyncClient([follower], token=made.token) as client,
        client.kv.watch("idle") as watch,
    ):
        ends = asyncio.gather(rejected_at(client.access.whoami), rejected_at(watch.news))
        await asyncio.sleep(pause_s)
        due_s = time.perf_counter()
        if rotates:
            due_s += OVERLAP_S
            await admin.access.rotate_token(made.id, overlap_s=OVERLAP_S)
        else:
            await admin.access.revoke_token(made.id)
        return [(each - due_s) * 1000 for each in await ends]


async def measure(leader: str, follower: str, token: str, rounds: int) -> list[Row]:
    rotated: list[list[float]] = []
    revoked: list[list[float]] = []
    async with AsyncClient([leader], token=token) as admin:
        for turn in range(rounds):
            pause_s = TICK_S * turn / rounds
            rotated.append(await delays_ms(admin, follower, pause_s, rotates=True))
            revoked.append(await delays_ms(admin, follower, pause_s, rotates=False))
    return [
        Row(
            f"an overlap ends {what}, against a revocation",
            median([each[at] for each in rotated]),
            "ms",
            median([each[at] for each in revoked]),
        )
        for at, what in enumerate(("requests", "an idle stream"))
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=20)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Raftos(Path(folder) / "home")
        try:
            cluster.start()
            leader, follower, *_ = cluster.nodes()
            token = cluster.cli("token", "show").strip()
            rows = uvloop.run(measure(leader.endpoint, follower.endpoint, token, arguments.rounds))
            print(HEAD, *map(line, rows), sep="\n")
        finally:
            cluster.cli("dev", "stop")


if __name__ == "__main__":
    main()
