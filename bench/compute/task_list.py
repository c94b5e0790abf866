"""The time of `raftos task ls` for a large array, against the SDK's listing."""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.compute.jobs import wall_s
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client import Client

ROUNDS = 7
FORMS = ((), ("-o", "json"), ("--sort", "memory"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=int, nargs="?", default=20_000)
    parser.add_argument("--item-length", type=int, default=30)
    arguments = parse_when_idle(parser)
    items = [f"/inbox/{number}.png".ljust(arguments.item_length, "x") for number in range(arguments.tasks)]
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name))) as cluster:
        cluster.start()
        os.environ["RAFTOS_HOME"] = name
        with Client() as client:
            # No node has the label, so the tasks stay pending and only the listing is measured.
            array = client.tasks.submit(["convert", "{}"], items=items, where={"absent": "yes"}).id
            actions = [
                lambda: list(client.tasks.list(submission=array)),
                *(partial(cluster.cli, "task", "ls", array, *form) for form in FORMS),
                partial(cluster.cli, "task", "ls", array, "--limit", "1"),
            ]
            _cold, *rounds = ([wall_s(action) for action in actions] for _ in range(ROUNDS + 1))
    sdk_s, *forms_s, start_s = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"{len(items):,} tasks: the SDK lists them in {sdk_s:.2f} s; `task ls` of one takes {start_s:.2f} s"
    )
    for form, cli_s in zip(FORMS, forms_s, strict=True):
        print(f"{' '.join(('task ls', *form))}: {cli_s:.2f} s ({cli_s / sdk_s:.1f} x; target 5)")


if __name__ == "__main__":
    main()
