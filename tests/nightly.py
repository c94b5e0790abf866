"""Runs the tests that are too slow for `tox`, in the named parts of `nightly.toml`.

    tox -e nightly                          run all parts, as a release must
    tox -e nightly -- --list                list the parts and their contents
    tox -e nightly -- faults networks       run these two parts
    tox -e nightly -- --commits main..HEAD  run the parts that cover what these commits changed

A test marked `nightly` belongs to the part that lists its file, or else to `daemons`. A part is `green` only
if each of its commands ran to its end, tested something and passed. Otherwise the exit status is 1.

Only the standard library is used, because CI lists the Debian packages outside any environment.
"""

from __future__ import annotations

import argparse
import math
import signal
import subprocess
import sys
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

ROOT = Path(__file__).parents[1]
REST = "daemons"
TESTS = ("pytest", "-m", "nightly", "--no-loadscope-reorder")
GREEN, RED, INCOMPLETE = "green", "RED", "incomplete"
NO_TEST_RAN = 5
"""pytest's exit status. `conftest.py` also uses it if every test was skipped."""
TEARDOWN_S = 60


@dataclass(frozen=True)
class Part:
    about: str
    duration_s: int
    """An estimate for two cores. A part that takes much more than ten minutes should be split."""
    covers: Sequence[str]
    """The files and directories, besides its tests, whose changes call for this part."""
    paths: Sequence[str] = ()
    """Its test files and directories."""
    modules: Sequence[Sequence[str]] = ()
    """Further commands, as arguments for `python -m`."""
    packages: Sequence[str] = ()
    """The Debian packages that it needs."""
    workers: int = 2
    """Each worker has an isolated network (`conftest.py`), so parts that download anything use 0."""
    distribution: str = "loadfile"
    """How xdist spreads the tests: by file, or `load` for each test."""


PARTS = {
    name: Part(**keys) for name, keys in tomllib.loads((ROOT / "tests/nightly.toml").read_text()).items()
}


def main(argv: Sequence[str] | None = None) -> int:
    parser = _parser()
    arguments = parser.parse_args(argv)
    if unknown := set(arguments.parts) - PARTS.keys():
        parser.error(f"there is no part {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    names = arguments.parts or list(PARTS)
    if arguments.commits is not None:
        names = [name for name in rank_parts(changed_files(arguments.commits)) if name in names]
    planned = fit(names, arguments.within)
    if arguments.list:
        for name in planned:
            print(f"{name:<12}{PARTS[name].duration_s:>5} s  {PARTS[name].about}")
        return 0
    if arguments.packages:
        print(*sorted({package for name in planned for package in PARTS[name].packages}))
        return 0
    deadline, results = time.monotonic() + arguments.within, {}
    for name in planned:
        began = time.monotonic()
        # Earlier parts may have exceeded their estimates.
        if not results or began + PARTS[name].duration_s <= deadline:
            results[name] = run_part(name, arguments.seconds), time.monotonic() - began
    print()
    for name, (verdict, took_s) in results.items():
        print(f"{name}: {verdict} after {took_s:.0f} s (estimate: {PARTS[name].duration_s} s)")
    if left_out := [name for name in names if name not in results]:
        print("not run, for lack of time:", *left_out)
    elif not names:
        print("no part covers these changes")
    return 0 if all(verdict == GREEN for verdict, _ in results.values()) else 1


def changed_files(commits: str) -> set[str]:
    """Return the paths that a range of commits touched, including both names of a renamed file."""
    log = ["git", "log", "-z", "--format=", "--name-only", "--no-renames", commits, "--"]
    done = subprocess.run(log, cwd=ROOT, check=False, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"cannot list the commits {commits!r}: {done.stderr.strip()}")
    return set(done.stdout.split("\0")) - {""}


def parts_for(file: str) -> set[str]:
    """Return the parts that cover a file, and the one that runs it if it is a test."""
    is_in = PurePath(file).is_relative_to
    names = {name for name, part in PARTS.items() if any(map(is_in, part.covers))}
    if is_in("tests"):
        owners = {path: name for name, part in PARTS.items() for path in part.paths if is_in(path)}
        names.add(owners[max(owners, key=len)] if owners else REST)
    return names


def rank_parts(files: Iterable[str]) -> list[str]:
    """Return the parts for changed files, most relevant first. Each file divides one vote among its parts."""
    votes = defaultdict(float)
    for file in sorted(files):
        for name in (names := parts_for(file)):
            votes[name] += 1 / len(names)
    return sorted(votes, key=lambda name: (-votes[name], name))


def fit(names: Iterable[str], left_s: float) -> list[str]:
    """Return the parts whose estimates fit into the time, preferring earlier ones."""
    chosen = []
    for name in names:
        if PARTS[name].duration_s <= left_s:
            chosen.append(name)
            left_s -= PARTS[name].duration_s
    return chosen


def run_part(name: str, timeout_s: float) -> str:
    """Run all commands of one part, even after a failure, and return the worst verdict."""
    print(f"\n{name}: {PARTS[name].about}", flush=True)
    deadline = time.monotonic() + timeout_s
    verdicts = [run_command(command, deadline - time.monotonic()) for command in commands(name)]
    return min(verdicts, key=(RED, INCOMPLETE, GREEN).index, default=INCOMPLETE)


def run_command(command: Sequence[str], timeout_s: float) -> str:
    if timeout_s <= 0:
        return INCOMPLETE
    with subprocess.Popen([sys.executable, "-m", *command], cwd=ROOT) as process:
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


def commands(name: str) -> list[Sequence[str]]:
    """Return a part's commands as arguments for `python -m`, with pytest first."""
    part = PARTS[name]
    paths = ("tests",) if name == REST else part.paths
    others = [path for other in PARTS.values() if other is not part for path in other.paths]
    ignored = [f"--ignore={path}" for path in others if any(path.startswith(f"{own}/") for own in paths)]
    tests = (*TESTS, "--dist", part.distribution, "-n", str(part.workers), *paths, *ignored)
    return [*([tests] if paths else []), *part.modules]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tox -e nightly --", description=__doc__.splitlines()[0])
    seconds = {"type": float, "default": math.inf, "metavar": "S"}
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; all if none is named")
    parser.add_argument("--commits", metavar="A..B", help="only the parts that cover these commits")
    parser.add_argument("--within", **seconds, help="start only the parts that fit, and list the others")
    parser.add_argument("--seconds", **seconds, help="interrupt a part after this time, as incomplete")
    parser.add_argument("--list", action="store_true", help="list the parts and exit")
    parser.add_argument("--packages", action="store_true", help="list the required Debian packages and exit")
    return parser


if __name__ == "__main__":
    sys.exit(main())
