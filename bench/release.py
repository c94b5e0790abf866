"""Write throughput against a released commit, in alternating rounds: `python -m bench.release [COMMIT]`."""

from __future__ import annotations

import argparse
import tempfile
from contextlib import closing
from pathlib import Path

from bench.files.contents import timed
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from tests.compat.releases import SECOND, build

ROUNDS, ROUND_S = 16, 2.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=SECOND)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        release = build(arguments.commit, folder / "release")
        with closing(Raftos(folder / "old")) as old, closing(Raftos(folder / "new")) as new:
            release.cli("dev", "start", "--detach", home=folder / "old")
            new.start()
            release.cli("kv", "put", "first", "1", home=folder / "old")
            get = ("kv", "get", "first")
            starts = [
                timed(lambda: new.cli(*get)) / timed(lambda: release.cli(*get, home=folder / "old"))
                for _ in range(ROUNDS)
            ]
            print(f"`raftos kv get`: {median(starts):.2f} x the time of {arguments.commit}")
            for in_flight in (1, 64, 256):
                ratios = []
                for number in range(arguments.rounds):
                    order = (old, new) if number % 2 else (new, old)
                    rates = {each: each.load("put", in_flight, ROUND_S).check().ops_per_s for each in order}
                    ratios.append(rates[new] / rates[old])
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                print(f"writes, {in_flight} in flight: {median(ratios):.2f} x {arguments.commit} ({spread})")


if __name__ == "__main__":
    main()
