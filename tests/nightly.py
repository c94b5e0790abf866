"""Runs the tests that are too slow for `tox`, in the named parts of `nightly.toml`.

    tox -e nightly                          run all parts
    tox -e nightly -- --gate                run the release gate
    tox -e nightly -- --gate --jobs 2       the same, with two parts at a time
    tox -e nightly -- --list                list the parts and their contents
    tox -e nightly -- faults networks       run these two parts
    tox -e nightly -- --commits main..HEAD  run the parts for what these commits changed
    tox -e changed                          the same with uncommitted changes, after their fast tests

A test marked `nightly` belongs to the part that lists its file, or else to `daemons`. A part is `green` only
if each of its commands ran to its end, tested something and passed. Otherwise the exit status is 1.
A part of the gate may skip no test, so that a missing program or permission cannot pass for a success.

Only the standard library is used, because CI lists the Debian packages outside any environment.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from tests import selection
from tests.compat.releases import RELEASED
from tests.selection import PARTS, PARTS_FILE, REST, ROOT, Part

FAST = "fast"
FAST_TESTS = ("pytest", "-m", "not nightly", "--no-skips", "-n", "2", "--dist", "loadfile")
TESTS = ("pytest", "-m", "nightly", "--no-loadscope-reorder")
GREEN, RED, INCOMPLETE = "green", "RED", "incomplete"
NO_TEST_RAN = 5
"""pytest's exit status. `conftest.py` also uses it if every test was skipped."""
TEARDOWN_S = 60
BACKGROUND_NICENESS = 19


def main(argv: Sequence[str] | None = None) -> int:
    arguments = parse(argv)
    parts = choose(arguments)
    required = {FAST, *arguments.require}
    planned = fit(parts, arguments.within, required)
    if arguments.list:
        for name, part in planned.items():
            print(f"{name:<13}{part.duration_s:>5} s  {part.about}")
        return 0
    if arguments.packages:
        print(*sorted({package for part in planned.values() for package in part.packages}))
        return 0
    deadline = time.monotonic() + arguments.within
    shared = {name: part for name, part in planned.items() if arguments.jobs > 1 and not part.alone}
    serial = {name: part for name, part in planned.items() if name not in shared}
    results: dict[str, tuple[str, float]] = {}
    for name, part in serial.items():
        began = time.monotonic()
        # Earlier parts may have taken longer than expected.
        if not results or name in required or began + part.duration_s <= deadline:
            verdict, took_s = results[name] = (
                run_part(name, part, arguments.seconds),
                time.monotonic() - began,
            )
            if arguments.record and verdict == GREEN and part is PARTS.get(name):
                record_duration(name, took_s)
    results |= run_concurrently(shared, arguments.jobs, arguments.seconds)
    print()
    for name, (verdict, took_s) in results.items():
        print(f"{name}: {verdict} after {took_s:.0f} s")
    if left_out := [name for name in parts if name not in results]:
        print("not run, for lack of time:", *left_out)
    elif not parts:
        print("no part covers these changes")
    return 0 if all(verdict == GREEN for verdict, _ in results.values()) else 1


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    arguments = parser.parse_args(argv)
    if unknown := {*arguments.parts, *arguments.require} - PARTS.keys():
        parser.error(f"there is no part {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    if arguments.gate and (
        arguments.parts or arguments.commits or arguments.changed or arguments.within < math.inf
    ):
        parser.error("--gate runs all of its parts, so it takes no PART, --commits, --changed or --within")
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if arguments.jobs > 1 and (arguments.record or arguments.within < math.inf):
        parser.error("durations are those of one part at a time, so --jobs takes no --record or --within")
    return arguments


def choose(arguments: argparse.Namespace) -> dict[str, Part]:
    """Return the parts that the arguments select, in the order in which they run."""
    first = {name: PARTS[name] for name in arguments.require}
    parts = {name: PARTS[name] for name in arguments.parts or PARTS}
    if arguments.gate:
        parts = {name: part for name, part in parts.items() if part.gate}
    if arguments.commits is not None or arguments.changed:
        files = selection.changed_files(arguments.commits or "main..HEAD")
        if arguments.changed and (files := files | selection.uncommitted_files()):
            paths = selection.select_fast_tests(files)
            first = {FAST: Part(" ".join(["pytest", *paths]), 0, modules=[[*FAST_TESTS, *paths]])} | first
        parts = {name: part for name, part in selection.select_parts(files).items() if name in parts}
    return first | {name: part for name, part in parts.items() if name not in first}


