"""The survey's areas, and the loop that runs each on a new cluster."""

from __future__ import annotations

import math
import shutil
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from bench.harness.figures import Row
from bench.survey import (
    backup,
    chat,
    commands,
    files,
    find,
    fsspec_files,
    jobs,
    keys,
    ledger,
    locks,
    logs,
    mount,
    objects,
    queue,
    results,
    services,
    sync,
    tasks,
    teams,
    watches,
)
from bench.survey.lab import Lab, open_lab


class Area(NamedTuple):
    rows: Callable[[Lab], Iterator[Row]]
    programs: Sequence[str] = ()
    agents: int = 0
    """The isolated agents that run its tasks."""


AREAS = {
    "commands": Area(commands.rows, ["etcd", "etcdctl"], agents=1),
    "keys": Area(keys.rows, ["etcd", "etcdctl", "go"]),
    "locks": Area(locks.rows, ["etcd", "etcdctl", "go"]),
    "watches": Area(watches.rows, ["etcd", "go"]),
    "queue": Area(queue.rows),
    "ledger": Area(ledger.rows),
    "chat": Area(chat.rows),
    "tasks": Area(tasks.rows, agents=3),
    "logs": Area(logs.rows, agents=3),
    "jobs": Area(jobs.rows, agents=3),
    "results": Area(results.rows, agents=3),
    "teams": Area(teams.rows, agents=3),
    "services": Area(services.rows, agents=3),
    "files": Area(files.rows, ["rsync"]),
    "objects": Area(objects.rows, ["weed", "rclone"]),
    "fsspec": Area(fsspec_files.rows),
    "mount": Area(mount.rows, ["rclone", "fusermount3"]),
    "sync": Area(sync.rows, ["rsync"]),
    "find": Area(find.rows),
    "backup": Area(backup.rows, ["restic"]),
}


def require_programs(names: Sequence[str]) -> None:
    """Exit if a program that these areas run is not installed."""
    missing = {program for name in names for program in AREAS[name].programs if not shutil.which(program)}
    if missing:
        sys.exit(f"missing: {', '.join(sorted(missing))}; see bench/README.md")


def rows(root: Path, names: Sequence[str], *, is_quick: bool) -> Iterator[Row]:
    """Yield the rows of these areas. An error or a wrong result ends its area, with a missed bound."""
    for name in names:
        began_s = time.perf_counter()
        try:
            with open_lab(root / name, agents=AREAS[name].agents, is_quick=is_quick) as lab:
                for row in AREAS[name].rows(lab):
                    wanted = None if is_quick else row.wanted  # The bounds do not hold for tiny inputs.
                    yield replace(row, what=f"{name}: {row.what}", wanted=wanted)
        except Exception as error:  # noqa: BLE001 - the other areas still give their figures
            traceback.print_exc()
            yield Row(f"{name}: failed", math.nan, "", wanted=0, note=type(error).__name__)
        shutil.rmtree(root / name, ignore_errors=True)
        print(f"{name} took {time.perf_counter() - began_s:.0f} s", file=sys.stderr, flush=True)
