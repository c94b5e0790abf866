"""Throughput and failover against a released commit, in turns: `python -m bench.release [COMMIT]`."""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.files.contents import timed
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from tests.compat.releases import SECOND, build

ROUNDS, ROUND_S = 16, 2.0


def rate(op: str, in_flight: int, cluster: Raftos, keys: int = 1_000) -> float:
    return cluster.load(op, in_flight, ROUND_S, keys=keys).check().ops_per_s


def larger_values(cluster: Raftos) -> float:
    """A round is long enough to include most of the snapshot that it causes."""
    return cluster.load("put", 64, 3 * ROUND_S, keys=10_000, value_bytes=2_048).check().ops_per_s


def task_rate(cluster: Raftos) -> float:
    return 300 / timed(
        lambda: cluster.cli("task", "submit", "--count=300", "--cpu=0.1", "--wait", "--", "true")
    )


def restart_s(cluster: Raftos) -> float:
    """The mean time until a killed member has caught up. Each takes a turn, since the lower id dials."""
    total_s = 0.0
    for number in "123":
        cluster.cli("dev", "kill", number)
        total_s += timed(partial(cluster.cli, "dev", "restart", number, "--timeout", "60"))
        cluster.settle()
    return total_s / 3


MEASURES: dict[str, Callable[[Raftos], float]] = {
    **{f"writes, {count} in flight": partial(rate, "put", count) for count in (1, 64, 256)},
    "writes on 100,000 keys": partial(rate, "put", 256, keys=100_000),
    "chat posts, 64 in flight": partial(rate, "post", 64),
    "short tasks": task_rate,
    "write outage after a killed leader": lambda cluster: cluster.failover_gap_ms(3),
    "write outage after a frozen leader": lambda cluster: cluster.failover_gap_ms(4, pause=True),
    "restart to ready": restart_s,
    "writes of 2 KiB": larger_values,  # Last, because it leaves the keys large.
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=SECOND)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--only", action="append", choices=MEASURES, help="run only these measures")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        release = build(arguments.commit, folder / "release")
        with (
            closing(Raftos(folder / "old", str(release.bin / "python"))) as old,
            closing(Raftos(folder / "new")) as new,
        ):
            release.cli("dev", "start", "--detach", home=folder / "old")
            new.start()
            release.cli("kv", "put", "first", "1", home=folder / "old")
            get = ("kv", "get", "first")
            starts = [
                timed(lambda: new.cli(*get)) / timed(lambda: release.cli(*get, home=folder / "old"))
                for _ in range(ROUNDS)
            ]
            print(f"`raftos kv get`: {median(starts):.2f} x the time of {arguments.commit}")
            for what in arguments.only or MEASURES:
                measure, ratios = MEASURES[what], []
                for number in range(arguments.rounds):
                    figures = {each: measure(each) for each in ((old, new) if number % 2 else (new, old))}
                    ratios.append(figures[new] / figures[old])
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                print(f"{what}: {median(ratios):.2f} x {arguments.commit} ({spread})", flush=True)


if __name__ == "__main__":
    main()
