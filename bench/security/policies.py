"""The cost of access policies, and how soon a removed grant ends a stream.

    python -m bench.security.policies

Starts three members. A token with 64 grants and an unrestricted one take turns, so that drift affects both.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from urllib.parse import urlsplit

import uvloop

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient

GRANTS = [f"kv:team-{number}/" for number in range(64)]
KEYS = [f"team-{number % len(GRANTS)}/{number}" for number in range(256)]
Operation = Callable[[AsyncClient, str], Awaitable[object]]
OPERATIONS: dict[str, Operation] = {
    "put": lambda client, key: client.kv.put(key, b"x" * 256),
    "get": lambda client, key: client.kv.get(key),
}


async def throughput(client: AsyncClient, operation: Operation, seconds: float) -> float:
    """Operations per second, with one request in flight for each key."""
    began_s = time.perf_counter()

    async def repeat(key: str) -> int:
        count = 0
        while time.perf_counter() < began_s + seconds:
            await operation(client, key)
            count += 1
        return count

    return sum(await asyncio.gather(*map(repeat, KEYS))) / (time.perf_counter() - began_s)


async def revocation_s(admin: AsyncClient, follower: str, name: str) -> float:
    """The time from requesting the removal of a grant to the end of an idle stream on a follower."""
    await admin.access.set_policy(name, read=GRANTS)
    token = (await admin.access.create_token("viewer", policies=[name])).token
    url = urlsplit(follower)
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    try:
        async with asyncio.timeout(10):
            writer.write(f"GET /v1/events HTTP/1.1\r\nHost: {url.netloc}\r\n".encode())
            writer.write(f"Authorization: Bearer {token}\r\n\r\n".encode())
            await reader.readuntil(b"event: bookmark")
            began_s = time.perf_counter()
            await admin.access.set_policy(name, read=GRANTS[1:])
            await reader.readuntil(b'"denied"')
            return time.perf_counter() - began_s
    finally:
        writer.close()


async def measure(leader: str, follower: str, token: str, rounds: int, seconds: float) -> list[Row]:
    rows = []
    async with AsyncClient([leader], token=token) as admin:
        await admin.access.set_policy("teams", write=GRANTS)
        tokens = [
            (await admin.access.create_token("user", policies=each)).token
            for each in (["teams"], ["unrestricted"])
        ]
        async with (
            AsyncClient([leader], token=tokens[0]) as restricted,
            AsyncClient([leader], token=tokens[1]) as unrestricted,
        ):
            clients = [restricted, unrestricted]
            for name, operation in OPERATIONS.items():
                rates: list[list[float]] = [[], []]
                for turn in range(rounds):
                    for side in (0, 1) if turn % 2 else (1, 0):
                        rates[side].append(await throughput(clients[side], operation, seconds))
                what = f"kv {name}, 64 grants against unrestricted"
                rows.append(Row(what, median(rates[0]), "ops/s", median(rates[1]), wanted=0.95))
        worst_s = max([await revocation_s(admin, follower, f"watch-{turn}") for turn in range(rounds)])
    return [*rows, Row("a removed grant ends a stream, worst case", worst_s, "s", wanted=1, at_most=True)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=0.2)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Raftos(Path(folder) / "home")
        try:
            cluster.start()
            leader, follower, *_ = cluster.nodes()
            token = cluster.cli("token", "show").strip()
            rows = uvloop.run(
                measure(leader.endpoint, follower.endpoint, token, arguments.rounds, arguments.seconds)
            )
            print(HEAD, *map(line, rows), sep="\n")
        finally:
            cluster.cli("dev", "stop")


if __name__ == "__main__":
    main()
