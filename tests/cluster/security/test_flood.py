"""A client's writes while 2,000 unauthenticated connections flood the leader's port.

`bench/security/flood.py` measures their latency.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftos.client import Client
from tests.cluster.harness.daemons import running_cluster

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


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_writes_succeed_during_a_connection_flood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connections are silent, send garbage or send a byte per second. None causes an election."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        cluster.settle()
        leader = cluster.leader()
        term = cluster.status(leader)["term"]
        writes = 0
        for kind in KINDS:
            with flood(kind, leader.api_port), cluster.client(leader) as client:
                writes += len(write_latencies_ms(client))
                assert client.kv.get("key").version == writes
        assert cluster.status(leader)["term"] == term
