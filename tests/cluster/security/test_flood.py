"""A client's write latency while 2,000 unauthenticated connections flood the leader's port."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median, quantiles

import pytest

from raftos.client import Client
from tests.cluster.harness.daemons import running_cluster

CONNECTIONS = 2_000
ROUNDS = 3
MEASURE_S = 4.0
MAX_SLOWDOWN = 3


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


def p99_latency_ms(client: Client) -> float:
    """Return the 99th percentile latency in ms of sequential writes."""
    taken: list[float] = []
    until = time.monotonic() + MEASURE_S
    while (began := time.monotonic()) < until:
        client.kv.put("key", b"value")
        taken.append((time.monotonic() - began) * 1000)
    return quantiles(taken, n=100)[-1]


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_connection_flood_barely_slows_a_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connections are silent, send garbage or send a byte per second. None causes an election."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        cluster.settle()
        leader = cluster.leader()
        term = cluster.status(leader)["term"]
        with cluster.client(leader) as client:
            p99_latency_ms(client)
            found: dict[str, list[float]] = {"nobody": [], "silent": [], "garbage": [], "drip": []}
            for _ in range(ROUNDS):
                found["nobody"].append(p99_latency_ms(client))
                for kind in ("silent", "garbage", "drip"):
                    with flood(kind, leader.api_port):
                        found[kind].append(p99_latency_ms(client))
        print({kind: [round(each, 1) for each in times] for kind, times in found.items()})
        assert cluster.status(leader)["term"] == term
    baseline = median(found.pop("nobody"))
    assert all(median(times) < MAX_SLOWDOWN * baseline for times in found.values()), (baseline, found)
