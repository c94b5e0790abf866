"""Three members whose disks fill up: the alarm comes first, and deletes alone lead out."""

import random
import time
from contextlib import ExitStack

import pytest

from raftos.errors import NoSpace
from tests.cluster.harness.disks import mounted
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.timeout(400)]

VALUE_BYTES, FILE_BYTES = 100_000, 1_500_000


@pytest.fixture
def small(idle):
    with ExitStack() as stack:
        for member in idle.members:
            stack.enter_context(mounted(idle.dev.home(member).data, "size=300m"))
        idle.start()
        stack.callback(idle.kill, *idle.members)
        yield idle


def content(number, size_bytes):
    return random.Random(number).randbytes(size_bytes)


def alarms(client):
    return {alarm.alarm for alarm in client.status().alarms}


def fill(client, write):
    """Write until that is rejected for three seconds; returns the number of acknowledged writes."""
    count, is_warned = 0, False

    deadline = time.monotonic() + 3
    while time.monotonic() < deadline:
        try:
            write(count)
        except NoSpace:
            assert is_warned, "a write was rejected before any alarm"
            time.sleep(0.1)
            continue
        deadline = time.monotonic() + 3
        count += 1
        is_warned = is_warned or "DISK_LOW" in alarms(client)
    return count


def succeeds(cluster, *arguments):
    result = cluster.cli(*map(str, arguments))
    assert result.exit_code == 0, result.output
    return result.output


def restart_and_back_up(cluster, target):
    cluster.kill(*cluster.members)
    cluster.start()
    succeeds(cluster, "backup", "create", "--new-target", target)
    succeeds(cluster, "backup", "verify", target)


def test_keys_then_files(small, tmp_path):
    with small.client() as client:
        keys = fill(client, lambda n: client.kv.put(f"k/{n}", content(n, VALUE_BYTES)))
        assert keys > 400
        assert "DISK_FULL" in alarms(client)
        assert "DISK" in succeeds(small, "status")
        restart_and_back_up(small, tmp_path / "keys")
        assert all(client.kv.get(f"k/{n}").value == content(n, VALUE_BYTES) for n in range(keys))

        for n in range(50, keys):
            client.kv.delete(f"k/{n}")
        wait_until("the alarms clear", lambda: not alarms(client), 30)
        client.kv.put("after", b"deleting keys")
        before = client.status().nodes[0].load["disk_free_bytes"]
        succeeds(small, "node", "compact")
        wait_until(
            "the space is back",
            lambda: client.status().nodes[0].load["disk_free_bytes"] > before + 30_000_000,
        )

        files = fill(client, lambda n: client.files.put(f"/f/{n}", content(n, FILE_BYTES)))
        assert files > 80
        assert "STORE_FULL" in alarms(client)
        restart_and_back_up(small, tmp_path / "files")
        assert all(client.files.cat(f"/f/{n}") == content(n, FILE_BYTES) for n in range(files))

        succeeds(small, "fs", "rm", "-r", "/f")
        succeeds(small, "fs", "purge", "/f", "--yes")
        wait_until("the alarms clear", lambda: not alarms(client), 60)
        client.files.put("/after", content(0, FILE_BYTES))
        assert all(client.kv.get(f"k/{n}").value == content(n, VALUE_BYTES) for n in range(50))


def test_one_small_disk_does_not_stop_the_majority(idle):
    tight = idle.members[0]
    with mounted(idle.dev.home(tight).data, "size=16m"):
        idle.start()
        with idle.client(tight, *idle.members[1:]) as client:
            for n in range(300):
                client.kv.put(f"k/{n}", content(n, VALUE_BYTES))
            assert {a.node for a in client.status().alarms if a.alarm == "DISK_FULL"} == {tight.name}
        idle.kill(*idle.members)
