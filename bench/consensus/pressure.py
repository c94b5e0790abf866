"""What a busy client, a slow disk or an outage costs other users: `python -m bench.consensus.pressure`.

Each run has a new cluster of three with default settings. The bystanders are six tasks, a singleton, a
service, a held lock, and a light client that writes every 50 ms. Exits 1 if a bound or a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.harness import pressure_loads as loads
from bench.harness.bystanders import is_alive, start_sleepers
from bench.harness.cpu_limit import cpu_limit
from bench.harness.etcd import Etcd
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle, percentile
from bench.harness.flood import repeat
from bench.harness.pressure_loads import Stage
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient, Client
from raftos.errors import RaftosError

MAX_MEMORY_MIB = 350
MAX_UNKNOWN_PERCENT = 0.1
MIN_RECOVERY = 0.7
"""The rate after the load against that of a control cluster, which has had no load."""
RECOVERY_S = 2.0
PROBE_S = 0.2
PROBE_TURNS = 6
PROBE_IN_FLIGHT = 64
QUIET_S = 1.5
QUIET_TRIES = 40
Access = tuple[list[str], str]
FAILURES = (RaftosError, RuntimeError, OSError, subprocess.SubprocessError)


@dataclass(frozen=True)
class Scenario:
    load: Callable[[Stage], None]
    on_etcd: bool = False
    may_reject: bool = False
    """Whether calls of the load may fail, though never as `no_quorum` or `unreachable`."""
    min_elections: int = 0
    max_elections: int = 0
    is_outage: bool = False
    """The bystanders use `--on-disconnect pause` if the members have it, and light writes may fail."""
    leaves_work: bool = False
    """Its tasks still run after the load, so the rate afterwards has no bound."""


SCENARIOS = {
    "idle": Scenario(loads.idle),
    "cpu-task": Scenario(lambda s: loads.busy_task(s, 128, ":")),
    "disk-task": Scenario(loads.disk_task, on_etcd=True),
    "writes": Scenario(lambda s: loads.flood(s, "put", 2, 256), on_etcd=True),
    "many-writers": Scenario(lambda s: loads.flood(s, "put", 16, 2_000), on_etcd=True, may_reject=True),
    "gather": Scenario(lambda s: loads.flood(s, "put", 1, 200_000, once=True)),
    "large-values": Scenario(lambda s: loads.flood(s, "put", 2, 2, 1_000_000)),
    "many-large-values": Scenario(lambda s: loads.flood(s, "put", 24, 8, 1_000_000), may_reject=True),
    "listings": Scenario(loads.listings, may_reject=True),
    "submissions": Scenario(lambda s: loads.flood(s, "submit", 4, 256), may_reject=True, leaves_work=True),
    "array": Scenario(lambda s: loads.array(s, 500_000)),
    "uploads": Scenario(lambda s: loads.flood(s, "file", 8, 4, 16_000_000)),
    "http-flood": Scenario(lambda s: loads.flood(s, "http", 2, 3_000), may_reject=True),
    "rclone-flood": Scenario(lambda s: loads.rclone_flood(s, 512)),
    "etcd-flood": Scenario(lambda s: loads.go_flood(s, 8_000), on_etcd=True, may_reject=True),
    "etcd-delete": Scenario(lambda s: loads.etcd_delete(s, 200_000), on_etcd=True),
    "etcd-expiry": Scenario(lambda s: loads.etcd_expiry(s, 200_000), on_etcd=True),
    "quorum-outage": Scenario(lambda s: loads.quorum_outage(s, 8), max_elections=2, is_outage=True),
    "slow-leader-disk": Scenario(
        lambda s: loads.slow_syncs(s, 300, 1), on_etcd=True, min_elections=1, max_elections=1
    ),
    "slow-disks": Scenario(lambda s: loads.slow_syncs(s, 700), on_etcd=True),
    "stalled-disks": Scenario(lambda s: loads.slow_syncs(s, 2_000), on_etcd=True),
}


class Run:
    """The figures of one run. etcd has no tasks, lock or recovery figure."""

    def __init__(self, stage: Stage, elections: int) -> None:
        self.elections = elections
        self.elapsed_s = stage.elapsed_s
        self.ok_per_s = stage.outcomes["ok"] / stage.elapsed_s
        self.errors = {code: count for code, count in stage.outcomes.items() if code != "ok"}
        self.unknown_percent = 100 * stage.outcomes["outcome_unknown"] / max(1, stage.outcomes.total())
        self.p50_ms, self.p99_ms = (percentile(stage.writes.latencies_ms, each) for each in (50, 99))
        self.light_failures = dict(stage.writes.failures)
        self.peak_mib = max(map(peak_mib, stage.pids))
        self.killed = 0
        self.is_lock_lost = False
        self.recovery: float | None = None

    def __str__(self) -> str:
        parts = [
            f"elections {self.elections}",
            f"{self.ok_per_s:,.0f} ok/s for {self.elapsed_s:.0f} s",
            f"errors {self.errors or 0}",
            f"unknown {self.unknown_percent:.2f} %",
            f"light p50 {self.p50_ms:.0f} ms, p99 {self.p99_ms:.0f} ms, failed {self.light_failures or 0}",
            f"peak {self.peak_mib:.0f} MiB",
        ]
        if self.recovery is not None:
            parts[1:1] = [f"tasks killed {self.killed}", f"lock {'lost' if self.is_lock_lost else 'held'}"]
            parts.append(f"rate afterwards {self.recovery:.2f} x")
        return "; ".join(parts)

    def missed(self, scenario: Scenario) -> list[str]:
        forbidden = self.errors.keys() & {"no_quorum", "unreachable"} if scenario.may_reject else self.errors
        bounds = {
            f"at most {scenario.max_elections} elections": self.elections <= scenario.max_elections,
            "a new leader": self.elections >= scenario.min_elections,
            "no task killed": not self.killed,
            "lock held": not self.is_lock_lost,
            f"no {' or '.join(sorted(forbidden))}": not forbidden,
            "some calls succeed": self.ok_per_s > 0 or not self.errors,
            f"under {MAX_UNKNOWN_PERCENT} % unknown": self.unknown_percent < MAX_UNKNOWN_PERCENT,
            "no failed light write": scenario.is_outage or not self.light_failures,
            f"at most {MAX_MEMORY_MIB} MiB": self.peak_mib <= MAX_MEMORY_MIB,
            f"{MIN_RECOVERY} x afterwards": scenario.leaves_work or (self.recovery or 0) >= MIN_RECOVERY,
        }
        return [bound for bound, is_met in bounds.items() if not is_met]


def peak_mib(pid: int) -> float:
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    if found is None:
        raise RuntimeError(f"the member with process id {pid} has exited")
    return int(found[1]) / 1024


async def probe(client: AsyncClient) -> tuple[int, float]:
    began_s = time.monotonic()
    outcomes = await repeat(lambda n: client.kv.put(f"probe/{n}", "x"), PROBE_IN_FLIGHT, PROBE_S)
    return outcomes["ok"], time.monotonic() - began_s


async def rate_against(own: Access, control: Access) -> float:
    """Compare the rates of a normal load in short turns, because a machine's speed changes within seconds."""
    async with (
        AsyncClient(own[0], token=own[1]) as first,
        AsyncClient(control[0], token=control[1]) as second,
    ):
        turns = [(*await probe(first), *await probe(second)) for _ in range(PROBE_TURNS)]
    count, spent_s, control_count, control_s = map(math.fsum, zip(*turns, strict=True))
    return (count / spent_s) / (control_count / control_s)


