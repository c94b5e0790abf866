"""Simulated clients of etcd leases: they grant, attach keys, renew, and revoke or abandon them.

The final checks: no key is deleted while its lease has time left, and none outlives its lease. A watch on any
member receives every revision once and in order.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftos.state.command import tag_of
from raftos.state.domains import etcd
from raftos.state.domains.etcd import Branch, Expire, Grant, Put, Renew, Revoke, Txn
from raftos.state.reader import Reader
from tests.simulation.caller import Caller
from tests.simulation.history import Asked, Violation
from tests.simulation.replay import Replay
from tests.simulation.world import World

TTL_S = 2
PAGE = 3


class Leaser(Caller):
    """A client that uses one lease after another."""

    def __init__(self, world: World, name: str, *, pace_s: float = 0.3) -> None:
        super().__init__(world, name, pace_s=pace_s)
        self._lease = 0

    def go(self) -> None:
        if self.stopped:
            return
        choice = self.world.random.random()
        if not self._lease:
            self._lease = self.world.random.getrandbits(40) + 1
            self.command(Grant(self._lease, TTL_S), self._while_it_lasts)
        elif choice < 0.5:
            key = f"{self.name}/{self.world.random.randrange(4)}".encode()
            self.command(Txn((Branch(success=(Put(key, b"here", self._lease),)),)), self._while_it_lasts)
        elif choice < 0.8:
            self.command(Renew(self._lease), self._while_it_lasts)
        else:
            if choice < 0.9:
                self.command(Revoke(self._lease), lambda _: None)
            self._lease = 0  # Unless it was revoked, the lease is left to expire.
            self._next()

    def _while_it_lasts(self, asked: Asked) -> None:
        value = getattr(asked.result, "value", None)
        if value is None or value.get("ttl_s") == 0:
            self._lease = 0
        self._next()


def check_leases(replay: Replay, readers: Iterable[Reader]) -> None:
    """Raise Violation if a key was deleted too early or too late, or a watch misses a revision."""
    ends: dict[int, int] = {}
    bound: dict[bytes, int] = {}
    revision = 1
    for done in replay.done.values():
        if done.value is None:
            continue
        match done.command:
            case Grant(id=lease) | Renew(id=lease) if done.value["ttl_s"] > 0:
                ends[lease] = done.time_ms + done.value["ttl_s"] * 1000
            case Revoke(id=lease):
                _end(ends, bound, lease)
            case Expire(leases=(seen, *_)) if (
                seen.expires_ms == ends.get(seen.id) and seen.expires_ms <= done.time_ms
            ):
                _end(ends, bound, seen.id)
            case Expire() if done.value["revision"] != revision:
                raise Violation(f"{done} ended a lease that had time left")
            case Txn(branches=(Branch(success=(Put(key=key, lease=lease), *_)), *_)):
                bound[key] = lease
        if tag_of(type(done.command)).startswith("etcd."):
            revision = done.value["revision"]
    for reader in readers:
        _check_member(reader, bound)


def _end(ends: dict[int, int], bound: dict[bytes, int], lease: int) -> None:
    del ends[lease]
    for key in [key for key, holder in bound.items() if holder == lease]:
        del bound[key]


def _check_member(reader: Reader, bound: dict[bytes, int]) -> None:
    present = {pair.key: pair.lease for pair in reader.query(etcd.Range(b"\0", b"\0")).pairs}
    if present != bound:
        raise Violation(f"the keys of leases are {present}, and should be {bound}")
    since, revisions = 1, []
    while (page := reader.query(etcd.Changes(since, PAGE))).changes:
        revisions += [change.pair.mod for change in page.changes]
        since = page.revision + 1
    if sorted(set(revisions)) != list(range(2, page.revision + 1)) or revisions != sorted(revisions):
        raise Violation(
            f"a watch is told the revisions {revisions}, and there are those up to {page.revision}"
        )
