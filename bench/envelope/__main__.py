"""Tries each kind of stored object at a tenth of its limit and at the limit: `python -m bench.envelope`.

Each kind gets three new members, an agent with a task, and a lock with a TTL of 5 s. `everything` stores a
tenth of every limit at once. The figures are the leader's. A failover lasts from its death until a new task
has run. Ratios are against an empty cluster, with a target of 3 apart from agents' heartbeats.

Exits 1 after an error, an election, a lost task or lock, or a slow or unclear rejection past a limit.

With --maintenance, it instead backs up, compacts, joins and restores one member of each given size.
"""

from __future__ import annotations

import argparse
import gc
import sys
import traceback
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.envelope import maintenance
from bench.envelope.fill import Filler
from bench.envelope.kinds import KINDS, Kind
from bench.envelope.measure import Figures, Meter
from bench.envelope.stage import Stage, new_stage
from bench.harness.figures import parse_when_idle

HEAD = (
    "| kind | size | idle CPU, % | write p99, ms | MiB | longest pause, ms at most | /metrics, ms "
    "| listing, ms | failover, ms | elections | lost tasks | lost locks | |\n" + "|---" * 13 + "|"
)


class Filled(NamedTuple):
    size: str
    kinds: list[Kind]
    is_correct: bool = True
    note: str = ""


async def fill_one(stage: Stage, kind: Kind, seconds: float) -> AsyncIterator[Filled]:
    filler = Filler(stage, kind, seconds)
    for wanted in (kind.limit // 10, kind.limit):
        is_reached = await filler.fill(wanted)
        size = f"{await filler.size():,}"
        if not is_reached:
            yield Filled(size, [kind], note=f"out of time or disk space before {kind.limit:,}")
            return
        if wanted < kind.limit or not kind.is_enforced:
            yield Filled(size, [kind])
            continue
        outcome = await filler.exceed()
        if kind.quota:  # The measurement writes a key and submits a task.
            await stage.admin.quota.set(kind.quota, 2 * kind.limit)
        yield Filled(size, [kind], *outcome)


async def fill_everything(stage: Stage, seconds: float) -> Filled:
    """Bytes go last, because every other kind adds some."""
    short = []
    for name, kind in sorted(KINDS.items(), key=lambda item: item[0] == "bytes"):
        filler = Filler(stage, kind, seconds)
        if not await filler.fill(kind.limit // 10):
            short.append(f"only {await filler.size():,} {name}")
    return Filled("a tenth", list(KINDS.values()), note=", ".join(short))


async def sizes(stage: Stage, name: str, seconds: float) -> AsyncIterator[Filled]:
    if name in KINDS:
        async for filled in fill_one(stage, KINDS[name], seconds):
            yield filled
    else:
        yield await fill_everything(stage, seconds) if name == "everything" else Filled("0", [])


class Table:
    """Its first row is the baseline of the ratios."""

    def __init__(self, logs: Path | None) -> None:
        self._logs = logs
        self._empty: Figures | None = None
        self.has_failed = False

    async def add(self, name: str, seconds: float) -> None:
        async with new_stage(self._logs / name if self._logs else None) as stage:
            meter = Meter(stage, (await stage.admin.status()).term)
            async for filled in sizes(stage, name, seconds):
                self._print(name, filled, await meter.measure(filled.kinds))

    def _print(self, name: str, filled: Filled, found: Figures) -> None:
        empty = self._empty = self._empty or found
        has_failed = bool(found.elections or found.lost_tasks or found.lost_locks or not filled.is_correct)
        self.has_failed |= has_failed
        ratios = [
            f"{ours:.1f} ({ours / base:.1f} x)" for ours, base in zip(found[:2], empty[:2], strict=True)
        ]
        cells = [name, filled.size, *ratios, *(f"{each:,.0f}" for each in found[2:])]
        print("|", " | ".join([*cells, "**failed** " * has_failed + filled.note]), "|", flush=True)


def main() -> None:
    names = [*KINDS, "everything"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", nargs="+", action="extend", choices=names, metavar="KIND", help=", ".join(names)
    )
    parser.add_argument("--fill-seconds", type=float, default=600, help="the longest time to add one kind")
    parser.add_argument("--logs", type=Path, help="keep the nodes' logs in this directory")
    parser.add_argument(
        "--maintenance",
        nargs="+",
        type=maintenance.shape,
        metavar="SIZE",
        help="such as 7.5GiB, or 10000000 for keys",
    )
    arguments = parse_when_idle(parser)
    if arguments.maintenance:
        maintenance.run(arguments.maintenance)
        return
    table = Table(arguments.logs)
    gc.freeze()
    print(HEAD, flush=True)
    uvloop.run(table.add("empty", 0))
    for name in arguments.only or names:
        try:
            uvloop.run(table.add(name, arguments.fill_seconds))
        except Exception as error:  # noqa: BLE001 - the other kinds still run
            traceback.print_exc()
            print(f"| {name} {'| ' * 12}**failed** {error!r} |", flush=True)
            table.has_failed = True
    sys.exit(int(table.has_failed))


if __name__ == "__main__":
    main()
