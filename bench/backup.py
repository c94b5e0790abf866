"""CPU and client memory of backups, as ratios to `fs get`: `python -m bench.backup [GIGABYTES]`."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from bench.contents import made, processor_s
from bench.figures import parse_when_idle
from bench.raftos_cluster import Raftos

FILE_BYTES = 10**9
REPLICATION_S = 300


def measure(cluster: Raftos, home: Path, *arguments: str) -> tuple[float, float]:
    """CPU seconds of client and members together, and the client's peak memory in MiB."""
    pids = cluster.pids()
    before_s = processor_s(pids)
    command = [str(Path(sys.executable).with_name("raftos")), *arguments]
    environment = {**os.environ, "RAFTOS_HOME": str(home)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise RuntimeError(f"{' '.join(command)} failed")
    return usage.ru_utime + usage.ru_stime + processor_s(pids) - before_s, usage.ru_maxrss / 1024


def store(cluster: Raftos, file: Path, size_bytes: int) -> None:
    """Store random bytes and wait for all replicas, so that repair does not count as backup."""
    cluster.cli("fs", "put", str(made(file, size_bytes)), f"/data/{file.name}")
    file.unlink()
    wait_for_replicas(cluster)


def wait_for_replicas(cluster: Raftos) -> None:
    for _ in range(REPLICATION_S):
        with suppress(RuntimeError):
            cluster.cli("fs", "fsck")
            return
        time.sleep(1)
    raise TimeoutError("the file was not replicated")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gigabytes", type=int, nargs="?", default=1)
    arguments = parse_when_idle(parser)
    count = arguments.gigabytes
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