@contextmanager
def control_cluster(folder: Path, given: argparse.Namespace) -> Iterator[Access]:
    with closing(Raftos(folder, given.member_python)) as cluster, ExitStack() as stack:
        for setting, value in (("SNAPSHOT_LOG_BYTES", 2**40), ("SCAN_INTERVAL_MS", 0)):
            cluster.set_variable(f"RAFTOS_{setting}", str(value))  # Background work would lower the bar.
        cluster.start()
        for pid in cluster.pids() if given.half_core else ():
            stack.enter_context(cpu_limit(pid, 0.5))
        yield [node.endpoint for node in cluster.nodes()], cluster.cli("token", "show").strip()


def new_stage(stack: ExitStack, folder: Path, pids: list[int], url: str, given: argparse.Namespace) -> Stage:
    for pid in pids if given.half_core else ():
        stack.enter_context(cpu_limit(pid, 0.5))
    return Stage(folder, pids, url, given.seconds, given.scale, given.client_python)


def wait_until_quiet(client: Client) -> None:
    """Wait for a new cluster to assign its placement groups, since a write would queue behind those syncs."""
    previous = None
    for _ in range(QUIET_TRIES):
        indexes = [node.applied_index for node in client.status().nodes]
        if indexes == previous:
            return
        previous = indexes
        time.sleep(QUIET_S)
    raise TimeoutError(f"the idle cluster still writes log entries after {QUIET_TRIES * QUIET_S:g} s")


