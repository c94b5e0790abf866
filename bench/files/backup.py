"""CPU and client memory of backups, as ratios to `fs get`: `python -m bench.files.backup [GIGABYTES]`."""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import psutil

from bench.files.contents import cpu_time_s, make_random_file
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from tests.compat.releases import CURRENT, Installation, build

FILE_BYTES = 10**9
REPLICATION_S = 300
UNCHECKED = "69f7414"
"""The last release that does not check the state of a backup."""
ROUNDS = 3
FILL = """
import sys
from concurrent.futures import ThreadPoolExecutor
from raftos import Client
with Client(timeout_s=60) as client, ThreadPoolExecutor(64) as pool:
    list(pool.map(lambda number: client.kv.put(f"key/{number}", b"%100d" % number), range(int(sys.argv[1]))))
"""


def measure(cluster: Raftos, home: Path, *arguments: str) -> tuple[float, float]:
    """CPU seconds of client and members together, and the client's peak memory in MiB."""
    pids = cluster.pids()
    before_s = cpu_time_s(pids)
    command = [str(Path(sys.executable).with_name("raftos")), *arguments]
    environment = {**os.environ, "RAFTOS_HOME": str(home)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise RuntimeError(f"{' '.join(command)} failed")
    return usage.ru_utime + usage.ru_stime + cpu_time_s(pids) - before_s, usage.ru_maxrss / 1024


def store(cluster: Raftos, file: Path, size_bytes: int) -> None:
    """Store random bytes and wait for all replicas, so that repair does not count as backup."""
    cluster.cli("fs", "put", str(make_random_file(file, size_bytes)), f"/data/{file.name}")
    file.unlink()
    wait_for_replicas(cluster)


def wait_for_replicas(cluster: Raftos) -> None:
    for _ in range(REPLICATION_S):
        with suppress(RuntimeError):
            cluster.cli("fs", "fsck")
            return
        time.sleep(1)
    raise TimeoutError("the file was not replicated")


def backup_cpu_s(installation: Installation, home: Path, keys: int, file: Path) -> float:
    """The least CPU seconds of client and members for a full backup of keys and a file."""

    def used_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime + cpu_time_s(pids)

    installation.cli("dev", "start", "--detach", home=home)
    try:
        pids = [
            each.pid for each in psutil.process_iter(["cmdline"]) if str(home) in str(each.info["cmdline"])
        ]
        installation.run("python", "-c", FILL, keys, home=home, timeout_s=3600)
        installation.cli("fs", "put", file, "/data/file", home=home, timeout_s=3600)
        for _ in range(REPLICATION_S):
            if not installation.run("raftos", "fs", "fsck", home=home, check=False).returncode:
                break
            time.sleep(1)
        costs = []
        # Releases before 0.12.0, which this also measures, start any target without the option.
        usage = installation.cli("backup", "create", "--help", home=home)
        declared = ["--new-target"] if "--new-target" in usage else []
        for number in range(ROUNDS):
            installation.cli("kv", "put", "round", number, home=home)  # Else a member reuses its snapshot.
            before_s = used_s()
            installation.cli(
                "backup", "create", home / f"target-{number}", *declared, home=home, timeout_s=3600
            )
            costs.append(used_s() - before_s)
        return min(costs)
    finally:
        installation.cli("dev", "stop", "--purge", home=home, check=False)


def compare_with_release(keys: int, megabytes: int) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        file = make_random_file(folder / "file", megabytes * 10**6)
        old_s = backup_cpu_s(build(UNCHECKED, folder / "release"), folder / "old", keys, file)
        new_s = backup_cpu_s(CURRENT, folder / "new", keys, file)
    print(
        f"verified backup of {keys} keys and {megabytes} MB: {new_s:.2f} s of CPU, "
        f"{new_s / old_s:.2f} x {UNCHECKED} (target: at most 1.5)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gigabytes", type=int, nargs="?", default=1)
    parser.add_argument("--keys", type=int, default=200_000, help=f"for the comparison with {UNCHECKED}")
    parser.add_argument("--megabytes", type=int, default=100, help=f"for the comparison with {UNCHECKED}")
    arguments = parse_when_idle(parser)
    compare_with_release(arguments.keys, arguments.megabytes)
    if not (count := arguments.gigabytes):
        return
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        for number in range(count):
            store(cluster, home / str(number), FILE_BYTES)
        get_s, _ = measure(cluster, home, "fs", "get", "-r", "/data", f"{name}/got")
        subprocess.run(["rm", "-r", f"{name}/got"], check=True)
        full_s, memory_mib = measure(cluster, home, "backup", "create", f"{name}/target")
        store(cluster, home / "new", count * FILE_BYTES // 100)
        next_s, _ = measure(cluster, home, "backup", "create", f"{name}/target")
    print(f"{count} GB: fs get {get_s:.2f} s, backup {full_s:.2f} s of CPU ({full_s / get_s:.2f} x)")
    print(f"after 1 % new data: {next_s:.2f} s ({next_s / full_s:.2f} x the full backup)")
    print(f"peak memory of the client: {memory_mib:.0f} MiB")


if __name__ == "__main__":
    main()
