"""Membership changes during faults: an extra member, the guest, repeatedly joins and is removed.

The guest has a directory and ports, so clients always list its endpoint, but it is not an initial voter. It
joins each time with a new id and no data, like a replaced host. Each removal is permanent, and its daemon
must then exit on its own.

    `Guest(cluster, seed)`            a guest that has not joined yet
    `guest.changes(faults)`           the same faults, each with a membership change near its start

Each change is retried until it succeeds, on a random initial member, even one that is paused, dead or
partitioned.
"""

from __future__ import annotations

import io
import random
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import TypeVar

from raftos.client import Client
from raftos.dev.cluster import Member
from raftos.errors import Conflict, Unavailable
from raftos.host.ports import LOOPBACK
from tests.cluster.harness.daemons import EXPELLED, Cluster
from tests.cluster.harness.faults import Arena, Fault
from tests.waiting import wait_until

CHANGE_S = 60.0
ATTEMPT_S, REST_S = 2.0, 0.1
LOG_BYTES, VALUES, VALUE_BYTES = 4 * 2**20, 160, 2**18
ARRIVING_S, LEAVING_S, LATEST_S = 1.5, 0.2, 0.6
"""How long a join or removal may start before its fault, and how long after. A join takes about ARRIVING_S,
so faults hit all its phases.
"""
A = TypeVar("A", bound=Arena)
T = TypeVar("T")


class Guest:
    """The extra member of a running cluster that has enabled the newest level (`Cluster.settle`)."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._choice = random.Random(seed)
        self._hosts = list(cluster.members)
        self._committed, self._aborted = threading.Event(), threading.Event()
        self.member = cluster.dev.members[-1]
        assert not cluster.belongs(self.member), "this cluster has no guest"
        cluster.forgive(EXPELLED)

    def changes(self, faults: Mapping[str, Fault[A]]) -> dict[str, Fault[A]]:
        """Wrap each fault so that the guest joins or leaves at about the time when the fault starts.

        If a quorum survives the fault, the change must commit while it lasts. The change must be complete
        afterwards.
        """
        return {name: replace(fault, strike=self._with_change(fault)) for name, fault in faults.items()}

    def _with_change(self, fault: Fault[A]) -> Callable[[A], AbstractContextManager[None]]:
        @contextmanager
        def strike(arena: A) -> Iterator[None]:
            with self._change(), fault.strike(arena):
                if fault.serves:
                    wait_until("the change is committed", self._committed.is_set, CHANGE_S)
                yield
            if self._cluster.belongs(self.member):
                self._check_serves()
            else:
                self._cluster.wait_expelled(self.member)

        return strike

    @contextmanager
    def _change(self) -> Iterator[None]:
        """Join or leave on a thread that starts shortly before or after the block, and wait for it on
        exit.
        """
        self._committed.clear()
        here = self._cluster.belongs(self.member)
        after_s = self._choice.uniform(-(LEAVING_S if here else ARRIVING_S), LATEST_S)
        with ThreadPoolExecutor(1) as thread:
            change = thread.submit(self.leave if here else self.join, max(0.0, after_s))
            try:
                time.sleep(max(0.0, -after_s))
                yield
            except BaseException as failure:
                self._aborted.set()
                failure.add_note(f"the concurrent membership change: {change.exception()!r}")
                raise
            change.result()

    def join(self, after_s: float = 0) -> None:
        """Join as a new member, start the daemon, and wait until it has a snapshot and is a voter."""
        time.sleep(after_s)
        member = self.member
        member.id = secrets.token_hex(8)
        shutil.rmtree(self._cluster.dev.home(member).data, ignore_errors=True)
        self._cluster.configure(member, member_id=member.id)
        peer_address = f"{LOOPBACK}:{member.peer_port}"
        self._retry(
            lambda client: client.members.add(
                member.id, member.name, peer_address=peer_address, endpoint=member.endpoint
            )
        )
        self._committed.set()
        self._cluster.spawn(member)
        self._cluster.members = [*self._hosts, member]
        wait_until("the guest votes", lambda: self._retry(self._votes), CHANGE_S)
        assert self._has_snapshot(), "the guest became a voter before it received a snapshot"

    def leave(self, after_s: float = 0) -> None:
        """Remove the guest, even if no fault tolerance remains. Later faults no longer target it."""
        time.sleep(after_s)
        self._cluster.members = self._hosts
        self._retry(lambda client: client.members.remove(self.member.id, force=True))
        self._committed.set()

    def _votes(self, client: Client) -> bool:
        return any(each.id == self.member.id and each.role == "voter" for each in client.members.show().items)

    def _has_snapshot(self) -> bool:
        return any((self._cluster.dev.home(self.member).data / "snapshots").glob("*.snapshot"))

    def _check_serves(self) -> None:
        """Check that the guest serves a write and a read as a client's only endpoint."""
        self._cluster.wait_ready(self.member)
        self._retry(lambda client: client.kv.put("guest", self.member.id), self.member)
        assert (
            self._retry(lambda client: client.kv.get("guest"), self.member).value.decode() == self.member.id
        )

    def _retry(self, what: Callable[[Client], T], of: Member | None = None) -> T:
        """Run `what` with a client of the member `of`, or of a random host, retrying until it succeeds."""
        deadline = time.monotonic() + CHANGE_S
        while not self._aborted.is_set():
            member = of or self._choice.choice(self._hosts)
            try:
                with self._cluster.client(member, timeout_s=ATTEMPT_S) as client:
                    return what(client)
            except (Unavailable, Conflict) as error:
                if time.monotonic() > deadline:
                    raise AssertionError(f"no member accepted the request within {CHANGE_S:g} s") from error
                time.sleep(REST_S)
        raise AssertionError("aborted because the fault injection failed")


def outgrow_journals(cluster: Cluster) -> None:
    """Start the cluster and write enough to compact every journal, so that a new member needs a snapshot."""
    for member in cluster.dev.members:
        cluster.configure(member, snapshot_log_bytes=LOG_BYTES)
    cluster.start(*cluster.members)
    noise = random.Random(1)
    with cluster.client() as client:
        for number in range(VALUES):
            client.kv.put(f"ballast/{number}", noise.randbytes(VALUE_BYTES))
    cluster.settle()
    for member in cluster.members:  # After a slow snapshot, a member postpones its next one.
        with cluster.client(member, timeout_s=CHANGE_S) as client:
            client.snapshot.save(io.BytesIO(), stale=True)
    wait_until("compaction", lambda: all("trimmed the log" in cluster.log(each) for each in cluster.members))
