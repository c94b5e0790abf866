"""Benchmarks of snapshots, catch-up, restarts and elections: `tox -e bench-reliability` (`-- --quick`).

Three durable daemons share one local disk, and the SDK drives them from a separate process. Each ratio
compares raftos under stress with raftos without it, in the same run. See README.md in this directory.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import msgspec

from bench.compare import DATA_DIR, Folders, say
from bench.files.contents import timed
from bench.harness.figures import HEAD, Row, line, machine, median, parse_when_idle, percentile
from bench.harness.members import WAIT_S, Members, started
from bench.harness.raftos_cluster import Raftos
from bench.harness.timeline import Strain
from raftos.dev.cluster import Member
from tests.waiting import wait_until

FULL_LOAD = 256
CATCH_UP_LOAD = 64
FILL_IN_FLIGHT = 1_024
LARGE_IN_FLIGHT = 64
VALUE_BYTES = 256
LONE_VALUE_BYTES = 16
DEFAULT_LOG_BYTES = 64 * 2**20
"""The default of `snapshot_log_bytes`."""
MB = 1_000_000
PAUSE_S = 3.0
"""Seconds to wait after a round or a fill, so that snapshots in progress can finish."""
TRANSFER_S = 2.0
FAILOVER_S = 5.0

NEVER: dict[str, Any] = {"snapshot_log_bytes": 2**50}
SNAPSHOTS: dict[str, dict[str, Any]] = {
    "none": NEVER,
    "4 MiB of log": {"snapshot_log_bytes": 4 * 2**20},
    "every second": {"snapshot_log_bytes": 4 * 2**20, "snapshot_interval_ms": 1_000},
}
"""The snapshot settings to compare.

The log size alone triggers few snapshots of a large state, because the log must grow by the state's size.
"""


class Plan(msgspec.Struct, frozen=True):
    """Sizes, repetition counts and durations in seconds of a benchmark run."""

    rounds: int = 3
    round_seconds: float = 20.0
    spans: tuple[int, ...] = (1_000, 200_000)
    commands: int = 1_000_000
    command_bytes: int = 256
    log_bytes: int = DEFAULT_LOG_BYTES
    """The `snapshot_log_bytes` setting of the catch-up and journal restart benchmarks."""
    around_seconds: float = 10.0
    state_bytes: int = 1_000_000_000
    large_bytes: int = 64 * 1024
    failovers: int = 20
    calm_seconds: float = 600.0
    transfers: int = 20


QUICK = Plan(
    rounds=1, round_seconds=4.0, spans=(1_000, 20_000), commands=50_000, command_bytes=1_024,
    log_bytes=2 * 2**20, around_seconds=2.0, state_bytes=50_000_000, failovers=2, calm_seconds=20.0,
    transfers=3,
)  # fmt: skip


# --- compaction ----------------------------------------------------------------------------------


class Rounds:
    """The load results of one cluster, with counts of its snapshots and log trims during them."""

    def __init__(self) -> None:
        self.strains: list[Strain] = []
        self.made = self.trimmed = 0

    def run(self, cluster: Members, keys: int, seconds: float) -> None:
        began_s = time.time()
        self.strains.append(cluster.load(FULL_LOAD, keys, seconds))
        ended_s = time.time()
        self.made += cluster.count("made a snapshot", began_s, ended_s)
        self.trimmed += cluster.count("trimmed the log", began_s, ended_s)
        say(f"{keys:,} keys: {self.strains[-1].load}; {self.made} snapshots so far")

    def median(self, part: str) -> float:
        return median([getattr(strain.load, part) for strain in self.strains])


def compaction(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Compare the write latency of clusters that take snapshots with one that takes none."""
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(started(folders.fresh(), **settings))
            for name, settings in SNAPSHOTS.items()
        }
        for keys in plan.spans:
            for cluster in clusters.values():
                cluster.fill(keys, VALUE_BYTES, FILL_IN_FLIGHT)
            yield from compaction_rows(keys, plan, compaction_rounds(clusters, keys, plan))


