"""The cluster is unaffected by wall clocks that jump by hours, on some or all members.

The shim (`shim.py`) offsets each daemon's wall clock but not its monotonic clock, as a time correction would.
Besides linearizability, these invariants hold while clocks jump:

* a lock that is renewed is never lost;
* a key with a TTL, of two seconds or an hour, exists until it expires and is deleted soon after;
* cluster time never outruns real time, and falls behind only by the gaps between leaders;
* no request id is rejected as too old, even from a client with a wrong clock.
"""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from raftos.client import Client
from raftos.client.lock import BlockingLock
from raftos.dev.cluster import Member
from raftos.errors import NotFound
from tests.cluster.harness.daemons import CONTEXT, Cluster
from tests.cluster.harness.faults import MEANWHILE, Arena, Fault, inject_all
from tests.cluster.harness.shim import HOUR_S, Shim, ShimmedCluster, compiled, shimmed_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

MORE = 3
TTL_S = 2.0
LONG_TTL_S = 3600.0
"""The TTL of a key that must outlive all faults, although they move clocks by hours."""
SOONEST_S = 0.2
"""How early a key may expire, because cluster time can gain a little at a leader change."""
LOCK_TTL_S = 20.0
MAIN = "from raftos_cli.main import main; main()"
AHEAD_MS = 500
"""How far a member's reported cluster time may be ahead of real elapsed time."""
BEHIND_MS = 60_000
"""How far cluster time may fall behind. It stops without a leader, but a clock jump would be hours."""


@dataclass
class ClockArena(Arena):
    shimmed: ShimmedCluster
    client: Client
    held: BlockingLock
    times: ClusterTime

    @contextmanager
    def unharmed(self, name: str) -> Iterator[None]:
        """Check the held lock, the short and long TTLs, and cluster time around each fault."""
        with check_ttl_around(self.client, f"short/{len(self.load.windows)}"):
            yield
        self.times.check()
        assert exists(self.client, "long"), f"a key with a one-hour TTL expired during {name}"
        assert not self.held.lost, f"a lock was lost to {name}"

    def jump(self, member: Member, hours: float) -> None:
        self.shimmed.of(member).set_clock_ahead(int(hours * HOUR_S))

    def restart(self, *members: Member) -> None:
        self.cluster.kill(*members)
        self.cluster.start(*members)


@contextmanager
def leader_jumps_ahead(arena: ClockArena) -> Iterator[None]:
    arena.jump(arena.cluster.leader(), 5)
    yield


@contextmanager
def leader_jumps_back(arena: ClockArena) -> Iterator[None]:
    arena.jump(arena.cluster.leader(), -5)
    yield


@contextmanager
def all_jump_apart(arena: ClockArena) -> Iterator[None]:
    for member in arena.cluster.members:
        arena.jump(member, arena.choice.uniform(-48, 48))
    yield


@contextmanager
def jumps_every_moment(arena: ClockArena) -> Iterator[None]:
    for _ in range(20):
        arena.jump(arena.any_member(), arena.choice.uniform(-2, 2))
        arena.moment(0.1)
        arena.load.progress(MEANWHILE)
    yield


@contextmanager
def next_leader_is_ahead(arena: ClockArena) -> Iterator[None]:
    """Restart a follower with its clock a day ahead, and make it the leader."""
    member = arena.follower()
    arena.jump(member, 24)
    arena.restart(member)
    hand_over(arena, member)
    yield


@contextmanager
def next_leader_is_behind(arena: ClockArena) -> Iterator[None]:
    """Restart a follower with its clock a day behind, and make it the leader."""
    member = arena.follower()
    arena.jump(member, -24)
    arena.restart(member)
    hand_over(arena, member)
    yield


@contextmanager
def all_start_apart(arena: ClockArena) -> Iterator[None]:
    """Restart all members with random clock offsets, as after a power failure."""
    for member in arena.cluster.members:
        arena.jump(member, arena.choice.uniform(-48, 48))
    arena.restart(*arena.cluster.members)
    yield


def hand_over(arena: ClockArena, member: Member) -> None:
    if arena.cluster.leader() is not member:
        arena.client.leader.transfer(member.name)
    wait_until(f"{member.name} leads", lambda: arena.cluster.leader() is member)


