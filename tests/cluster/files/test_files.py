"""No acknowledged file is lost when real daemons crash, or their disks are corrupted or full."""

from __future__ import annotations

import hashlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos.chunks.content import CHUNK_BYTES
from raftos.client.files.chunker import Chunker
from raftos.client.files.upload import bytes_source
from raftos.dev.cluster import Member
from raftos.errors import Unavailable
from tests.cluster.harness.contents import (
    FileWriters,
    content_of,
    flip,
    folder_of,
    look,
    put,
    report,
    wait_balanced,
    wait_clean,
)
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.disks import fill, mounted
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(150)


@pytest.mark.nightly
def test_files_survive_crashes_and_corruption(cluster: Cluster) -> None:
    """Each member is killed in turn under load; then one gets flipped bits and another loses its chunks."""
    wait_clean(cluster, cluster.members[0])
    with FileWriters(cluster, 1) as writers:
        for member in cluster.members:
            writers.progress(4)
            cluster.kill(member)
            writers.progress(2)
            cluster.start(member)
    writers.check()
    content = content_of(99, 5_000_000)
    put(cluster, cluster.members[0], "/rots", content)
    wait_clean(cluster, cluster.members[0])
    first, second, _ = cluster.members
    cluster.forgive("a chunk on this disk is damaged")
    for file in (folder_of(cluster, first) / "chunks").rglob("*"):
        if file.is_file():
            flip(file, file.stat().st_size // 2)
    shutil.rmtree(folder_of(cluster, second) / "chunks")
    writers.check()
    assert len({look(cluster, member, "/rots") for member in cluster.members}) == 1
    wait_clean(cluster, cluster.members[0])


@pytest.mark.nightly
def test_moved_files_gain_copies_and_nothing_is_dropped_while_a_member_is_down(cluster: Cluster) -> None:
    wait_balanced(cluster)
    big = content_of(1, 2 * CHUNK_BYTES + 1)
    with cluster.client(timeout_s=30) as client:
        fs = client.files
        fs.mkdir("/one")
        fs.set("/one", copies=1)
        fs.put_many([(f"/one/d/{number}", b"%d" % number) for number in range(1500)])
        fs.put("/one/big", big)
        fs.put("/one/single", b"single")
        fs.cp("/one/big", "/big")
        fs.mv("/one/d", "/d")
        wait_until("fsck is clean", lambda: fs.fsck().clean)
        assert {len(fs.stat(path).replicas) for path in ("/big", "/d/0", "/d/999")} == {3}
        [holder] = [each for each in cluster.members if each.name in fs.stat("/one/single").replicas]
        cluster.forgive("chunks could not be fetched")
        cluster.kill(holder)
        other = next(each for each in cluster.members if each is not holder)
        wait_until("it is down", lambda: report(cluster, other).get("down"))
        assert [each.path for each in fs.fsck().lost] == ["/one/single"]
        with pytest.raises(Unavailable, match="nothing was dropped"):
            fs.drop_lost()
        assert cluster.cli("fs", "fsck", "--drop-lost").exit_code == 5
        cluster.start(holder)
        wait_clean(cluster, other)
        assert fs.cat("/one/single") == b"single"
        assert fs.cat("/big") == big


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [4], indirect=True)
def test_replicas_of_a_dead_member_are_repaired_automatically(idle: Cluster) -> None:
    """Nothing is lost if the member returns later either."""
    idle.start()
    with FileWriters(idle, 2) as writers:
        writers.progress(10)
        victim = idle.leader()
        idle.kill(victim)
        writers.progress(10)
    others = [member for member in idle.members if member is not victim]
    wait_until("it is noticed", lambda: not report(idle, others[0]).get("clean", True))
    wait_clean(idle, others[0])
    writers.check(*others)
    idle.start(victim)
    wait_clean(idle, victim)
    writers.check()


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [4], indirect=True)
def test_removing_a_member_during_an_upload_keeps_two_replicas(idle: Cluster) -> None:
    """Chunks of the uncommitted file that it held are on two other members before the commit."""
    idle.start()
    idle.forgive("this member was removed")
    first, *others = idle.members
    content = content_of(7, 5 * CHUNK_BYTES)
    cut = 4 * CHUNK_BYTES
    split = bytes_source(content)
    split.chunker = Chunker()
    names = [chunk.name.hex() for chunk in split.window()]

    def copies(member: Member) -> int:
        return sum(any(folder_of(idle, member).glob(f"chunks/**/{name}*")) for name in names)

    source, sink = os.pipe()
    with idle.client(first, timeout_s=30) as client, ThreadPoolExecutor(1) as thread:
        with os.fdopen(source, "rb", buffering=0) as file, os.fdopen(sink, "wb") as rest:
            putting = thread.submit(client.files.put, "/slow", file)
            rest.write(content[:cut])
            rest.flush()
            wait_until("two have it", lambda: sum(map(copies, idle.members)) >= 2 * len(names))
            leaving = next(member for member in others if copies(member))
            assert idle.cli("node", "remove", leaving.name, "--yes", "--timeout", "60").exit_code == 0
            assert not putting.done()
            rest.write(content[cut:])
            rest.close()
            putting.result()
        assert sum(copies(member) for member in idle.members if member is not leaving) >= 2 * len(names)
    assert look(idle, first, "/slow") == hashlib.sha256(content).hexdigest()


