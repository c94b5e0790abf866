"""The downtime and memory of a volume's move, as an ordinary user: `python -m bench.compute.volume_move`.

The volume is one file of random bytes. After the first copy, 1 % of its 8 KiB pages change, chosen at random.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
import time
from contextlib import closing
from pathlib import Path

from bench.harness.figures import parse_when_idle
from tests.cluster.harness.team_hosts import TeamHosts

PAGE_BYTES = 8_192


def write_pages(path: Path, pages: list[int]) -> None:
    with path.open("r+b") as file:
        for page in pages:
            os.pwrite(file.fileno(), os.urandom(PAGE_BYTES), page * PAGE_BYTES)
        os.fsync(file)


def measure(team: TeamHosts, size_bytes: int) -> None:
    team.run("ann", "service run ann--db --volume data --node b --drain 0 --wait -- sleep infinity")
    (path := team.volumes("b")[0] / "data/table").touch()
    write_pages(path, pages := list(range(size_bytes // PAGE_BYTES)))
    with team.client() as ann:
        ann.volumes.move("data", "c")
        began: dict[str, float] = {}
        tasks = set()
        while (move := ann.volumes.transfers()[-1]).steps or not ann.services.show("ann--db").healthy:
            if (step := next(iter(move.steps), "start")) not in began:
                began[step] = time.monotonic()
                write_pages(
                    path, random.Random(0).sample(pages, len(pages) // 100)
                ) if step == "download" else None
            tasks.add(move.task)
            time.sleep(0.1)
        now_s = time.monotonic()
        ann.volumes.wait(move)
        peak = max(ann.tasks.show(task).usage.peak_memory for task in tasks - {""})
    whole_s = now_s - min(began.values())
    down_s = now_s - began.get("stop", began["upload_rest"])
    print(", ".join(f"{step} at {whole_s - now_s + at_s:.1f} s" for step, at_s in began.items()))
    print(
        f"down for {down_s:.1f} of {whole_s:.1f} s: {down_s / whole_s:.2f} (target: 0.25); "
        f"{peak >> 20} MiB (target: 200)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1_908, help="the volume's size")
    size_bytes = parse_when_idle(parser).mib << 20
    with tempfile.TemporaryDirectory() as name, closing(TeamHosts(Path(name))) as team:
        team.set_up("a", "b", "c")
        measure(team, size_bytes)


if __name__ == "__main__":
    main()
