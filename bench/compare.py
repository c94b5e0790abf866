"""Compares raftos with etcd in one run: `tox -e bench` (or `tox -e bench -- --quick`).

Both clusters have three durable members with default settings, on this host and one disk. Only one is under
load at a time, and their order alternates between rounds. The table shows the median of the rounds, ratios
first. See docs/performance.md.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib.metadata import version
from pathlib import Path

import msgspec

from bench import growth, release, steady
from bench.claims import compare, compare_rates, compare_times
from bench.compute.tasks import measured
from bench.consensus import distance, partitions
from bench.data import arrivals, consumers, jetstream, mixed, value_sizes, workers
from bench.files import contents, restore, s3, seaweedfs
from bench.harness.etcd import Etcd
from bench.harness.figures import (
    HEAD,
    Load,
    Rounds,
    Row,
    footprint,
    line,
    machine,
    median,
    median_load,
    parse_when_idle,
)
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TeamEtcd, TeamRaftos
from bench.survey import areas

PROGRAMS = ("etcd", "go", "strace", "wrk")
DATA_DIR = "/var/tmp"  # noqa: S108 - on disk, unlike /tmp on many hosts; we use a fresh subdirectory
VERSION = re.compile(r"\d+(?:\.\d+)+")
IN_FLIGHT = (1, 64, 256)
CONNECTIONS = 64
WATCHERS = 1_000
RATE_ROWS = {
    "writes, 64 in flight": ("put 64", "etcd put 64"),
    "writes, 256 in flight": ("put 256", "etcd put 256"),
    "writes without the SDK, 64 connections": ("post", "etcd put 64"),
    "linearizable reads, 64 in flight": ("read", "etcd read"),
    "linearizable reads without the SDK, 64 connections": ("get", "etcd read"),
    "writes through a follower, 256 in flight": ("follower put 256", "put 256"),
    "writes with 1,000 watchers, 64 in flight": ("watched put 64", "unwatched put 64"),
    "chat posts to ten rooms, 64 in flight": ("chat post", "put 64"),
}
"""The two measurements that each row compares."""


class Plan(msgspec.Struct, frozen=True):
    """Sizes, repetition counts and durations in seconds of a benchmark run."""

    rounds: int = 3
    load_seconds: float = 4.0
    cold_starts: int = 3
    idle_seconds: float = 10.0
    keys: int = 100_000
    failovers: int = 5
    messages: int = 1_000_000
    file_bytes: int = 1_000_000_000
    files: int = 10_000
    objects: int = 100_000
    state_bytes: int = 2 << 30


QUICK = Plan(
    rounds=1,
    load_seconds=1.0,
    cold_starts=1,
    idle_seconds=2.0,
    keys=10_000,
    failovers=1,
    messages=20_000,
    file_bytes=100_000_000,
    files=1_000,
    objects=10_000,
    state_bytes=128 << 20,
)

Clusters = tuple[Raftos, Etcd]


def say(text: str) -> None:
    """Print progress on stderr, leaving stdout for the table."""
    print(text, file=sys.stderr, flush=True)


class Folders:
    """Hands out unused, numbered cluster directories under one root."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._count = 0

    def fresh(self) -> Path:
        self._count += 1
        return self._root / f"cluster-{self._count}"


def timed_start(cluster: Raftos | Etcd) -> float:
    began_s = time.perf_counter()
    cluster.start()
    return time.perf_counter() - began_s