@pytest.mark.nightly
def test_paused_member_does_not_block_uploads(cluster: Cluster) -> None:
    """Two of three replicas are enough, and the paused member fetches its chunks after it resumes."""
    wait_clean(cluster, cluster.members[0])
    victim = cluster.followers()[0]
    others = [member for member in cluster.members if member is not victim]
    cluster.pause(victim)
    try:
        for number in range(5):
            put(cluster, others[number % 2], f"/{number}", content_of(number, 5_000_000))
    finally:
        cluster.resume(victim)
    wait_clean(cluster, others[0])
    assert len({look(cluster, member, "/4") for member in cluster.members}) == 1


@pytest.mark.nightly
@pytest.mark.root
def test_one_full_disk_does_not_block_uploads(idle: Cluster) -> None:
    """The missing replica is created once there is space."""
    victim = idle.members[0]
    with mounted(folder_of(idle, victim), "size=64m"):
        idle.start()
        wait_clean(idle, victim)
        fill(folder_of(idle, victim) / "filler")
        content = content_of(1, 9_000_000)
        for member in idle.members:
            put(idle, member, "/full", content)
            put(idle, member, "/small", content[:1000])
        assert not report(idle, victim)["clean"]
        (folder_of(idle, victim) / "filler").unlink()
        wait_clean(idle, victim)
        assert len({look(idle, member, "/full") for member in idle.members}) == 1
        idle.kill(*idle.members)


@pytest.mark.nightly
def test_member_with_a_new_disk_is_ready_only_after_repair(cluster: Cluster) -> None:
    """So disks can be replaced one after another, waiting only for readiness, without losing a file."""
    contents = {f"/{number}": content_of(number, 3_000_000) for number in range(12)}
    for path, content in contents.items():
        put(cluster, cluster.members[0], path, content)
    wait_clean(cluster, cluster.members[0])
    for member in cluster.members:
        cluster.kill(member)
        shutil.rmtree(folder_of(cluster, member))
        cluster.start(member)
    for path, content in contents.items():
        assert look(cluster, cluster.members[0], path) == hashlib.sha256(content).hexdigest()


@pytest.mark.nightly
def test_misplaced_chunks_are_read_and_repaired(cluster: Cluster) -> None:
    wait_clean(cluster, cluster.members[0])
    contents = {"/one/small": b"small", "/one/large": content_of(1, 300_000)}
    with cluster.client(timeout_s=30) as client:
        client.files.mkdir("/one")
        client.files.set("/one", copies=1)
        client.files.put_many(contents.items())
        cluster.stop(*cluster.members)
        folders = [folder_of(cluster, member) for member in cluster.members]
        spare = folders[0].with_name("spare")
        for source, target in zip([*folders, spare], [spare, *folders], strict=True):
            source.rename(target)
        cluster.start()
        assert {path: client.files.cat(path) for path in contents} == contents
        wait_clean(cluster, cluster.members[0])


@pytest.mark.nightly
def test_deep_check_is_not_clean_while_a_replica_is_down(cluster: Cluster) -> None:
    first, _, last = cluster.members
    put(cluster, first, "/f", b"content")
    wait_clean(cluster, first)
    cluster.kill(last)
    wait_until("it is down", lambda: report(cluster, first).get("down"))
    with cluster.client(first, timeout_s=30) as client:
        found = client.files.fsck(deep=True)
    assert found.clean is False
    assert found.verified == 2
    assert found.down == (last.name,)