def fit(parts: Mapping[str, Part], left_s: float, required: Collection[str]) -> dict[str, Part]:
    """Return the required parts and those that fit into the time, preferring earlier ones."""
    chosen = {}
    for name, part in parts.items():
        if name in required or part.duration_s <= left_s:
            chosen[name] = part
            left_s -= part.duration_s
    return chosen


def record_duration(name: str, took_s: float) -> None:
    line = re.compile(rf"^(\[{name}\]\n(?:.*\n)*?duration_s = ).*", re.MULTILINE)
    PARTS_FILE.write_text(line.sub(rf"\g<1>{math.ceil(took_s)}", PARTS_FILE.read_text()))


def run_concurrently(parts: Mapping[str, Part], jobs: int, timeout_s: float) -> dict[str, tuple[str, float]]:
    """Return each part's verdict and duration. A part's output is printed in one piece when it ends.

    Background parts take none of the `jobs`: they run beside the others, one at a time, at a low priority.
    """

    def run(name: str) -> tuple[str, float]:
        began = time.monotonic()
        with tempfile.NamedTemporaryFile("a+", errors="replace", prefix=f"nightly-{name}-") as output:
            print(f"{name} is running, and writes to {output.name}", flush=True)
            verdict = run_part(name, parts[name], timeout_s, output)
            output.seek(0)
            print(output.read(), flush=True)
        return verdict, time.monotonic() - began

    # On Linux, `nice` applies to the calling thread, and to the processes that it starts.
    background = ThreadPoolExecutor(1, initializer=os.nice, initargs=(BACKGROUND_NICENESS,))
    with ThreadPoolExecutor(jobs) as foreground, background:
        runs = {}
        for name, part in parts.items():
            pool = background if part.background else foreground
            runs[name] = pool.submit(run, name)
        return {name: future.result() for name, future in runs.items()}


def run_part(name: str, part: Part, timeout_s: float, output: IO[str] | None = None) -> str:
    """Run all commands of one part, even after a failure, and return the worst verdict."""
    print(f"\n{name}: {part.about}", file=output, flush=True)
    deadline = time.monotonic() + timeout_s
    verdicts = [run_command(command, deadline - time.monotonic(), output) for command in commands(name, part)]
    return min(verdicts, key=(RED, INCOMPLETE, GREEN).index, default=INCOMPLETE)


def run_command(command: Sequence[str], timeout_s: float, output: IO[str] | None) -> str:
    if timeout_s <= 0:
        return INCOMPLETE
    with subprocess.Popen(
        [sys.executable, "-m", *command], cwd=ROOT, stdout=output, stderr=output
    ) as process:
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)  # Lets the fixtures stop their daemons.
            try:
                process.wait(TEARDOWN_S)
            except subprocess.TimeoutExpired:
                process.kill()
            return INCOMPLETE
    return {0: GREEN, NO_TEST_RAN: INCOMPLETE}.get(status, RED)


def commands(name: str, part: Part) -> list[Sequence[str]]:
    """Return a part's commands as arguments for `python -m`, with pytest first."""
    paths = ("tests",) if name == REST else part.paths
    others = [path for other in PARTS.values() if other is not part for path in other.paths]
    ignored = [f"--ignore={path}" for path in others if any(path.startswith(f"{own}/") for own in paths)]
    tests = (*TESTS, "--dist", part.distribution, "-n", str(part.workers), *paths, *ignored)
    if part.gate:
        tests += ("--no-skips",)
    modules = [[word.replace("NEWEST_RELEASE", RELEASED[-1]) for word in each] for each in part.modules]
    return [*([tests] if paths else []), *modules]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tox -e nightly --", description=__doc__.splitlines()[0])
    seconds = {"type": float, "default": math.inf, "metavar": "S"}
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; all if none is named")
    parser.add_argument("--gate", action="store_true", help="the parts that must pass before a release")
    parser.add_argument("--commits", metavar="A..B", help="only the parts that cover these commits")
    parser.add_argument("--changed", action="store_true", help="add uncommitted changes, and the fast tests")
    parser.add_argument("--require", action="append", default=[], metavar="PART", help="run it in any case")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="run this many parts at a time")
    parser.add_argument("--record", action="store_true", help="save the durations of green parts")
    parser.add_argument("--within", **seconds, help="start only the parts that fit, and list the others")
    parser.add_argument("--seconds", **seconds, help="interrupt a part after this time, as incomplete")
    parser.add_argument("--list", action="store_true", help="list the parts and exit")
    parser.add_argument("--packages", action="store_true", help="list the required Debian packages and exit")
    return parser


if __name__ == "__main__":
    sys.exit(main())