def compaction_rounds(clusters: dict[str, Members], keys: int, plan: Plan) -> dict[str, Rounds]:
    """Put each cluster under load in turn, rotating the order every round."""
    rounds: dict[str, Rounds] = defaultdict(Rounds)
    for number in range(plan.rounds):
        for name in islice(cycle(clusters), number, number + len(clusters)):
            time.sleep(PAUSE_S)
            rounds[name].run(clusters[name], keys, plan.round_seconds)
    return rounds


def compaction_rows(keys: int, plan: Plan, rounds: dict[str, Rounds]) -> Iterator[Row]:
    """Yield each setting's p99 against the baseline. A setting that took no snapshot has no target."""
    without = rounds.pop("none")
    if without.made:
        raise RuntimeError("snapshots were made where there should have been none")
    for name, each in rounds.items():
        note = (
            f"p50 {each.median('p50_ms'):.1f} and {without.median('p50_ms'):.1f} ms; "
            f"{each.median('ops_per_s'):,.0f} and {without.median('ops_per_s'):,.0f}/s; three members made "
            f"{each.made} snapshots and trimmed {each.trimmed} times in "
            f"{plan.rounds * plan.round_seconds:.0f} s"
        )
        yield Row(f"write, {FULL_LOAD} in flight, {keys:,} keys, p99: snapshots {name}, against none",
                  each.median("p99_ms"), "ms", peer=without.median("p99_ms"),
                  wanted=2 if each.made else None, at_most=True, note=note)  # fmt: skip


# --- catching up ---------------------------------------------------------------------------------


