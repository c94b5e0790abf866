"""A snapshot's CPU time against the last release, and a backup's time beside `etcdctl snapshot save`."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil

from bench.files.contents import timed
from bench.harness.etcd import Etcd
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.large_state import Shape, start_with
from bench.harness.raftos_cluster import Raftos
from bench.steady import VALUE_BYTES, snapshot, wait_until_quiet
from tests.compat.releases import RELEASED, build


def snapshot_cpu_s(cluster: Raftos) -> list[float]:
    """What one snapshot of the leader costs each member, the leader first."""
    make = snapshot(cluster)
    members = [psutil.Process(pid) for pid in cluster.pids()]
    before = [sum(each.cpu_times()[:2]) for each in members]
    make()
    wait_until_quiet(cluster)
    return [sum(each.cpu_times()[:2]) - start_s for each, start_s in zip(members, before, strict=True)]


def cpu(folder: Path, keys: int, rounds: int, old_python: str | None) -> Iterator[Row]:
    old_python = old_python or str(build(RELEASED[-1], folder / "release").bin / "python")
    shape = Shape(keys, 256)
    with closing(Raftos(folder / "new")) as new, closing(Raftos(folder / "old", old_python)) as old:
        start_with(new, shape, 3)
        start_with(old, shape, 3)
        turns = [(snapshot_cpu_s(new), snapshot_cpu_s(old)) for _ in range(rounds)]
    for who, count in (("its member", 1), ("all three members", 3)):
        ours_s, before_s = (median([sum(each[:count]) for each in side]) for side in zip(*turns, strict=True))
        what = f"CPU time of a snapshot of {keys:,} keys on {who}, against the last release"
        yield Row(what, ours_s, "s", before_s, 0.7, at_most=True)


def backup(folder: Path, size_gib: float) -> Iterator[Row]:
    """Each has one member. etcd sends its file as it is, and raftos copies and verifies its state first."""
    shape = Shape(int(size_gib * 2**30) // VALUE_BYTES, VALUE_BYTES)
    with closing(Etcd(folder / "etcd", members=1)) as peer:
        peer.start()
        peer.fill(*shape)
        os.sync()
        command = [
            "etcdctl",
            "--endpoints",
            peer.endpoints[0],
            "snapshot",
            "save",
            str(folder / "etcd" / "saved"),
        ]
        peer_s = timed(lambda: subprocess.run(command, check=True, capture_output=True))
    shutil.rmtree(folder / "etcd")
    with closing(Raftos(folder / "home")) as ours:
        start_with(ours, shape)
        ours_s = timed(lambda: ours.cli("backup", "create", str(folder / "backup")))
    yield Row(
        f"a backup of {size_gib:g} GiB, against `etcdctl snapshot save`", ours_s, "s", peer_s, at_most=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("cpu", "backup"))
    parser.add_argument("--keys", type=int, default=1_000_000, help="for cpu")
    parser.add_argument("--rounds", type=int, default=3, help="for cpu")
    parser.add_argument("--old-python", help="for cpu: an interpreter that has the last release installed")
    parser.add_argument("--gib", type=float, default=2.0, help="for backup")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory(prefix="raftos-snapshots-") as folder:
        if arguments.part == "cpu":
            rows = list(cpu(Path(folder), arguments.keys, arguments.rounds, arguments.old_python))
        else:
            rows = list(backup(Path(folder), arguments.gib))
    print(HEAD, *map(line, rows), sep="\n")
    sys.exit(any(row.reached is False for row in rows))


if __name__ == "__main__":
    main()
