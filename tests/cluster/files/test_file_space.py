"""Files on small and unequal disks."""

import shutil
from contextlib import ExitStack

import pytest

from raftos.chunks.content import name_of
from raftos.errors import NoSpace
from tests.cluster.harness.contents import content_of, folder_of, wait_balanced, wait_clean
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.disks import fill, may_mount, mounted
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(200),
    pytest.mark.skipif(not may_mount(), reason="needs to mount"),
]
MIB = 2**20


@pytest.fixture
def small_disks(tmp_path):
    with ExitStack() as stack:

        def start(*sizes_mib):
            cluster = stack.enter_context(running_cluster(tmp_path, len(sizes_mib)))
            cluster.stop(*cluster.members)
            for member, size_mib in zip(cluster.members, sizes_mib, strict=True):
                stack.enter_context(mounted(folder_of(cluster, member), f"size={size_mib}m"))
            stack.callback(cluster.stop, *cluster.members)
            cluster.forgive("chunks could not be fetched")
            cluster.start(*cluster.members)
            wait_clean(cluster, cluster.members[0])
            return cluster

        yield start


def test_uploads_and_missing_copies_avoid_full_members(small_disks):
    cluster = small_disks(100, 100, 100, 100, 100)
    wait_balanced(cluster)
    first = cluster.members[0]
    with cluster.client(first, timeout_s=30) as client:
        fs = client.files
        for member in cluster.members[:2]:
            fill(folder_of(cluster, member) / "other", spare_bytes=20 * MIB)
        ids = {cluster.node(member)["id"] for member in cluster.members[:2]}
        groups = cluster.request(first, "/v1/files/groups").json["items"]
        group = next(each for each in groups if each["copies"] == 3 and ids <= set(each["holders"]))["group"]
        chunk = content_of(99, MIB)
        path = f"/v1/chunks/{name_of(chunk).hex()}?group={group}"
        assert cluster.request(first, path, chunk, method="PUT").status == 200
        for number in range(20):
            fs.put(f"/{number}", content_of(number, 2 * MIB))
        wait_clean(cluster, first)
        assert {name for number in range(20) for name in fs.stat(f"/{number}").replicas} == {
            member.name for member in cluster.members[2:]
        }


def test_copies_that_a_full_member_cannot_fetch_go_elsewhere(small_disks):
    cluster = small_disks(40, 200, 200, 200)
    with cluster.client(cluster.members[0], timeout_s=30) as client:
        for number in range(30):
            client.files.put(f"/{number}", content_of(number, 2 * MIB))
        cluster.stop(cluster.members[0])
        shutil.rmtree(folder_of(cluster, cluster.members[0]) / "chunks")
        fill(folder_of(cluster, cluster.members[0]) / "other", spare_bytes=5 * MIB)
        cluster.start(cluster.members[0])
        wait_clean(cluster, cluster.members[1])
        assert all(len(client.files.stat(f"/{number}").replicas) == 3 for number in range(30))


@pytest.mark.parametrize("size_bytes", [50_000, 2 * MIB])
def test_purge_frees_a_full_store(small_disks, size_bytes):
    cluster = small_disks(24, 24, 24)
    with cluster.client(timeout_s=30) as client:
        items = [(f"/b/{number}", content_of(number, size_bytes)) for number in range(20 * MIB // size_bytes)]
        for start in range(0, len(items), step := max(1, MIB // size_bytes)):
            results = client.files.put_many(items[start : start + step])
        assert isinstance(results[-1], NoSpace)
        assert cluster.cli("fs", "rm", "-r", "/b").exit_code == 0
        assert "retained" in cluster.cli("fs", "du", "/").stdout
        assert cluster.cli("fs", "purge", "/b").exit_code != 0
        assert client.files.retained_bytes("/b")
        assert "backups still hold" in cluster.cli("fs", "purge", "/b", "--yes").stderr
        folders = [folder_of(cluster, member) for member in cluster.members]
        wait_until("the space is free", lambda: all(shutil.disk_usage(f).used < 3 * MIB for f in folders), 60)
        client.files.put("/again", content_of(0, 10 * MIB))
