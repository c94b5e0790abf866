"""fsspec's `put` and `get` of a folder of small files, against `files.put_tree` and `files.get_tree`.

python -m bench.files.fsspec_copy [--files 400] [--folders 4]
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import fsspec

from bench.harness.figures import HEAD, Rounds, Row, line, parse_when_idle
from raftos.testing import Cluster

ROUNDS = 5
FILE_BYTES = 2_000


def write_tree(directory: Path, files: int, folders: int) -> str:
    """Create files with new contents, so that no upload is deduplicated, and return the directory's path."""
    for number in range(files):
        file = directory / str(number % folders) / str(number)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(FILE_BYTES))
    return str(directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=400)
    parser.add_argument("--folders", type=int, default=4)
    arguments = parse_when_idle(parser)
    rounds = Rounds()
    with Cluster() as cluster, tempfile.TemporaryDirectory() as directory:
        files = cluster.client().files
        fs = fsspec.filesystem("raftos")
        for number in range(ROUNDS):
            local = Path(directory) / str(number)
            ours = write_tree(local / "ours", arguments.files, arguments.folders)
            peer = write_tree(local / "peer", arguments.files, arguments.folders)
            copies: dict[str, Callable[[], object]] = {
                "put": partial(fs.put, ours, f"/{number}/ours", recursive=True),
                "put_tree": partial(files.put_tree, f"/{number}/peer", peer),
                "get": partial(fs.get, f"/{number}/ours", f"{ours}-copy", recursive=True),
                "get_tree": partial(files.get_tree, f"/{number}/peer", f"{peer}-copy"),
            }
            for name, copy in copies.items():
                began_s = time.perf_counter()
                copy()
                rounds.note(name, time.perf_counter() - began_s)
            assert len(list(local.glob("*-copy/*/*"))) == 2 * arguments.files
    what = f"fsspec's `put` of {arguments.files:,} small files, against `put_tree`"
    rows = (
        Row(what, rounds["put"], "s", rounds["put_tree"], 2.0, at_most=True),
        Row("its `get`, against `get_tree`", rounds["get"], "s", rounds["get_tree"]),
    )
    print(HEAD, *map(line, rows), sep="\n")


if __name__ == "__main__":
    main()