def cold_starts(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure the time from starting an empty cluster to its first acknowledged write."""
    seconds: dict[str, list[float]] = defaultdict(list)
    for _ in range(plan.cold_starts):
        with closing(Raftos(folders.fresh())) as ours:
            seconds["ours"].append(timed_start(ours))
        with closing(Etcd(folders.fresh())) as peer:
            seconds["peer"].append(timed_start(peer))
    what = "from an empty directory to the first write, with raftos's CLI"
    yield Row(what, median(seconds["ours"]), "s", median(seconds["peer"]), 9, at_most=True)


def footprints(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure the largest member's memory and CPU when idle, and its memory after many keys."""
    ours = Rounds()
    peer = Rounds()
    for _ in range(plan.rounds):
        for kind, figures in ((TeamRaftos, ours), (TeamEtcd, peer)):
            with closing(kind(folders.fresh())) as cluster:
                cluster.start()
                time.sleep(plan.idle_seconds / 2)
                idle = footprint(cluster.pids(), plan.idle_seconds)
                figures.note("idle memory", idle.rss_mib)
                figures.note("idle CPU", idle.cpu_percent)
                cluster.fill(plan.keys)
                figures.note("memory with many keys", footprint(cluster.pids(), 1).rss_mib)
    for claim, unit in {
        "idle memory": "MiB",
        "idle CPU": "% of a core",
        "memory with many keys": "MiB",
    }.items():
        yield compare(claim, ours.all(claim), unit, peer.all(claim))


def measures(clusters: Clusters, seconds: float) -> list[dict[str, Callable[[], Load]]]:
    """Return the measurements of one round, in groups that are compared with each other."""
    ours, peer = clusters
    groups: list[dict[str, Callable[[], Load]]] = [
        {
            f"put {count}": partial(ours.load, "put", count, seconds),
            f"etcd put {count}": partial(peer.load, "put", count, seconds),
        }
        for count in IN_FLIGHT
    ]
    groups[1]["post"] = partial(ours.wrk, "put", CONNECTIONS, seconds)
    groups[1]["chat post"] = partial(ours.load, "post", CONNECTIONS, seconds)
    groups[2]["follower put 256"] = partial(ours.load, "put", 256, seconds, follower=True)
    reads: dict[str, Callable[[], Load]] = {
        "read": partial(ours.load, "get", CONNECTIONS, seconds),
        "etcd read": partial(peer.load, "get", CONNECTIONS, seconds),
        "get": partial(ours.wrk, "get", CONNECTIONS, seconds),
    }
    watches: dict[str, Callable[[], Load]] = {
        "watch": partial(ours.watch, seconds),
        "etcd watch": partial(peer.watch, seconds),
    }
    crowd: dict[str, Callable[[], Load]] = {
        "unwatched put 64": partial(ours.load, "put", CONNECTIONS, seconds),
        "watched put 64": partial(watched, ours, seconds),
    }
    return [*groups, reads, watches, crowd]


def watched(ours: Raftos, seconds: float) -> Load:
    """Measure writes while one member has WATCHERS watchers. Fails if any watcher misses an event."""
    load, crowd = ours.watched_load(WATCHERS, CONNECTIONS, seconds)
    say(f"each of {crowd.watchers} watchers got {crowd.events} events, {crowd.bytes_each:,} bytes")
    if not crowd.complete:
        raise RuntimeError(f"not every watcher got every event: {crowd}")
    return load


def load_rounds(clusters: Clusters, plan: Plan) -> dict[str, list[Load]]:
    """Return the runs of each measurement. The order within a group reverses every round."""
    runs: dict[str, list[Load]] = defaultdict(list)
    for number in range(plan.rounds):
        for group in measures(clusters, plan.load_seconds):
            for name, run in group.items() if number % 2 == 0 else reversed(group.items()):
                load = run().check()
                say(f"round {number + 1}: {name}: {load}")
                runs[name].append(load)
    return runs


def throughput(what: str, ours: Load, peer: Load, wanted: float | None) -> Row:
    note = f"p99 {ours.p99_ms:.1f} and {peer.p99_ms:.1f} ms"
    return Row(what, ours.ops_per_s, "/s", peer=peer.ops_per_s, wanted=wanted, note=note)


def loads(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure throughput and latency. Requests go to the leader unless a row says otherwise."""
    with closing(TeamRaftos(folders.fresh())) as ours, closing(TeamEtcd(folders.fresh())) as peer:
        ours.start()
        peer.start()
        load = load_rounds((ours, peer), plan)
        used = footprint(ours.pids(), 1)
    yield compare_times("one write", load["put 1"], load["etcd put 1"])
    yield compare_times("from a write to a follower's watcher", load["watch"], load["etcd watch"])
    for claim, (our_name, peer_name) in RATE_ROWS.items():
        yield compare_rates(claim, load[our_name], load[peer_name])
    yield Row("member after the load rounds, memory", used.rss_mib, "MiB")


def tls(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Compare writes over TLS by a team's member against plaintext writes by the administrator."""
    runs: dict[str, list[Load]] = defaultdict(list)
    with closing(Raftos(folders.fresh())) as plain, closing(TeamRaftos(folders.fresh())) as secure:
        plain.start()
        secure.start()
        for number in range(plan.rounds):
            for count in IN_FLIGHT:
                pair = {"plain": plain, "safe": secure}
                for name, cluster in pair.items() if number % 2 == 0 else reversed(pair.items()):
                    load = cluster.load("put", count, plan.load_seconds).check()
                    say(f"round {number + 1}: {name} {count}: {load}")
                    runs[f"{name} {count}"].append(load)
    medians = {name: median_load(loads) for name, loads in runs.items()}
    for count in IN_FLIGHT:
        what = f"SDK writes, {count} in flight: TLS on both ports, against none"
        target = 0.75 if count > 1 else None
        yield throughput(what, medians[f"safe {count}"], medians[f"plain {count}"], target)


def failovers(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure the largest gap that a client writing every 5 ms sees when the leader fails."""
    with closing(TeamRaftos(folders.fresh())) as ours:
        ours.start()
        killed = [ours.failover_gap_ms(5) for _ in range(plan.failovers)]
        say(f"kill -9: {', '.join(f'{gap:.0f}' for gap in killed)} ms")
        paused = [ours.failover_gap_ms(6, pause=True) for _ in range(plan.failovers)]
        say(f"SIGSTOP: {', '.join(f'{gap:.0f}' for gap in paused)} ms")
    with closing(TeamEtcd(folders.fresh())) as peer:
        peer.start()
        peers = [peer.failover_gap_ms(6) for _ in range(plan.failovers)]
    yield compare("write outage after a killed leader", killed, "ms", peers)
    yield Row("failover gap, SIGSTOP of the leader", median(paused), "ms", note=f"largest {max(paused):.0f}")


def chat(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure history and search latency in a large chat."""
    with closing(Raftos(folders.fresh())) as ours:
        ours.start()
        write_ms = ours.write_ms()
        readings = ours.chat_readings(plan.messages)
        used = footprint(ours.pids(), 1)
    for name, load in readings.items():
        what = f"chat, {plan.messages:,} messages: {name}, p99, against one write"
        yield Row(what, load.p99_ms, "ms", write_ms, 40, at_most=True, note=f"p50 {load.p50_ms:.1f}")
    yield Row(
        f"member after {plan.messages:,} messages, memory", used.rss_mib, "MiB", wanted=200, at_most=True
    )


def files(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Compare replicated file storage with `cp` and `fsync`."""
    return contents.rows(folders.fresh, size_bytes=plan.file_bytes, count=plan.files, rounds=plan.rounds)


def objects(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure file storage through the S3 gateway."""
    return s3.rows(
        folders.fresh, size_bytes=plan.file_bytes, count=plan.files, keys=plan.objects, rounds=plan.rounds
    )


def tasks(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure task scheduling and execution rates."""
    yield from measured(iter(folders.fresh, None), plan.rounds, plan.load_seconds)


PARTS = {
    "minute": lambda folders, plan: steady.minute(folders.fresh, plan.rounds, 15 * plan.load_seconds),
    "mixed": lambda folders, plan: mixed.rows(folders.fresh, plan.rounds, 2 * plan.load_seconds, plan.keys),
    "snapshots": lambda folders, plan: steady.large_state(folders.fresh(), plan.state_bytes),
    "release": lambda folders, plan: release.rows(folders.fresh(), 2 * plan.rounds - 1),
    "loads": loads,
    "workers": lambda folders, plan: workers.rows(folders.fresh, plan.rounds, plan.load_seconds / 2),
    "latencies": lambda folders, plan: workers.latencies(
        folders.fresh, 2 * plan.rounds - 1, plan.load_seconds / 4
    ),
    "consumers": lambda folders, plan: consumers.rows(folders.fresh, plan.rounds, plan.load_seconds / 2),
    "arrivals": lambda folders, plan: arrivals.rows(folders.fresh, plan.rounds, plan.load_seconds),
    "sizes": lambda folders, plan: value_sizes.rows(folders.fresh, plan.rounds, plan.load_seconds),
    "distance": lambda folders, plan: distance.keys(folders.fresh, plan.rounds, min(plan.load_seconds, 3)),
    "transfers": lambda folders, plan: distance.transfers(folders.fresh, plan.file_bytes),
    "tls": tls,
    "chat": chat,
    "jetstream": lambda folders, plan: jetstream.rows(folders.fresh, plan.rounds, 2 * plan.load_seconds),
    "failovers": failovers,
    "partitions": lambda _folders, _plan: partitions.rows(),
    "starts": cold_starts,
    "footprints": footprints,
    "growth": lambda folders, plan: growth.rows(folders.fresh, 10 * plan.keys),
    "files": files,
    "s3": objects,
    "seaweedfs": lambda folders, plan: seaweedfs.rows(folders.fresh, plan.rounds),
    "restore": lambda folders, plan: restore.rows(folders.fresh, plan.file_bytes),
    "tasks": tasks,
    "survey": lambda folders, plan: areas.rows(folders.fresh(), list(areas.AREAS), is_quick=plan is QUICK),
}
MAIN_PARTS = ("minute", "mixed", "snapshots", "footprints", "release")
WITH_NATS = {"jetstream", "consumers"}
WITHOUT_ETCD = {
    "consumers",
    "latencies",
    "partitions",
    "release",
    "snapshots",
    "jetstream",
    "restore",
    "files",
    "growth",
    "s3",
    "seaweedfs",
    "tasks",
    "tls",
}


def peer_versions(parts: list[str]) -> Iterator[str]:
    """Yield the name and version of each peer that these parts run."""
    commands = {
        "etcd --version": not WITHOUT_ETCD.issuperset(parts),
        "nats-server --version": not WITH_NATS.isdisjoint(parts),
        "weed version": "seaweedfs" in parts or "survey" in parts,
        "rclone version": "survey" in parts,
        "restic version": "survey" in parts,
        "rsync --version": "survey" in parts,
    }
    for command, is_used in commands.items():
        if is_used:
            words = command.split()
            output = subprocess.check_output(words, text=True)
            yield f"{words[0]} {VERSION.findall(output)[0]}"
    if "tasks" in parts:
        yield f"Dask {version('distributed')}"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare raftos with etcd on this machine.")
    parser.add_argument("--quick", action="store_true", help="one short round: does it run, roughly how fast")
    parser.add_argument("--all", action="store_true", help="every part, not only the main ones")
    parser.add_argument("--only", choices=PARTS, action="append", help="only this part; may be repeated")
    parser.add_argument("--dir", default=DATA_DIR, help="where the data goes: a real disk (%(default)s)")
    return parse_when_idle(parser)


def main() -> int:
    arguments = parse_arguments()
    chosen = arguments.only or list(PARTS if arguments.all else MAIN_PARTS)
    needs_etcd = not WITHOUT_ETCD.issuperset(chosen)
    missing = [program for program in PROGRAMS if needs_etcd and shutil.which(program) is None]
    if missing:
        say(f"missing: {', '.join(missing)}; see bench/README.md")
        return 2
    if "survey" in chosen:
        areas.require_programs(list(areas.AREAS))
    if "seaweedfs" in chosen and shutil.which("weed") is None:
        say("missing: weed; install the package seaweedfs from conda-forge, and put it on PATH")
        return 2
    if not WITH_NATS.isdisjoint(chosen) and shutil.which("nats-server") is None:
        say("missing: nats-server; see bench/README.md")
        return 2
    root = Path(tempfile.mkdtemp(prefix="raftos-bench-", dir=arguments.dir))
    measured_on = machine(*peer_versions(chosen))
    say(measured_on)
    try:
        plan = QUICK if arguments.quick else Plan()
        print(f"{measured_on}\n\n{HEAD}", flush=True)
        rows = []
        for name in chosen:
            for row in PARTS[name](Folders(root / name), plan):
                print(line(row), flush=True)  # Flush, so that a later failure loses no results.
                rows.append(row)
            shutil.rmtree(root / name, ignore_errors=True)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    return 0 if all(row.reached is not False for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
