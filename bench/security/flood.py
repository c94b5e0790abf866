"""A client's write latency while unauthenticated connections flood the leader."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

from bench.harness.figures import HEAD, Rounds, Row, line, parse_when_idle, percentile
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.security.flooding import CONNECTIONS, KINDS, flood, write_latencies_ms

ROUNDS = 3
MAX_SLOWDOWN = 3


def main() -> int:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    os.environ["RAFTOS_DEV_TLS"] = "1"
    found = Rounds()
    with tempfile.TemporaryDirectory() as name, running_cluster(Path(name), 3) as cluster:
        cluster.start()
        cluster.settle()
        leader = cluster.leader()
        with cluster.client(leader) as client:
            write_latencies_ms(client)
            for _ in range(ROUNDS):
                found.note("none", percentile(write_latencies_ms(client), 99))
                for kind in KINDS:
                    with flood(kind, leader.api_port):
                        found.note(kind, percentile(write_latencies_ms(client), 99))
    rows = [
        Row(f"write p99, {CONNECTIONS:,} connections: {kind}", found[kind], "ms", peer=found["none"],
            wanted=MAX_SLOWDOWN, at_most=True)
        for kind in KINDS
    ]  # fmt: skip
    print(HEAD, *map(line, rows), sep="\n")
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
