"""Failing, slow, full and read-only disks: a member that cannot trust its disk stops, and the rest continue.

After a failed fsync the disk's contents are unknown, so the daemon logs that and exits. A slow fsync is not a
failure, but a leader that alone is slow is replaced. Both are injected with a preloaded library (`shim.py`).
Full and read-only disks are small real filesystems (`disks.py`).
"""

from __future__ import annotations

import errno
import json
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.disks import fill, mounted, remount, tells_of_full_disk
from tests.cluster.harness.faults import WRITES, Arena, Fault, inject_all
from tests.cluster.harness.shim import ShimmedCluster, shimmed_cluster
from tests.cluster.harness.workload import Workload
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

MORE = 3
FEW = 20
"""The number of writes to wait for under faults that make each write slow."""
FATAL_MESSAGE = "could lose data"
READ_ONLY_ERROR = "^raftos: .*([Rr]ead-only file system|readonly database).*"
LONG_MS = 2_500
SMALL = "64m"


@dataclass
class DiskArena(Arena):
    shimmed: ShimmedCluster


# Disks that fail: EIO on sync, errors on write.


@contextmanager
def disk_fails(arena: DiskArena, victim: Member, *, sync: int = 0, write: int = 0) -> Iterator[None]:
    """Fail the member's disk and wait until it exits with a critical message; restart it after the block."""
    deaths = count_fatal_messages(arena.cluster, victim)
    arena.shimmed.of(victim).fail_syncs(sync)
    arena.shimmed.of(victim).fail_writes(write)
    wait_until(f"{victim.name} stops", lambda: not arena.cluster.is_running(victim))
    assert count_fatal_messages(arena.cluster, victim) == deaths + 1, "it ended without saying why"
    yield
    arena.shimmed.of(victim).heal()
    arena.cluster.start(victim)


def count_fatal_messages(cluster: Cluster, member: Member) -> int:
    """Count the critical log messages with which the member stopped because of its disk."""
    entries = [json.loads(line) for line in cluster.log(member).splitlines() if line.startswith("{")]
    return sum(entry["level"] == "critical" and FATAL_MESSAGE in entry["event"] for entry in entries)


def leader_sync_fails(arena: DiskArena) -> AbstractContextManager[None]:
    return disk_fails(arena, arena.cluster.leader(), sync=errno.EIO)


def follower_sync_fails(arena: DiskArena) -> AbstractContextManager[None]:
    return disk_fails(arena, arena.follower(), sync=errno.EIO)


def leader_writes_fail(arena: DiskArena) -> AbstractContextManager[None]:
    return disk_fails(arena, arena.cluster.leader(), write=errno.EIO)


def leader_turns_read_only(arena: DiskArena) -> AbstractContextManager[None]:
    """Fail writes to open files with EROFS, as a filesystem does after an error."""
    return disk_fails(arena, arena.cluster.leader(), write=errno.EROFS)


# Slow disks.


@contextmanager
def syncs_take(arena: DiskArena, members: list[Member], milliseconds: int) -> Iterator[None]:
    for member in members:
        arena.shimmed.of(member).delay_syncs(milliseconds)
    yield
    for member in members:
        arena.shimmed.of(member).heal()


@contextmanager
def leader_syncs_for_long(arena: DiskArena) -> Iterator[None]:
    """Delay the leader's syncs beyond the election timeout; assert that it is replaced and not re-elected."""
    leader = arena.cluster.leader()
    with syncs_take(arena, [leader], LONG_MS):
        arena.another_leads(leader)
        yield
        assert not arena.cluster.leads(leader), "it leads again, on a disk that is as slow as before"


def follower_syncs_for_long(arena: DiskArena) -> AbstractContextManager[None]:
    return syncs_take(arena, [arena.follower()], LONG_MS)


def all_sync_slowly(arena: DiskArena) -> AbstractContextManager[None]:
    """Make every sync on every member take 80 ms, like a worn hard disk."""
    return syncs_take(arena, list(arena.cluster.members), 80)


DISK_FAULTS: dict[str, Fault[DiskArena]] = {
    "leader's sync fails": Fault(leader_sync_fails),
    "follower's sync fails": Fault(follower_sync_fails),
    "leader's writes fail": Fault(leader_writes_fail),
    "leader's disk turns read-only": Fault(leader_turns_read_only),
    "leader syncs for long": Fault(leader_syncs_for_long, least_s=LONG_MS / 1000),
    "follower syncs for long": Fault(follower_syncs_for_long),
    "all sync slowly": Fault(all_sync_slowly, writes=FEW),
}


@pytest.fixture
def shimmed(tmp_path: Path) -> Iterator[ShimmedCluster]:
    with shimmed_cluster(tmp_path) as cluster:
        cluster.forgive(FATAL_MESSAGE)
        cluster.start()
        yield cluster


@pytest.mark.parametrize("seed", range(2, 4))
def test_random_disk_faults(shimmed: ShimmedCluster, seed: int) -> None:
    inject_all(DiskArena(shimmed, seed, shimmed), DISK_FAULTS, MORE)
    assert all(shim.count("syncs") for shim in shimmed.shims.values()), "the shim sees no syncs"


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS], ids=["EIO", "EROFS"])
def test_idle_leader_exits_when_its_disk_fails(shimmed: ShimmedCluster, number: int) -> None:
    """No client is connected to the leader itself."""
    shimmed.settle()
    leader = shimmed.leader()
    with shimmed.client(*shimmed.followers()) as client:
        shimmed.of(leader).fail_writes(number)
        client.kv.put("the last straw", "1")
        wait_until(f"{leader.name} stops", lambda: not shimmed.is_running(leader))
        assert client.kv.get("the last straw").version == 1
    assert count_fatal_messages(shimmed, leader) == 1
    shimmed.of(leader).heal()
    shimmed.start(leader)
    shimmed.settle()


