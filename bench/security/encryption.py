"""CPU cost of encryption at rest, with three members on a loop-mounted ext4 image. Needs root."""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import patch

import psutil

from bench.files.contents import cpu_time_s, make_random_file
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Raftos

TARGETS = {"kv": 1.25, "files": 1.5}


def machine_cpu_s() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


def cost(cluster: Raftos, work: Callable[[], object]) -> tuple[float, float]:
    """CPU seconds of the members, and of the whole machine, which includes the client and kernel threads."""
    pids = cluster.pids()
    os.sync()
    members_s = cpu_time_s(pids)
    machine_s = machine_cpu_s()
    work()
    cluster.settle()
    os.sync()
    return cpu_time_s(pids) - members_s, machine_cpu_s() - machine_s


def measure(file: Path, keys: int, *, encrypted: bool) -> dict[str, tuple[float, float]]:
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        image = f"{name}/image"
        disk = Path(name) / "disk"
        disk.mkdir()
        subprocess.run(["mkfs.ext4", "-q", "-O", "encrypt", image, "16G"], check=True, capture_output=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", image, disk], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
        os.environ["RAFTOS_TASK_DIR"] = str(disk)
        if encrypted:
            key = {"RAFTOS_ENCRYPTION_KEY_COMMAND": f"echo {os.urandom(32).hex()}"}
            stack.enter_context(patch.dict(os.environ, key))
        cluster = stack.enter_context(closing(Raftos(disk / "home")))
        cluster.start()
        assert ("yes" in cluster.cli("encryption", "status")) == encrypted
        return {
            "kv": cost(cluster, lambda: cluster.fill(keys)),
            "files": cost(cluster, lambda: cluster.cli("fs", "put", str(file), "/file")),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=50_000)
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--rounds", type=int, default=1)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name:
        file = make_random_file(Path(name) / "file", arguments.megabytes * 10**6)
        rounds = [
            [measure(file, arguments.keys, encrypted=encrypted) for encrypted in (False, True)]
            for _ in range(arguments.rounds)
        ]
    for load, target in TARGETS.items():
        for index, scope in enumerate(("members", "machine")):
            plain_s, encrypted_s = (median([each[side][load][index] for each in rounds]) for side in (0, 1))
            print(
                f"{load}, CPU of the {scope}: {plain_s:.2f} s plain, {encrypted_s:.2f} s encrypted, "
                f"{encrypted_s / plain_s:.2f} x (target <= {target} x)"
            )


if __name__ == "__main__":
    main()
