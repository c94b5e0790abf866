"""Opening a replicated instance with a full history, against one without: `python -m bench.data.history`."""

from __future__ import annotations

import argparse
import statistics
import time

import raftos
from bench.harness.figures import parse_when_idle
from raftos.state.domains.replicated.history import MAX_INSTANCE_BYTES
from raftos.testing import Cluster
from tests.waiting import wait_until

CALL_BYTES = 32 * 1024
ROUNDS = 200


class Sink(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self, data: bytes) -> None:
        self.total += len(data)


def opening_s(name: str) -> float:
    with raftos.Client() as client:
        client.replicated.list()  # Connecting would hide a difference.
        began_s = time.perf_counter()
        client.replicated.open(name, Sink)
        return time.perf_counter() - began_s


def main() -> None:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    with Cluster() as cluster:
        replicated = cluster.client().replicated
        replicated.open("new", Sink)
        full = replicated.open("full", Sink)
        for _ in range(int(0.98 * MAX_INSTANCE_BYTES / CALL_BYTES)):
            full.add(bytes(CALL_BYTES))
        last = replicated.snapshot(full).last
        wait_until("the records are history", lambda: replicated.list("full")[0].first == last, 120, 1)
        history = replicated.list("full")[0].history
        assert history is not None
        ratio = statistics.median(opening_s("full") / opening_s("new") for _ in range(ROUNDS))
    print(
        f"opening with {history.size_bytes >> 20} MiB of history: {ratio:.2f} x the time without; target 1.2"
    )


if __name__ == "__main__":
    main()