def test_member_exits_when_its_state_cannot_be_synced(tmp_path: Path) -> None:
    """The journal still works, but the state might not survive a power failure."""
    with shimmed_cluster(tmp_path, "state") as cluster:
        cluster.forgive(FATAL_MESSAGE)
        cluster.start()
        cluster.settle()
        leader = cluster.leader()
        cluster.of(leader).fail_syncs()
        with cluster.client(*cluster.followers()) as client:
            client.kv.put("the last straw", "1")
            wait_until(f"{leader.name} stops", lambda: not cluster.is_running(leader))
            assert client.kv.get("the last straw").version == 1
        assert count_fatal_messages(cluster, leader) == 1
        assert "cannot sync the state" in cluster.log(leader)
        cluster.of(leader).heal()
        cluster.start(leader)
        cluster.settle()


def test_acknowledged_writes_survive_failure_of_all_disks(shimmed: ShimmedCluster) -> None:
    with Workload(shimmed, 6) as load:
        load.progress(WRITES)
        for member in shimmed.members:
            shimmed.of(member).fail_syncs()
        load.trouble(1)
        wait_until("all have stopped", lambda: not any(map(shimmed.is_running, shimmed.members)))
        for member in shimmed.members:
            shimmed.of(member).heal()
        shimmed.start()
        load.progress(WRITES)
    load.check()


# Disks that are full or read-only: real ones.


def folder_of(arena: Arena, member: Member) -> Path:
    return arena.cluster.dev.home(member).data


def reports_full_disk(cluster: Cluster, member: Member) -> bool:
    fill(cluster.dev.home(member).data / "filler")
    answer = cluster.ask(member, "/readyz")
    return answer is not None and answer.status == 503 and tells_of_full_disk(answer.body.decode())


def has_disk_alarm(cluster: Cluster, member: Member) -> bool:
    alarms = cluster.status(member)["alarms"]
    return ("DISK_FULL", member.name) in {(each["alarm"], each.get("node")) for each in alarms}


@contextmanager
def full(arena: Arena, *victims: Member) -> Iterator[None]:
    """Fill the victims' disks during the block, then wait until they recover automatically."""
    fillers = [folder_of(arena, victim) / "filler" for victim in victims]
    for filler in fillers:
        fill(filler)
    # With a majority full, growing writes are rejected, so a member's next write to disk may never fail.
    reports = reports_full_disk if len(victims) == 1 else has_disk_alarm
    for victim in victims:
        wait_until(f"{victim.name} reports its full disk", partial(reports, arena.cluster, victim))
    yield
    for filler in fillers:
        filler.unlink()
    arena.cluster.wait_ready()


def leader_full(arena: Arena) -> AbstractContextManager[None]:
    return full(arena, arena.cluster.leader())


def follower_full(arena: Arena) -> AbstractContextManager[None]:
    return full(arena, arena.follower())


def two_full(arena: Arena) -> AbstractContextManager[None]:
    return full(arena, *arena.choice.sample(list(arena.cluster.members), 2))


@contextmanager
def killed_while_full(arena: Arena) -> Iterator[None]:
    victim = arena.any_member()
    with full(arena, victim):
        arena.cluster.kill(victim)
        yield
        arena.cluster.spawn(victim)


@contextmanager
def starts_on_read_only(arena: Arena) -> Iterator[None]:
    """Restart a member on a read-only disk, and assert that it exits with a one-line error."""
    victim = arena.any_member()
    arena.cluster.kill(victim)
    log_length = len(arena.cluster.log(victim))
    remount(folder_of(arena, victim), "ro")
    arena.cluster.spawn(victim)
    wait_until(f"{victim.name} refuses to start", lambda: not arena.cluster.is_running(victim))
    [message] = arena.cluster.log(victim)[log_length:].splitlines()
    assert re.search(READ_ONLY_ERROR, message), message
    yield
    remount(folder_of(arena, victim), "rw")
    arena.cluster.start(victim)


SPACE_FAULTS: dict[str, Fault[Arena]] = {
    "leader's disk full": Fault(leader_full),
    "follower's disk full": Fault(follower_full),
    "two disks full": Fault(two_full, serves=False),
    "killed while its disk is full": Fault(killed_while_full),
    "starts on a read-only disk": Fault(starts_on_read_only),
}


@pytest.fixture
def mounts(idle: Cluster) -> Iterator[Cluster]:
    """A running cluster whose data directories are small disks."""
    folders = [idle.dev.home(member).data for member in idle.members]
    options = f"size={SMALL}"
    with mounted(folders[0], options), mounted(folders[1], options), mounted(folders[2], options):
        idle.forgive("read-only", "readonly", "Read-only")
        idle.start()
        try:
            yield idle
        finally:
            idle.kill(*idle.members)


@pytest.mark.root
def test_random_space_faults(mounts: Cluster) -> None:
    inject_all(Arena(mounts, 2), SPACE_FAULTS, MORE)
