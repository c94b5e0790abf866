"""`raftos node compact` under load, and with a kill in the middle."""

import threading
from contextlib import suppress

import pytest

from raftos.errors import Unavailable
from raftos.state.db_files import COMPACTED_NAME
from tests.cluster.harness.writers import Writers
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_compaction_returns_space_and_survives_a_kill(cluster):
    victim = cluster.followers()[0]
    with cluster.client() as client, Writers(cluster, 1) as writers:
        for number in range(120):
            client.kv.put(f"large/{number}", bytes(1_000_000))
        for number in range(60):
            client.kv.delete(f"large/{number}")

        def compact():
            with cluster.client(victim, timeout_s=3) as own, suppress(Unavailable):
                own.members.compact(victim.name)

        (thread := threading.Thread(target=compact)).start()
        wait_until("the copy has begun", (cluster.dev.home(victim).data / "state" / COMPACTED_NAME).exists)
        cluster.kill(victim)
        thread.join()
        cluster.start(victim)
        result = cluster.cli("node", "compact", "-o", "json")
        assert result.exit_code == 0, result.output
        writers.progress(20)
        for member in cluster.members:
            data = cluster.dev.home(member).data
            assert sum(file.stat().st_size for file in data.glob("state/*.sqlite3")) < 70_000_000
            assert len(list(data.glob("snapshots/*.snapshot"))) == 1
        assert client.kv.get("large/119").value == bytes(1_000_000)
    writers.check()
