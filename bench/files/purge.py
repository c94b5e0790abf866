"""The longest pause in other writes during a purge, against 0.10.0 with its background deletion.

python -m bench.files.purge [--files 30000] [--rounds 3]
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from unittest.mock import patch

from bench.harness.figures import HEAD, Rounds, Row, line, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client
from raftos.errors import RaftosError
from tests.compat.releases import build
from tests.waiting import wait_until

RELEASE = "ca15d87"
TIMEOUT_S = 600


def longest_write_s(stop: Event) -> float:
    """Write one key after another until `stop` is set, and return the longest time that one took."""
    longest_s = 0.0
    with Client() as client:
        client.kv.put("bystander", "connected")
        while not stop.is_set():
            began_s = time.perf_counter()
            client.kv.put("bystander", "value")
            longest_s = max(longest_s, time.perf_counter() - began_s)
    return longest_s


def measure(cluster: Raftos, count: int) -> tuple[float, float]:
    """Purge `count` files. Return the longest write, and the seconds until all their chunks were released."""
    with Client(timeout_s=60) as client, ThreadPoolExecutor(1) as thread:
        stored = client.files.put_many((f"/data/{n % 30}/{n}", os.urandom(1_000)) for n in range(count))
        assert not any(isinstance(each, RaftosError) for each in stored)
        wait_until("the files are replicated", lambda: client.files.fsck().clean, TIMEOUT_S, poll_s=1)
        client.files.rm("/data", recursive=True)
        stop = Event()
        writing = thread.submit(longest_write_s, stop)
        try:
            began_s = time.perf_counter()
            cluster.cli("fs", "purge", "/data", "--yes")
            # `fsck` would delay the writes, so it runs only for the last few chunks.
            wait_until("the files are deleted", lambda: not client.files.retained_bytes("/"), TIMEOUT_S)
            wait_until("the chunks are released", lambda: not client.files.fsck().chunks, TIMEOUT_S, poll_s=1)
            took_s = time.perf_counter() - began_s
        finally:
            stop.set()
        return writing.result(), took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=30_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parse_when_idle(parser)
    rounds = Rounds()
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        pythons = {"ours": sys.executable, "released": str(build(RELEASE, folder / "release").bin / "python")}
        for number in range(arguments.rounds):
            for name, python in pythons.items():
                home = folder / f"{name}-{number}"
                with closing(Raftos(home, python)) as cluster, patch.dict(os.environ, RAFTOS_HOME=str(home)):
                    cluster.start()
                    pause_s, took_s = measure(cluster, arguments.files)
                rounds.note(f"{name} pause", 1_000 * pause_s)
                rounds.note(f"{name} time", took_s)
    what = f"the longest write during a purge of {arguments.files:,} files, against 0.10.0"
    rows = (
        Row(what, rounds["ours pause"], "ms", rounds["released pause"], 1.5, at_most=True),
        Row("until the chunks are released", rounds["ours time"], "s", rounds["released time"]),
    )
    print(HEAD, *map(line, rows), sep="\n")


if __name__ == "__main__":
    main()