def run_raftos(scenario: Scenario, folder: Path, given: argparse.Namespace) -> Run:
    with closing(Raftos(folder, given.member_python)) as cluster, ExitStack() as stack:
        cluster.set_variable("RAFTOS_ETCD_OPEN", "true")
        cluster.start("--etcd")
        pauses = scenario.is_outage and "--on-disconnect" in cluster.cli("task", "submit", "--help")
        sleepers = start_sleepers(cluster, folder / "pids", ["--on-disconnect=pause"] if pauses else [])
        nodes = cluster.nodes()
        token = cluster.cli("token", "show").strip()
        endpoints = [node.endpoint for node in nodes]
        listener = json.loads((folder / "dev/data" / nodes[0].name / "member.json").read_text())[
            "etcd_listen"
        ]
        stage = new_stage(stack, folder, [node.pid for node in nodes], f"http://{listener}", given)
        stage.raftos = cluster
        stage.client = stack.enter_context(Client(endpoints, token=token))
        stage.variables = {
            "RAFTOS_HOME": str(folder), "RAFTOS_ENDPOINTS": ",".join(endpoints), "RAFTOS_TOKEN": token
        }  # fmt: skip
        holder = stack.enter_context(Client(endpoints, token=token))
        observer = stack.enter_context(Client(endpoints, token=token, timeout_s=60))
        wait_until_quiet(observer)
        lock = holder.lock("bystander").acquire()  # Its loss is a result, so it must not raise.
        term = observer.status().term
        scenario.load(stage)
        time.sleep(RECOVERY_S)
        recovery = asyncio.run(rate_against((endpoints, token), given.control))
        run = Run(stage, observer.status().term - term)
        run.killed = sum(not is_alive(each) for each in sleepers)
        run.is_lock_lost = lock.lost
        run.recovery = recovery
        return run


def run_etcd(scenario: Scenario, folder: Path, given: argparse.Namespace) -> Run:
    with closing(Etcd(folder)) as cluster, ExitStack() as stack:
        cluster.start()
        leader = cluster.leader()
        pids = cluster.pids()
        stage = new_stage(stack, folder, pids[leader:] + pids[:leader], cluster.endpoints[leader], given)
        term = int(stage.etcd("maintenance/status")["raftTerm"])
        scenario.load(stage)
        return Run(stage, int(stage.etcd("maintenance/status")["raftTerm"]) - term)


