"""`python -m tests.simulation`: search for consensus bugs by seed.

python -m tests.simulation --seeds 200                 on a violation, print the seed and exit 1
python -m tests.simulation --seeds 60 --fresh          random seeds, which are printed first
python -m tests.simulation --seeds 9000 --seconds 600  as many seeds as fit in ten minutes
python -m tests.simulation --seeds 60 --members 5      override the seeds' cluster size
python -m tests.simulation --seed 17 --trace           one seed, printing every event
python -m tests.simulation --seeds 60 --without trim_held   disable a safeguard, to see what it prevents
python -m tests.simulation --seeds 60 --without 10     disable the fix for PySyncObj finding 10
python -m tests.simulation --without list              all findings and safeguards, with their tests
python -m tests.simulation --schedule bridge           one directed schedule; accepts --without
python -m tests.simulation --schedules                 every schedule, with and without its safeguard
"""

from __future__ import annotations

import argparse
import math
import os
import re
import sys
import time

from raftos.consensus.raft.guard import Rules
from tests.simulation.care import Care
from tests.simulation.plan import drawn
from tests.simulation.repairs import CARES, RULES, listing, nothing_to_leave_out, numbered
from tests.simulation.schedules import SCHEDULES, found, left_out
from tests.simulation.search import Settings, Summary, command, search, silence


def main() -> int:
    arguments = _parser().parse_args()
    _fix_hash_seed()
    silence()
    if arguments.without == "list":
        print(*listing(), sep="\n")
        return 0
    if arguments.schedules:
        return _run_all_schedules()
    if (name := arguments.without) is not None:
        if (repair := numbered(name)) is not None:
            if repair.name is None:
                print(nothing_to_leave_out(repair))
                return 0
            name = repair.name
        if name not in {*RULES, *CARES}:
            sys.exit(f"there is no repair or care {name!r}; see --without list")
        if arguments.schedule is None and (finding := found(name)):
            print(f"without {name}: the directed schedule found: {finding}")
            return 1
    rules, care = left_out(name) if name else (Rules(), Care())
    if arguments.schedule is not None:
        return _run_schedule(arguments.schedule, rules, care)
    settings = Settings(rules, care, arguments.members, arguments.trace)
    return _search(_seeds(arguments), settings, arguments, name)


def _run_schedule(schedule: str, rules: Rules, care: Care) -> int:
    """Run one directed schedule and print the result; return 1 on a violation, else 0."""
    violation = SCHEDULES[schedule].finding(rules, care)
    print(f"{schedule}: {violation or 'no violation'}")
    return 1 if violation else 0


def _run_all_schedules() -> int:
    """Run every directed schedule with and without its safeguard; return 1 on an unexpected result."""
    status = 0
    for title, schedule in SCHEDULES.items():
        guarded = schedule.finding(Rules(), Care())
        unguarded = schedule.finding(*left_out(schedule.about))
        is_right = (
            guarded is None and unguarded is not None and re.search(schedule.said, unguarded) is not None
        )
        print(f"{'right' if is_right else 'WRONG'}  {title}: {guarded or 'no violation'}")
        print(f"       without {schedule.about}: {unguarded or 'no violation'}", flush=True)
        status = status if is_right else 1
    return status


def _seeds(arguments: argparse.Namespace) -> list[int]:
    if arguments.seed is not None:
        return [arguments.seed]
    if not arguments.fresh:
        return list(range(arguments.start, arguments.start + arguments.seeds))
    seeds = [int.from_bytes(os.urandom(4), "big") for _ in range(arguments.seeds)]
    print("fresh seeds:", *seeds, flush=True)
    return seeds


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=20, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--fresh", action="store_true", help="draw the seeds now, and print them")
    parser.add_argument("--seconds", type=float, default=math.inf, help="begin no more seeds after so long")
    parser.add_argument("--members", type=int, choices=(1, 3, 5), help="else the seed decides")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="processes")
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--without", metavar="NAME|NUMBER|list", help="leave one repair or care out")
    parser.add_argument("--schedule", metavar="TITLE", choices=SCHEDULES, help="run a directed schedule")
    parser.add_argument("--schedules", action="store_true", help="run all of them, and what each is to find")
    return parser


def _fix_hash_seed() -> None:
    """Re-exec with a fixed hash seed, because the order of node sets depends on it (PySyncObj finding 28)."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        environment = os.environ | {"PYTHONHASHSEED": "0"}
        os.execve(sys.executable, [sys.executable, "-m", "tests.simulation", *sys.argv[1:]], environment)  # noqa: S606


def _search(seeds: list[int], settings: Settings, arguments: argparse.Namespace, without: str | None) -> int:
    began, summary, wrong = time.monotonic(), Summary(), False
    for outcome in search(seeds, settings, min(arguments.jobs, len(seeds))):
        if outcome.wrong:
            wrong = True
            print(f"seed {outcome.seed}: {outcome.wrong}", flush=True)
            print(f"  {drawn(outcome.seed, settings.members)}")
            print(f"  the same again: {command(outcome, settings, without)}")
        else:
            summary.add(outcome)
        if time.monotonic() - began > arguments.seconds:
            break
    for line in summary.lines():
        print(line)
    print(
        f"{summary.seeds} seeds in {time.monotonic() - began:.0f} s: "
        f"{'a violation' if wrong else 'no violation'}"
    )
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
