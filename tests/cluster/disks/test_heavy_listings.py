"""Concurrent listings of large or uncached values must not keep the leader from sending heartbeats."""

import asyncio
import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.disks import Image

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

BLKIO = Path("/sys/fs/cgroup/blkio")
READS_PER_S = 100
"""A hard disk. The event loop may wait for one row, as it does for a `kv.get`."""
CLIENTS = 24


async def store(cluster, values):
    async with cluster.async_client(cluster.endpoints(cluster.leader()), 60) as client:
        for key, value in values.items():
            await client.kv.put(key, value)


async def list_concurrently(cluster, leader, prefixes, values):
    async def check(prefix):
        async with cluster.async_client([leader.endpoint], 120) as client:
            page = await client.kv.page(prefix)
        expected = {key: value for key, value in values.items() if key.startswith(prefix)}
        assert {item.key: item.value for item in page.items} == expected

    await asyncio.gather(*map(check, prefixes))


def terms(cluster):
    return {cluster.status(member)["term"] for member in cluster.members}


def evict(folder):
    for path in folder.glob("*.sqlite3*"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def device_of(folder):
    number = folder.stat().st_dev
    return f"{os.major(number)}:{os.minor(number)}"


@pytest.fixture
def disk(tmp_path):
    """Without readahead, which would load a small state in a few reads."""
    with Image(tmp_path / "disk", size="2G") as image:
        setting = Path(f"/sys/dev/block/{device_of(image.folder)}/queue/read_ahead_kb")
        before = setting.read_text()
        setting.write_text("0")
        yield image
        setting.write_text(before)


@contextmanager
def slow_reads(pid, folder):
    """Throttle a process's reads from the disk of `folder`, and assert that it waited for seconds."""
    device = device_of(folder)
    group = BLKIO / f"raftos-test-{pid}"
    group.mkdir()
    try:
        (group / "blkio.throttle.read_iops_device").write_text(f"{device} {READS_PER_S}")
        (group / "cgroup.procs").write_text(str(pid))
        yield
        counts = (group / "blkio.throttle.io_serviced").read_text()
        assert int(counts.partition(f"{device} Read")[2].split()[0]) > 3 * READS_PER_S
    finally:
        for each in (group / "cgroup.procs").read_text().split():
            (BLKIO / "cgroup.procs").write_text(each)
        group.rmdir()


def test_listings_of_large_values_cause_no_election(cluster):
    values = {f"large/{number}": os.urandom(400_000) for number in range(2)}
    values |= {f"medium/{number}": os.urandom(15_000) for number in range(60)}
    asyncio.run(store(cluster, values))
    term = cluster.settle()["term"]
    for _ in range(5):
        asyncio.run(list_concurrently(cluster, cluster.leader(), ["large/", "medium/"] * CLIENTS, values))
    assert terms(cluster) == {term}


@pytest.mark.root
@pytest.mark.skipif(not os.access(BLKIO, os.W_OK), reason="needs the blkio controller of cgroup v1")
def test_listings_of_uncached_values_cause_no_election(disk):
    prefixes = [f"{number}/" for number in range(CLIENTS // 3)]
    # Interleaved, so that the rows of one listing are far apart on the disk.
    values = {f"{prefix}{number}": os.urandom(8_000) for number in range(60) for prefix in prefixes}
    with running_cluster(disk.folder, 3) as cluster:
        cluster.start()
        asyncio.run(store(cluster, values))
        cluster.stop()  # Empties SQLite's own cache.
        cluster.start()
        term = cluster.settle()["term"]
        leader = cluster.leader()
        evict(cluster.dev.home(leader).folder / "data/state")
        with slow_reads(leader.pid, disk.folder):
            asyncio.run(list_concurrently(cluster, leader, prefixes * 3, values))
        assert terms(cluster) == {term}
