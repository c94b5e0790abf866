"""Times every feature through each interface, beside a peer: `python -m bench.survey [AREA...] [--quick]`."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from bench.compare import DATA_DIR
from bench.harness.figures import HEAD, line, machine, parse_when_idle
from bench.survey.areas import AREAS, require_programs, rows


def area(name: str) -> str:
    if name not in AREAS:
        raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(AREAS)}")
    return name


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.survey", description=__doc__)
    parser.add_argument("areas", metavar="AREA", nargs="*", type=area, help=f"{', '.join(AREAS)} (all)")
    parser.add_argument("--quick", action="store_true", help="one round on tiny inputs: does it run")
    parser.add_argument("--dir", default=DATA_DIR, help="where the data goes: a real disk (%(default)s)")
    arguments = parse_when_idle(parser)
    chosen = arguments.areas or list(AREAS)
    require_programs(chosen)
    print(f"{machine()}\n\n{HEAD}", flush=True)
    has_missed = False
    with tempfile.TemporaryDirectory(prefix="raftos-survey-", dir=arguments.dir) as root:
        for row in rows(Path(root).resolve(), chosen, is_quick=arguments.quick):
            print(line(row), flush=True)
            has_missed |= row.reached is False
    return 1 if has_missed else 0


if __name__ == "__main__":
    sys.exit(main())
