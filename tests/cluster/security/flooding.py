"""Starts a flood of connections to a local port, and measures writes meanwhile."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raftos.client import Client

CONNECTIONS = 2_000
KINDS = ("silent", "garbage", "drip")
MEASURE_S = 4.0


@contextmanager
def flood(kind: str, port: int) -> Iterator[None]:
    command = [sys.executable, "-m", "tests.cluster.harness.flood", kind, str(port), str(CONNECTIONS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "the flood did not start"
            yield
        finally:
            process.kill()


def write_latencies_ms(client: Client) -> list[float]:
    """Write one key repeatedly for MEASURE_S, and return each write's latency."""
    taken: list[float] = []
    until = time.monotonic() + MEASURE_S
    while (began := time.monotonic()) < until:
        client.kv.put("key", b"value")
        taken.append((time.monotonic() - began) * 1000)
    return taken
