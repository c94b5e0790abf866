"""Whether speed stays steady: for a minute, with a cold page cache, and beside a snapshot or a scan."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.request import Request, urlopen

import psutil

from bench.claims import compare_rates
from bench.files.contents import timed
from bench.harness.figures import Load, Row, footprint, median, median_load, percentile
from bench.harness.large_state import Shape, start_with
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TeamEtcd, TeamRaftos
from raftos import Client

KEYS = 100_000
IN_FLIGHT = 256
COLD_S = 10.0
VALUE_BYTES = 65_536
LIGHT_PAUSE_S = 0.005
LIGHT_S = 10.0
SCAN_S = 20.0
SNAPSHOT_TIMEOUT_S = 60
BUSY_PERCENT = 15
MAX_BUSY_S = 300


def evict(folder: Path) -> None:
    """Drop the members' state files from the page cache, as a host with busy tasks does."""
    os.sync()
    for path in folder.glob("**/state/*.sqlite3*"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def written_bytes(pids: list[int]) -> int:
    return sum(psutil.Process(pid).io_counters().write_bytes for pid in pids)


def wait_until_quiet(cluster: Raftos) -> None:
    """Let the members finish a snapshot."""
    pids = cluster.pids()
    end_s = time.monotonic() + MAX_BUSY_S
    while footprint(pids, 2).cpu_percent > BUSY_PERCENT and time.monotonic() < end_s:
        pass
    os.sync()


def minute(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    """Each round has new clusters, and lasts long enough to include their snapshots."""
    loads: dict[str, list[Load]] = defaultdict(list)
    disk_bytes = []
    memory_mib = []
    for _ in range(rounds):
        with closing(TeamRaftos(fresh())) as ours:
            ours.start()
            loads["warm"].append(warm := ours.load("put", IN_FLIGHT, seconds, keys=KEYS).check())
            disk_bytes.append(written_bytes(ours.pids()) / (warm.ops_per_s * seconds))
            memory_mib.append(footprint(ours.pids(), 0.1).rss_mib)
            wait_until_quiet(ours)
            evict(ours.folder)
            loads["cold"].append(ours.load("put", IN_FLIGHT, min(COLD_S, seconds), keys=KEYS).check())
        os.sync()
        with closing(TeamEtcd(fresh())) as peer:
            peer.start()
            loads["etcd"].append(peer.load("put", IN_FLIGHT, seconds, keys=KEYS).check())
    warm, cold, etcd = (median_load(loads[name]) for name in ("warm", "cold", "etcd"))
    yield compare_rates("writes for a minute", loads["warm"], loads["etcd"])
    yield Row("the same after the state is evicted, against warm", cold.ops_per_s, "/s", warm.ops_per_s, 0.7)
    yield Row("their worst two seconds, against their mean", warm.worst_per_s, "/s", warm.ops_per_s, 0.5,
              note=f"etcd {etcd.worst_per_s / etcd.ops_per_s:.2f}")  # fmt: skip
    yield Row("all members' disk writes for one of them", median(disk_bytes) / 1000, "kB", at_most=True)
    yield Row("the largest member afterwards, memory", median(memory_mib), "MiB", wanted=170, at_most=True)


def confine(cluster: Raftos) -> None:
    """Give the leader one core, and the other members the rest."""
    first, *others = sorted(os.sched_getaffinity(0))
    for number, pid in enumerate(cluster.pids()):
        cores = ",".join(map(str, others if number and others else [first]))
        subprocess.run(["taskset", "-a", "-p", "-c", cores, str(pid)], check=True, stdout=subprocess.DEVNULL)


def snapshot(cluster: Raftos) -> Callable[[], None]:
    """Return a call that has the leader make a snapshot, and ends once that is on its disk."""
    cluster.cli("kv", "put", "first", "changed")
    headers = {"Authorization": f"Bearer {cluster.cli('token', 'show').strip()}"}
    leader = cluster.nodes()[0]
    has_progress = json.loads(cluster.cli("status", "-o", "json"))["nodes"][0]["version"] != "0.7.0"
    request = Request(f"{leader.endpoint}/v1/snapshot{'?progress=true' * has_progress}", headers=headers)

    def make() -> None:
        with urlopen(request, timeout=SNAPSHOT_TIMEOUT_S) as response:
            while has_progress and "size_bytes" not in (line := json.loads(response.readline())):
                if "error" in line:
                    raise RuntimeError(line["error"]["message"])

    return make


def light_p99_ms(cluster: Raftos, meanwhile: Callable[[], object]) -> float:
    """The p99 of a client that pauses between its writes to the leader, until `meanwhile` returns."""
    token = cluster.cli("token", "show").strip()
    times_ms = []
    with Client([cluster.nodes()[0].endpoint], token=token) as client, ThreadPoolExecutor() as threads:
        running = threads.submit(meanwhile)
        while not running.done():
            times_ms.append(1000 * timed(lambda: client.kv.put("light", b"x")))
            time.sleep(LIGHT_PAUSE_S)
        running.result()
    return percentile(times_ms, 99)


def started(cluster: Raftos, scan_interval_ms: int) -> Raftos:
    cluster.set_variable("RAFTOS_SCAN_INTERVAL_MS", str(scan_interval_ms))
    cluster.start()
    confine(cluster)
    return cluster


def large_state(folder: Path, size_bytes: int) -> Iterator[Row]:
    """`bench.snapshots` compares the snapshot itself with the last release's."""
    with closing(Raftos(folder)) as new:
        start_with(new, Shape(size_bytes // VALUE_BYTES, VALUE_BYTES), 3)
        confine(new)
        wait_until_quiet(new)
        quiet_ms = light_p99_ms(new, lambda: time.sleep(LIGHT_S))
        call = snapshot(new)
        began_s = time.monotonic()
        snapshot_ms = light_p99_ms(new, call)
        busy_s = time.monotonic() - began_s
        wait_until_quiet(new)
        # The first writes after a start can be slow, which would make the bounds meaningless.
        quiet_ms = min(quiet_ms, light_p99_ms(new, lambda: time.sleep(LIGHT_S)))
    with closing(started(Raftos(folder), scan_interval_ms=1_000)) as new:
        scan_ms = light_p99_ms(new, lambda: time.sleep(SCAN_S))
    what = f"a light client's p99 with {size_bytes / 2**30:.1f} GiB and the leader on one core, during"
    yield Row(f"{what} a snapshot", snapshot_ms, "ms", quiet_ms, 5, at_most=True, note=f"for {busy_s:.0f} s")
    yield Row(f"{what} a scan", scan_ms, "ms", quiet_ms, 5, at_most=True)
