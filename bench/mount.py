"""CPU of transfers through `fs mount`, as ratios to the SDK: `python -m bench.mount [MEGABYTES]`."""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import psutil

from bench.contents import cpu_time_s, make_random_file
from bench.figures import parse_when_idle
from bench.raftos_cluster import Raftos
from raftos.client import Client

ROUNDS = 3
TARGETS = {"write": 3.0, "read": 2.5}


def wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the mount or the replicas are not ready")
        time.sleep(0.2)


def run_round(client: Client, pids: list[int], folder: Path, size_bytes: int) -> dict[str, float]:
    """The ratios of CPU time, summed over this process, rclone and the members."""

    def measure(transfer: Callable[..., object], source: object, target: object) -> float:
        before_s = cpu_time_s(pids)
        transfer(source, target)
        used_s = cpu_time_s(pids) - before_s
        wait(lambda: client.files.fsck().clean)
        return used_s

    local, mounted = folder / "local", folder / "mount" / "file"
    put_s = measure(client.files.put, "/data/sdk", make_random_file(local, size_bytes))
    write_s = measure(shutil.copyfile, make_random_file(local, size_bytes), mounted)
    get_s = measure(client.files.get, "/data/file", local)
    read_s = measure(shutil.copyfile, mounted, local)
    return {"write": write_s / put_s, "read": read_s / get_s}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("megabytes", type=int, nargs="?", default=200)
    size_bytes = parse_when_idle(parser).megabytes * 10**6
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        cluster.cli("fs", "mkdir", "/data")
        os.environ["RAFTOS_HOME"] = str(home)
        (directory := Path(name) / "mount").mkdir()
        command = [str(Path(sys.executable).with_name("raftos")), "fs", "mount", "/data", str(directory)]
        with Client() as client, subprocess.Popen(command) as mount:
            try:
                wait(directory.is_mount)
                [rclone] = psutil.Process(mount.pid).children()
                pids = [os.getpid(), mount.pid, rclone.pid, *cluster.pids()]
                rounds = [run_round(client, pids, Path(name), size_bytes) for _ in range(ROUNDS)]
            finally:
                mount.terminate()
    for kind, target in TARGETS.items():
        ratio = statistics.median(each[kind] for each in rounds)
        print(f"{kind}: {ratio:.2f} x the SDK's CPU (target: at most {target})")


if __name__ == "__main__":
    main()
