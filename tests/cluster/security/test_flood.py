"""A client's writes while 2,000 unauthenticated connections flood the leader's port.

`bench/security/flood.py` measures their latency.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.security.flooding import KINDS, flood, write_latencies_ms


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
