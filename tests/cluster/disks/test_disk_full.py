"""A disk fills up under load: that member stops acknowledging, the cluster continues, and nothing is lost.

The member's data directory is a small tmpfs, which returns ENOSPC like a real disk. Once the member has
reported the problem, the disk is enlarged, and the member must recover automatically.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

import pytest

from raftos.dev.cluster import Member
from raftos.errors import RaftosError
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.disks import fill, mounted, resize, tells_of_full_disk
from tests.cluster.harness.writers import Writers
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

WRITES = 40
PAGE_OF_WRITES = 200
"""An upper bound on the writes that still fit in the journal's last allocated page."""
TIGHT, ROOMY = "3m", "64m"


@pytest.fixture
def tight(idle: Cluster) -> Iterator[Member]:
    """A member of a running cluster whose data directory is on a small disk."""
    member = idle.members[0]
    with mounted(idle.dev.home(member).data, f"size={TIGHT}"):
        idle.start()
        try:
            yield member
        finally:
            idle.kill(*idle.members)


def fill_disk(cluster: Cluster, member: Member) -> None:
    """Fill the member's disk, and wait until the member reports that."""

    def is_reported() -> bool:
        fill(cluster.dev.home(member).data / "filler")
        return reports_full_disk(cluster, member)

    wait_until(f"{member.name} says that its disk is full", is_reported)


def reports_full_disk(cluster: Cluster, member: Member) -> bool:
    """Whether the member's full disk is reported both in its `/readyz` and in a peer's status."""
    answer = cluster.request(member, "/readyz")
    if answer.status == 200:
        return False
    assert answer.error_code() == "not_ready"
    peer = next(other for other in cluster.members if other is not member)
    trouble = cluster.node(member, seen_by=peer)["trouble"]
    return tells_of_full_disk(answer.body.decode()) and tells_of_full_disk(trouble or "")


def use_up_journal(cluster: Cluster, member: Member, writers: Writers) -> None:
    """Write until the journal's last page is full. Start again if the member has freed space meanwhile."""
    folder = cluster.dev.home(member).data

    def stays_full() -> bool:
        fill(folder / "filler")
        writers.progress(PAGE_OF_WRITES)
        return shutil.disk_usage(folder).free == 0

    wait_until(f"{member.name}'s disk stays full", stays_full)


def fill_journals(cluster: Cluster) -> None:
    """Delete keys until a majority cannot write. Unlike puts, deletes reach the journal of a full disk."""

    def has_failed() -> bool:
        for member in cluster.members:  # A snapshot that was in progress frees its temporary copy.
            fill(cluster.dev.home(member).data / "filler")
        with suppress(RaftosError):
            client.kv.delete("x" * 500)
        return sum(not cluster.is_ready(member) for member in cluster.members) >= 2

    with cluster.client(timeout_s=0.5) as client:
        wait_until("two members are not ready", has_failed)


def free_disk(cluster: Cluster, member: Member) -> None:
    resize(cluster.dev.home(member).data, ROOMY)
    cluster.wait_ready()
    assert cluster.node(member)["trouble"] is None


def hand_leadership_to(cluster: Cluster, member: Member) -> None:
    with cluster.client() as client:
        if client.leader.show().leader != member.name:
            client.leader.transfer(member.name)
    wait_until(f"{member.name} leads", lambda: cluster.leader() is member)


@pytest.mark.nightly
def test_follower_with_full_disk_stops_syncing_then_catches_up(idle: Cluster, tight: Member) -> None:
    with Writers(idle, 1) as writers:
        if idle.leader() is tight:
            hand_leadership_to(idle, idle.members[1])
        leader, term = idle.leader(), idle.status(idle.members[1])["term"]
        writers.progress(WRITES)
        fill_disk(idle, tight)
        use_up_journal(idle, tight, writers)
        synced = idle.node(tight)["synced_index"]
        writers.progress(WRITES)
        assert idle.node(tight)["synced_index"] == synced, "it claims durability without a disk"
        assert idle.leader() == leader
        assert idle.status(leader)["term"] == term
        free_disk(idle, tight)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.nightly
def test_leader_with_full_disk_steps_down(idle: Cluster, tight: Member) -> None:
    """It does not campaign while its disk is full."""

    def has_stepped_down() -> bool:
        fill(idle.dev.home(tight).data / "filler")
        return idle.leader() is not tight

    with Writers(idle, 2) as writers:
        hand_leadership_to(idle, tight)
        writers.progress(WRITES)
        fill_disk(idle, tight)
        wait_until("another member leads", has_stepped_down)
        leader, term = idle.leader(), idle.status(idle.members[1])["term"]
        writers.progress(10 * WRITES)
        assert idle.leader() == leader
        assert idle.status(leader)["term"] == term
        free_disk(idle, tight)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.nightly
def test_member_killed_with_a_full_disk_loses_nothing(idle: Cluster, tight: Member) -> None:
    with Writers(idle, 3) as writers:
        writers.progress(WRITES)
        fill_disk(idle, tight)
        idle.kill(tight)
        writers.progress(WRITES)
        resize(idle.dev.home(tight).data, ROOMY)
        idle.start(tight)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.nightly
def test_member_recovers_after_filling_its_own_disk(idle: Cluster, tight: Member) -> None:
    """The journal and the state use up the space, without a filler file."""
    with idle.client(*idle.members[1:]) as client, Writers(idle, 4) as writers:
        filled = 0
        while not reports_full_disk(idle, tight):
            filled += 1
            client.kv.put(f"large/{filled % 10}", bytes(100_000))
        writers.progress(WRITES)
        free_disk(idle, tight)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.nightly
def test_cluster_recovers_after_all_disks_fill_up(idle: Cluster) -> None:
    """No write is acknowledged meanwhile, and no earlier one is lost."""
    folders = [idle.dev.home(member).data for member in idle.members]
    with mounted(folders[0], "size=3m"), mounted(folders[1], "size=3m"), mounted(folders[2], "size=3m"):
        idle.start()
        with Writers(idle, 5) as writers:
            writers.progress(WRITES)
            for folder in folders:
                fill(folder / "filler")
            writers.trouble(6)
            fill_journals(idle)
            before = writers.acknowledgements
            writers.trouble(3)
            assert writers.acknowledgements == before
            for folder in folders:
                resize(folder, ROOMY)
            idle.wait_ready()
            writers.progress(WRITES)
        writers.check()
        idle.kill(*idle.members)