def measure(name: str, folder: Path, given: argparse.Namespace, *, on_etcd: bool) -> Run | None:
    """Run a scenario and print its line. Returns None if it could not be completed."""
    try:
        run = (run_etcd if on_etcd else run_raftos)(SCENARIOS[name], folder, given)
    except FAILURES as error:
        print(f"{folder.name}: FAILED: {error!r}", flush=True)
        return None
    finally:
        for log in [*folder.glob("dev/data/*/member.log"), *folder.glob("*.log")] if given.logs else ():
            (given.logs / folder.name).mkdir(parents=True, exist_ok=True)
            shutil.copy(log, given.logs / folder.name / (log.name if on_etcd else f"{log.parent.name}.log"))
        shutil.rmtree(folder, ignore_errors=True)
    missed = [] if on_etcd else run.missed(SCENARIOS[name])
    print(f"{folder.name}: {run}" + (f"; MISSED: {', '.join(missed)}" if missed else ""), flush=True)
    return run


def targets(ours: dict[str, list[Run]], etcd: dict[str, list[Run]]) -> Iterator[Row]:
    """Yield the ratios whose scenarios were run, from the medians of their runs."""

    def middle(runs: list[Run], figure: str) -> float:
        return median([getattr(run, figure) for run in runs])

    for what, figure, unit, wanted in (
        ("successful writes with 32,000 in flight, against 512", "ok_per_s", "/s", 0.7),
        ("the light client's p99 beside 32,000, against 512", "p99_ms", "ms", 3.0),
    ):
        pairs = [
            [middle(side[name], figure) for name in ("many-writers", "writes") if side[name]]
            for side in (ours, etcd)
        ]
        if len(pairs[0]) == 2:
            note = f"etcd: {pairs[1][0] / pairs[1][1]:.2f} x" if len(pairs[1]) == 2 else ""
            yield Row(what, pairs[0][0], unit, pairs[0][1], wanted, at_most=unit == "ms", note=note)
    if ours["slow-disks"] and etcd["slow-disks"]:
        own, peer = (middle(side["slow-disks"], "p50_ms") for side in (ours, etcd))
        yield Row("a write with 700 ms syncs, against etcd", own, "ms", peer, 0.6, at_most=True)


def scenario_name(text: str) -> str:
    if text not in SCENARIOS:
        raise argparse.ArgumentTypeError(f"choose from {', '.join(SCENARIOS)}")
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("scenarios", nargs="*", type=scenario_name, help=f"default: all of {', '.join(SCENARIOS)}")
    add("--repeat", type=int, default=1, metavar="N", help="runs of each scenario")
    add("--seconds", type=float, default=20.0, metavar="N", help="the duration of a load")
    add("--scale", type=float, default=1.0, help="a factor on the numbers of clients, calls, keys and tasks")
    add("--half-core", action="store_true", help="limit each member to half a core; needs root")
    add("--no-etcd", action="store_true", help="do not run etcd for comparison")
    add("--logs", type=Path, metavar="DIR", help="keep the members' logs there")
    add("--client-python", default=sys.executable, metavar="PATH", help="run the loads with its SDK")
    add("--member-python", default=sys.executable, metavar="PATH", help="run the members with its raftos")
    given = parse_when_idle(parser)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    ours: dict[str, list[Run]] = defaultdict(list)
    etcd: dict[str, list[Run]] = defaultdict(list)
    is_missed = False
    with (
        tempfile.TemporaryDirectory(prefix="pressure-") as root,
        control_cluster(Path(root, "control"), given) as given.control,
    ):
        for name in given.scenarios or SCENARIOS:
            for number in range(1, given.repeat + 1):
                if run := measure(name, Path(root, f"{name}.{number}"), given, on_etcd=False):
                    ours[name].append(run)
                is_missed |= run is None or bool(run.missed(SCENARIOS[name]))
                if given.no_etcd or not SCENARIOS[name].on_etcd:
                    continue
                if run := measure(name, Path(root, f"{name}.{number}.etcd"), given, on_etcd=True):
                    etcd[name].append(run)
    if rows := list(targets(ours, etcd)):
        print("", HEAD, *map(line, rows), sep="\n")
    sys.exit(int(is_missed or not all(row.reached for row in rows)))


if __name__ == "__main__":
    main()
