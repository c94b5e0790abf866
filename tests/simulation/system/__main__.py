"""`python -m tests.simulation.system`: runs the shipped daemons and SDK under seeded faults."""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import secrets
import sys
import traceback

from tests import virtual_time

COMMAND = "python -m tests.simulation.system"
MODES = {
    "--copies": ("copies", "copy and move nodes, instead of other faults"),
    "--liveness": ("liveness.seeds", "never heal some members, and check that clients are served meanwhile"),
    "--operator": ("operator.seeds", "restart, replace, add and remove members as soon as a check passes"),
}
"""By flag, the module with `run_seed`, and the help."""


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--fresh", action="store_true", help="start at a random seed")
    parser.add_argument("--trace", action="store_true", help="print the faults and the daemons' logs")
    modes = parser.add_mutually_exclusive_group()
    for flag, (_, description) in MODES.items():
        modes.add_argument(flag, dest="mode", action="store_const", const=flag, help=description)
    arguments = parser.parse_args()
    if arguments.seeds < 1:
        parser.error("--seeds must be at least 1")
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets depends on it.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606
    virtual_time.install()
    module = MODES[arguments.mode][0] if arguments.mode else "seeds"
    run_seed = importlib.import_module(f"tests.simulation.system.{module}").run_seed
    command = f"{COMMAND} {arguments.mode}" if arguments.mode else COMMAND
    first, failed = secrets.randbits(32) if arguments.fresh else arguments.seed, 0
    for seed in range(first, first + arguments.seeds):
        gc.collect()  # A run disables the collector.
        try:
            print(f"seed {seed}: passed, trace {run_seed(seed, trace=arguments.trace)}", flush=True)
        except Exception as error:  # noqa: BLE001 - report the seed whatever the code under test raises
            failed += 1
            if arguments.trace:
                traceback.print_exc()
            print(
                f"seed {seed}: {type(error).__name__}: {error}\n  replay: {command} --seed {seed} --trace",
                flush=True,
            )
    print(f"{failed} of {arguments.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
