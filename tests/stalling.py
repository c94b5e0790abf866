"""`python -m tests.stalling [--seed N] [--longest S] -- PYTEST-ARGUMENTS`: runs tests with random stalls.

At random intervals it briefly suspends pytest, a worker or a daemon, as a busy host would. A test that fails
as a result depends on timing, and will be flaky elsewhere.

    python -m tests.stalling -- -n 2 --dist loadfile tests/unit
    python -m tests.stalling --longest 0.4 -- tests --ignore tests/unit

This is for manual use rather than CI, because how long a stall a test should tolerate is a matter of
judgement.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from contextlib import suppress

import psutil

SHORTEST_S = 0.05
PAUSES = 1.5
"""The average ratio of the time between stalls to the duration of a stall."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.stalling", description="Run tests, with pauses.")
    parser.add_argument("--seed", type=int, default=1, help="random seed (%(default)s)")
    parser.add_argument("--longest", type=float, default=1.2, metavar="S", help="longest pause (%(default)s)")
    parser.add_argument("arguments", nargs="*", metavar="PYTEST-ARGUMENTS")
    chosen = parser.parse_args()
    choice = random.Random(chosen.seed)
    count = 0
    with subprocess.Popen([sys.executable, "-m", "pytest", *chosen.arguments]) as tests:
        try:
            while tests.poll() is None:
                time.sleep(choice.uniform(0, 2 * PAUSES) * chosen.longest / 2)
                count += stall(psutil.Process(tests.pid), choice, chosen.longest)
        except KeyboardInterrupt:
            tests.wait()
    print(f"{count} pauses of up to {chosen.longest:g} s")
    return tests.returncode


def stall(tests: psutil.Process, choice: random.Random, longest_s: float) -> bool:
    """Briefly suspend one random Python process of the test run. Returns False if it was not running."""
    with suppress(psutil.NoSuchProcess):
        family = [tests, *tests.children(recursive=True)]
        victim = choice.choice([each for each in family if "python" in each.name()])
        if victim.status() in {psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE}:
            return False  # A test has suspended the process, or it has exited.
        victim.suspend()
        try:
            time.sleep(choice.uniform(SHORTEST_S, longest_s))
        finally:
            victim.resume()
        return True
    return False


if __name__ == "__main__":
    sys.exit(main())