CLOCK_FAULTS: dict[str, Fault[ClockArena]] = {
    "leader's clock jumps ahead": Fault(leader_jumps_ahead),
    "leader's clock jumps back": Fault(leader_jumps_back),
    "all clocks jump apart": Fault(all_jump_apart),
    "clocks jump every moment": Fault(jumps_every_moment),
    "next leader a day ahead": Fault(next_leader_is_ahead),
    "next leader a day behind": Fault(next_leader_is_behind),
    "all start with clocks apart": Fault(all_start_apart),
}


class ClusterTime:
    """Compares the cluster time that each member reports with real elapsed time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._offset_ms: float | None = None

    def check(self) -> None:
        for member in self._cluster.members:
            before_s = time.monotonic()
            reported = self._cluster.request(member, "/v1/kv/get?key=missing").headers.get("raftos-time")
            after_s = time.monotonic()
            assert reported is not None
            if self._offset_ms is None:
                self._offset_ms = int(reported) - before_s * 1000
            off_ms = int(reported) - after_s * 1000 - self._offset_ms
            assert -BEHIND_MS < off_ms < AHEAD_MS, f"{member.name} reports a time {off_ms:+.0f} ms off"


@contextmanager
def check_ttl_around(client: Client, key: str) -> Iterator[None]:
    """Write a key with a TTL before the block; afterwards assert that it expires, but not early."""
    began_s = time.monotonic()
    client.kv.put(key, "x", ttl_s=TTL_S)
    yield
    if not exists(client, key):
        assert time.monotonic() - began_s > TTL_S - SOONEST_S, f"{key} was gone too early"
    wait_until(f"{key} is gone", lambda: not exists(client, key))


def exists(client: Client, key: str) -> bool:
    try:
        client.kv.get(key)
    except NotFound:
        return False
    return True


@pytest.fixture
def shimmed(tmp_path: Path) -> Iterator[ShimmedCluster]:
    with shimmed_cluster(tmp_path) as made:
        made.start()
        yield made


def test_random_clock_faults(shimmed: ShimmedCluster) -> None:
    seed = 2
    with shimmed.client() as client, client.lock("held", ttl_s=LOCK_TTL_S) as held:
        client.kv.put("long", "x", ttl_s=LONG_TTL_S)
        arena = ClockArena(shimmed, seed, shimmed, client, held, ClusterTime(shimmed))
        inject_all(arena, CLOCK_FAULTS, MORE)
    assert all(shim.count("clock_reads") for shim in shimmed.shims.values()), "the shim saw no clock reads"


@pytest.mark.parametrize("hours", [-30, 30])
def test_write_from_client_with_wrong_clock_is_applied_once(
    cluster: Cluster, tmp_path: Path, hours: int
) -> None:
    shim = Shim(tmp_path / "client.control", tmp_path / "nothing", compiled(tmp_path))
    shim.set_clock_ahead(hours * HOUR_S)
    environment = os.environ | shim.environment | {"RAFTOS_HOME": str(cluster.directory / "home")}
    command = [sys.executable, "-c", MAIN, "kv", "put", "a", "1", "-o", "json", "--context", CONTEXT]
    done = subprocess.run(command, env=environment, check=False, capture_output=True, text=True)
    assert done.returncode == 0
    assert done.stderr == ""
    assert shim.count("clock_reads") > 0
    with cluster.client() as client:
        assert client.kv.get("a").version == 1


def test_corrected_clock_renews_the_certificate_and_ages_the_backup(tmp_path, monkeypatch):
    def is_valid():
        pem = ssl.get_server_certificate(("127.0.0.1", member.api_port))
        certificate = x509.load_pem_x509_certificate(pem.encode())
        return certificate.not_valid_before_utc < datetime.now(UTC) < certificate.not_valid_after_utc

    def alarms():
        client.kv.put("a", "1")
        return [(each.alarm, each.node) for each in client.status().alarms if each.alarm != "SLOW_DISK"]

    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with shimmed_cluster(tmp_path) as cluster:
        cluster.start()
        with cluster.client() as client:
            cluster.of(member := cluster.leader()).set_clock_ahead(5 * 365 * 24 * HOUR_S)
            wait_until("the leader is named", lambda: alarms() == [("CLOCK_SKEW", member.name)])
            client.backup.create(str(tmp_path / "backups"))
            wait_until("the certificate follows the clock", lambda: not is_valid(), 30)
            cluster.of(member).heal()
            client.backup.set_max_age(1)
            wait_until("the backup is old", lambda: alarms() == [("BACKUP_OVERDUE", None)])
            wait_until("the certificate is valid", is_valid, 30)