def catch_up(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure a follower catching up by snapshot while writes continue."""
    with started(folders.fresh(), snapshot_log_bytes=plan.log_bytes) as cluster:
        leader, follower, _ = cluster.leader_first()
        cluster.dev.stop([follower])
        cluster.fill(plan.commands, plan.command_bytes, FILL_IN_FLIGHT)
        time.sleep(PAUSE_S)
        with cluster.running("write_load", "load", "--in-flight", str(CATCH_UP_LOAD), to=[leader]) as client:
            time.sleep(plan.around_seconds + 1)
            began_s = time.time()
            cluster.spawn(follower)
            wait_until(
                "the follower has caught up", lambda: cluster.is_caught_up(follower, leader), WAIT_S, 0.1
            )
            caught_up_s = time.time()
            fetch = cluster.fetch(follower, began_s)
            time.sleep(plan.around_seconds + 1)
            writes = client.finish().timeline
        say(f"caught up after {caught_up_s - began_s:.2f} s: {fetch}")
        unrest = "" if cluster.leadership().leader == leader.name else "; the leader changed meanwhile"
    before = writes.per_s(began_s - plan.around_seconds, began_s)
    during = writes.per_s(fetch.began_s, fetch.ended_s)
    meanwhile = writes.per_s(began_s, caught_up_s)
    after = writes.per_s(caught_up_s, caught_up_s + plan.around_seconds)
    took = f"{fetch.seconds:.2f} s from the first request until it was whole and durable{unrest}"
    state_mb = fetch.state_bytes / MB
    file_mb = fetch.file_bytes / MB
    yield Row(f"catching up on {plan.commands:,} writes: bytes of state", state_mb / fetch.seconds, "MB/s",
              wanted=50, note=f"{state_mb:,.0f} MB in {took}")  # fmt: skip
    yield Row("catching up: bytes of the file", file_mb / fetch.seconds, "MB/s", wanted=50,
              note=f"{file_mb:,.0f} MB in the same time")  # fmt: skip
    yield Row("catching up: from the start of the process until all is applied", caught_up_s - began_s, "s",
              note=f"{fetch.began_s - began_s:.2f} s until it asked, "
              f"{caught_up_s - fetch.ended_s:.2f} s after it had the file")  # fmt: skip
    yield Row(f"writes, {CATCH_UP_LOAD} in flight, during the transfer, against before", during, "/s",
              peer=before, wanted=0.7, note=f"afterwards, with three members, {after:,.0f}/s")  # fmt: skip
    yield Row(f"writes, {CATCH_UP_LOAD} in flight, until all is applied, against before", meanwhile, "/s",
              peer=before)  # fmt: skip


# --- restarts ------------------------------------------------------------------------------------


def restarts(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Kill all members, and measure how long one takes to become ready after the others are."""
    with started(folders.fresh()) as cluster:
        cluster.fill(max(plan.state_bytes // plan.large_bytes, 1), plan.large_bytes, LARGE_IN_FLIGHT)
        time.sleep(PAUSE_S)
        size = f"{cluster.folder_bytes(cluster.members[0], 'state') / MB:,.0f} MB of state"
        yield restart_row(cluster, size)
    with started(folders.fresh(), snapshot_log_bytes=plan.log_bytes) as cluster:
        yield restart_row(
            cluster, f"{lone_writes(cluster, plan.log_bytes):,} entries of one small write each"
        )


def lone_writes(cluster: Members, log_bytes: int) -> int:
    """Fill the journals with single-write entries to just below the snapshot threshold; return the count.

    The threshold has a margin because journal files are preallocated in steps of 1 MiB.
    """
    leader = cluster.leader_first()[0]
    what = ("--value-bytes", str(LONE_VALUE_BYTES))
    with cluster.running("write_load", "lone", *what, to=[leader]) as client:
        wait_until(
            "the journal is as long as it becomes",
            lambda: cluster.folder_bytes(leader, "journal") >= 0.9 * log_bytes,
            WAIT_S,
            0.1,
        )
        say(f"lone writes: {client.finish().load}")
    if cluster.count("made a snapshot", 0, time.time()):
        raise RuntimeError("a snapshot was made: the journal is shorter than it was to be")
    status = cluster.status(leader)
    return 0 if status is None else status.commit_index


def restart_row(cluster: Members, what: str) -> Row:
    first, *others = cluster.members
    cluster.dev.kill(cluster.members)
    began = time.perf_counter()
    cluster.spawn(*others)
    cluster.wait_ready(*others)
    others_s = time.perf_counter() - began
    time.sleep(PAUSE_S)
    began = time.perf_counter()
    cluster.spawn(first)
    cluster.wait_ready(first)
    ready_s = time.perf_counter() - began
    leader = cluster.leader_first()[0]
    wait_until("it has caught up", lambda: cluster.is_caught_up(first, leader), WAIT_S)
    caught_up_s = time.perf_counter() - began
    say(f"restart with {what}: the others {others_s:.2f} s, then {ready_s:.2f} s, {caught_up_s:.2f} s")
    import_s = timed(lambda: subprocess.run([sys.executable, "-c", "import raftos.node.main"], check=True))
    what = f"restart after kill -9, {what}, until ready, against importing the daemon"
    return Row(what, ready_s, "s", import_s, 8, at_most=True,
               note=f"{caught_up_s:.2f} s until all is applied; the other two, both at once and without a "
               f"leader, {others_s:.2f} s")  # fmt: skip


# --- leaders -------------------------------------------------------------------------------------


def failovers(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Repeat the failover measurement of `bench.compare` often enough for percentiles."""
    gaps_ms = []
    with closing(Raftos(folders.fresh())) as ours:
        ours.start()
        write_ms = ours.write_ms()
        for _ in range(plan.failovers):
            gaps_ms.append(ours.failover_gap_ms(FAILOVER_S))
            say(f"kill -9: {gaps_ms[-1]:.0f} ms")
    what = f"failover gap, kill -9 of the leader, {plan.failovers} times, against one write"
    yield Row(f"{what}, median", median(gaps_ms), "ms", write_ms, 360, at_most=True)
    yield Row(f"{what}, p95", percentile(gaps_ms, 95), "ms", write_ms, 720, at_most=True,
              note=f"from {min(gaps_ms):.0f} to {max(gaps_ms):.0f}")  # fmt: skip


def calm(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Count the elections during sustained full load; there should be none."""
    with started(folders.fresh()) as cluster:
        before = cluster.leadership()
        strain = cluster.load(FULL_LOAD, plan.spans[0], plan.calm_seconds)
        after = cluster.leadership()
    what = f"{plan.calm_seconds:.0f} s of writes, {FULL_LOAD} in flight"
    yield Row(f"{what}: terms begun", after.term - before.term, "", wanted=0, at_most=True)
    slowest = strain.timeline.slowest_per_s()
    yield Row(what, strain.load.ops_per_s, "/s",
              note=f"{slowest:,.0f}/s in the slowest second; p99 {strain.load.p99_ms:.1f} ms")  # fmt: skip


def transfers(folders: Folders, plan: Plan) -> Iterator[Row]:
    """Measure the write gap of planned leadership transfers, under the failover benchmark's load."""
    gaps_ms = []
    quiet_ms = []
    with started(folders.fresh()) as cluster, cluster.sdk() as client:

        def hand_over(target: Member) -> None:
            new_leader = client.leader.transfer(target.name).leader
            if new_leader != target.name:
                raise RuntimeError(f"leadership was to go to {target.name} and went to {new_leader}")

        for number in range(plan.transfers):
            quiet_ms.append(cluster.gap_ms(TRANSFER_S))
            target = cluster.leader_first()[1 + number % 2]
            gaps_ms.append(cluster.gap_ms(TRANSFER_S, lambda target=target: hand_over(target)))  # type: ignore[misc]
            say(f"transfer to {target.name}: {gaps_ms[-1]:.0f} ms; without one {quiet_ms[-1]:.0f} ms")
    what = f"gap, leadership handed on, {plan.transfers} times, against the median gap without"
    yield Row(f"{what}, median", median(gaps_ms), "ms", median(quiet_ms), 6, at_most=True)
    yield Row(f"{what}, largest", max(gaps_ms), "ms", median(quiet_ms), 6, at_most=True,
              note=f"without a transfer {max(quiet_ms):.0f}")  # fmt: skip


PARTS: dict[str, Callable[[Folders, Plan], Iterator[Row]]] = {
    "compaction": compaction,
    "catch-up": catch_up,
    "restart": restarts,
    "failover": failovers,
    "calm": calm,
    "transfer": transfers,
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Benchmark snapshots, catch-up, restarts and elections.")
    parser.add_argument("--quick", action="store_true", help="small sizes: does it run, roughly how fast")
    parser.add_argument("--only", choices=PARTS, action="append", help="only this part; may be repeated")
    parser.add_argument("--dir", default=DATA_DIR, help="where the data goes: a real disk (%(default)s)")
    return parse_when_idle(parser)


def run_parts(names: list[str], root: Path, plan: Plan) -> Iterator[Row]:
    """Run the named parts and yield their rows, deleting each part's data before the next."""
    for name in names:
        say(f"--- {name}")
        yield from PARTS[name](Folders(root / name), plan)
        shutil.rmtree(root / name)


def main() -> int:
    arguments = parse_arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # Stop the members before exiting.
    print(f"{machine()}\n\n{HEAD}", flush=True)
    reached = True
    root = Path(tempfile.mkdtemp(prefix="raftos-bench-", dir=arguments.dir))
    try:
        plan = QUICK if arguments.quick else Plan()
        for row in run_parts(arguments.only or list(PARTS), root, plan):
            print(line(row), flush=True)  # Flush, so that a later failure loses no results.
            reached = reached and row.reached is not False
    finally:
        shutil.rmtree(root, ignore_errors=True)
    return 0 if reached else 1


if __name__ == "__main__":
    sys.exit(main())
