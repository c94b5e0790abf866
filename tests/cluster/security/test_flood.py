"""2 000 strangers at the port of the leader, and what a client notices of them."""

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

STRANGERS = 2_000
ROUNDS = 3
LOOK_S = 4.0
MOST_TIMES = 3


@contextmanager
def flood(kind: str, port: int) -> Iterator[None]:
    command = [sys.executable, "-m", "tests.cluster.harness.flood", kind, str(port), str(STRANGERS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as strangers:
        try:
            assert strangers.stdout is not None
            assert strangers.stdout.readline(), "the strangers did not come"
            yield
        finally:
            strangers.kill()


def slowest_ms(client: Client) -> float:
    """The time that 99 of 100 writes stay below, one after another."""
    taken: list[float] = []
    until = time.monotonic() + LOOK_S
    while (began := time.monotonic()) < until:
        client.kv.put("key", b"value")
        taken.append((time.monotonic() - began) * 1000)
    return quantiles(taken, n=100)[-1]


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_strangers_in_numbers_hardly_slow_a_client_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether they say nothing, garbage or a byte a second; and nobody else is elected for that."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        cluster.settle()
        leader = cluster.leader()
        term = cluster.status(leader)["term"]
        with cluster.client(leader) as client:
            slowest_ms(client)
            found: dict[str, list[float]] = {"nobody": [], "silent": [], "garbage": [], "drip": []}
            for _ in range(ROUNDS):
                found["nobody"].append(slowest_ms(client))
                for kind in ("silent", "garbage", "drip"):
                    with flood(kind, leader.api_port):
                        found[kind].append(slowest_ms(client))
        print({kind: [round(each, 1) for each in times] for kind, times in found.items()})
        assert cluster.status(leader)["term"] == term
    usual = median(found.pop("nobody"))
    assert all(median(times) < MOST_TIMES * usual for times in found.values()), (usual, found)
