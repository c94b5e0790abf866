"""An in-process fake of `Consensus`, for testing the layers above it.

A `MemoryCluster` has one `MemoryConsensus` per member, each with its own real state machine. A proposal
becomes one entry, timestamped with the wall clock, and is applied immediately on every reachable member.
There is no journal.

Membership changes follow the rules of `configuration.py`. An added member participates once `join` is called
for it, and a joining member then becomes a voter immediately. A snapshot is a copy of the member's state,
held in memory.

Tests can inject faults: `cut(member)` isolates a member, `outcome_unknown` applies a proposal but loses the
response, `delay_s` slows commits, `trouble` simulates a full disk, `changing` a membership change in
progress, and `behind_ms` a cluster time that lags until the next entry.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

from raftos.consensus.base import ExtendEntry, Handler, Role, Status
from raftos.consensus.configuration import Add, Change, Configuration, Peer, Remove, Standing, apply_change
from raftos.consensus.snapshots.format import Header, encoded
from raftos.consensus.sync_times import SyncTimes
from raftos.errors import Busy, Conflict, InvalidInput, NoQuorum, NotReady, OutcomeUnknown, Unreachable
from raftos.state.command import encode_entry
from raftos.state.machine import Machine


class MemoryCluster:
    """A fake cluster that commits without running Raft. The first member to join is the leader."""

    def __init__(self) -> None:
        self.members: dict[str, MemoryConsensus] = {}
        self.configuration = Configuration(())
        self.configuration_index = 0
        self.changing = False
        self.leader_id: str | None = None
        self.term = 1
        self.delay_s = 0.0
        self.outcome_unknown = False
        self.entries: list[bytes] = []
        self._cut: set[str] = set()

    def join(self, member_id: str, machine: Machine) -> MemoryConsensus:
        """Add a member, as a voter unless configured as a learner. `machine` must be empty or up to date."""
        return MemoryConsensus(machine, member_id, cluster=self)

    def admit(self, member: MemoryConsensus) -> None:
        """Register a member, which catches up if it is in the configuration and leads if no member does."""
        self.members[member.member_id] = member
        if (peer := self.configuration.peer(member.member_id)) is None:
            self._put(Peer(member.member_id, ""))
        else:
            member.apply(self.entries)
            if peer.standing == Standing.JOINING:
                self._put(Peer(peer.id, peer.address))
        self.leader_id = self.leader_id or member.member_id

    def change(self, change: Change, index: int) -> int:
        """Apply a membership change at `index`; return the configuration's index. See `Consensus.change`."""
        after = apply_change(self.configuration, change)
        if after == self.configuration:
            return self.configuration_index
        if self.changing:
            raise Busy("another membership change is in progress; try again in a moment")
        if isinstance(change, Remove) and change.id == self.leader_id:
            raise Conflict("the leader cannot be removed; transfer leadership first")
        if not isinstance(change, Add) and not self._is_majority(after.voters):
            raise Conflict("it would leave no majority of voters that can be reached")
        self.configuration = after
        self.configuration_index = index
        return index

    def _put(self, peer: Peer) -> None:
        """Add a member to the configuration, or replace the one with its id."""
        others = [other for other in self.configuration.peers if other.id != peer.id]
        peers = tuple(sorted([*others, peer], key=lambda each: each.id))
        self.configuration = Configuration(peers, self.configuration.removed)

    def _is_majority(self, voters: Sequence[str]) -> bool:
        return 2 * sum(voter in voters for voter in self.reachable()) > len(voters)

    def cut(self, member_id: str) -> None:
        """Isolate a member. If it was the leader, the next reachable voter takes over."""
        self._cut.add(member_id)
        if member_id == self.leader_id:
            self.elect(next(iter(self.electable()), None))

    def heal(self, member_id: str) -> None:
        """Reconnect an isolated member and apply the entries that it missed."""
        self._cut.discard(member_id)
        self.members[member_id].apply(self.entries)
        if self.leader_id is None:
            self.elect(member_id)

    def elect(self, member_id: str | None) -> None:
        """Start a new term with this leader, or with none, and notify all members."""
        self.leader_id = member_id
        self.term += 1
        for member in self.members.values():
            member.announce_role()

    def reachable(self) -> list[str]:
        """Return the ids of the members that are neither isolated nor removed."""
        gone = {*self._cut, *self.configuration.removed}
        return [name for name in self.members if name not in gone]

    def electable(self) -> list[str]:
        """Return the ids of the reachable voters."""
        return [name for name in self.reachable() if name in self.configuration.voters]

    def has_quorum(self, member_id: str) -> bool:
        return member_id in self.reachable() and self._is_majority(self.configuration.voters)

    def commit(self, requests: Sequence[bytes], time_ms: int) -> list[bytes]:
        """Append one entry, apply it on every reachable member, and return its results."""
        leader = self.members.get(self.leader_id or "")
        added = leader.extend_entry(leader.machine.applied_index + 1, requests) if leader else []
        self.entries.append(encode_entry(time_ms, [*requests, *added]))
        results = [self.members[name].apply(self.entries) for name in self.reachable()]
        return results[0][: len(requests)]


class MemoryConsensus:
    """One member's fake `Consensus`. Without `cluster`, it forms a single-member cluster."""

    def __init__(
        self, machine: Machine, member_id: str = "m1", *, cluster: MemoryCluster | None = None
    ) -> None:
        self.machine = machine
        self.member_id = member_id
        self.trouble: str | None = None
        self.behind_ms = 0
        self.barriers = 0
        self.proposals = 0
        self.held_snapshots = 0
        self.cluster = cluster or MemoryCluster()
        self._first_index = machine.applied_index
        self.handler: Handler | None = None
        self._role_listeners: list[Callable[[Role, int], None]] = []
        self._extend_entry: ExtendEntry | None = None
        self._applied_listeners: list[Callable[[int], None]] = []
        self.cluster.admit(self)

    async def propose(self, requests: Sequence[bytes], deadline: float) -> list[bytes]:
        self.proposals += 1
        self._require_quorum()
        if self.trouble:
            raise NotReady(self.trouble)
        await self._delay(deadline)
        results = self.cluster.commit(requests, self._stamp_ms())
        if self.cluster.outcome_unknown:
            raise OutcomeUnknown("the response was lost; retry with the same request_id")
        return results

    async def read_barrier(self, deadline: float, *, applied: bool = True) -> int:
        self.barriers += 1
        self._require_quorum()
        await self._delay(deadline)
        return self.machine.applied_index

    async def transfer(self, target_id: str | None, deadline: float) -> str:
        self._require_quorum()
        await self._delay(deadline)
        others = [name for name in self.cluster.electable() if name != self.cluster.leader_id]
        target = target_id or next(iter(others), self.member_id)
        if target not in self.cluster.configuration.voters:
            raise InvalidInput(f"{target!r} is not a voter; `raftos node ls` lists the members")
        if target not in self.cluster.reachable():
            raise Conflict(f"{target} is not connected; the leader is unchanged")
        self.cluster.elect(target)
        return target

    async def change(self, change: Change, deadline: float) -> int:
        self._require_quorum()
        if isinstance(change, Add) and not change.address:
            raise InvalidInput("a new member needs an address, as host:port")
        await self._delay(deadline)
        return self.cluster.change(change, self.machine.applied_index)

    async def snapshot(self, deadline: float | None, index: int | None = None) -> MemorySnapshot:
        if self.trouble:
            raise NotReady(self.trouble)
        assert (index or 0) <= self.machine.applied_index
        await self._delay(math.inf if deadline is None else deadline)
        return MemorySnapshot(self)

    async def ask(self, member_id: str, body: bytes, timeout_s: float) -> bytes:
        peer = self.cluster.members.get(member_id)
        reachable = self.cluster.reachable()
        if peer is None or peer.handler is None or not {member_id, self.member_id} <= set(reachable):
            await asyncio.sleep(0)
            raise Unreachable(f"member {member_id} is not responding")
        async with asyncio.timeout(timeout_s):
            return await peer.handler(self.member_id, body)

    def on_ask(self, handler: Handler) -> None:
        self.handler = handler

    def on_role(self, listener: Callable[[Role, int], None]) -> None:
        self._role_listeners.append(listener)

    def on_entry(self, extend: ExtendEntry) -> None:
        self._extend_entry = extend

    def extend_entry(self, index: int, requests: Sequence[bytes]) -> list[bytes]:
        """Return the requests that the `on_entry` callback adds to the entry `index`."""
        return self._extend_entry(index, requests) if self._extend_entry else []

    def on_applied(self, listener: Callable[[int], None]) -> None:
        self._applied_listeners.append(listener)

    def distrust(self, reason: str) -> None:
        """Mark the member as permanently unhealthy. If it leads, the next reachable member takes over."""
        self.trouble = reason
        if self.role == Role.LEADER:
            others = [name for name in self.cluster.reachable() if name != self.member_id]
            self.cluster.elect(next(iter(others), self.member_id))

    def watching(self, watching: bool) -> None:
        """Do nothing: this fake never delays commit notifications, with or without watchers."""

    def cluster_time_ms(self) -> int:
        return self._stamp_ms() - self.behind_ms

    def sync_times(self) -> SyncTimes:
        return SyncTimes()

    def status(self) -> Status:
        applied = self.machine.applied_index
        reachable = self.cluster.reachable()
        committed = self._first_index + len(self.cluster.entries)
        return Status(
            member_id=self.member_id,
            role=self.role,
            leader_id=self.cluster.leader_id if self.member_id in reachable else None,
            term=self.cluster.term,
            commit_index=committed if self.member_id in reachable else applied,
            applied_index=applied,
            last_index=applied,
            synced_index=applied,
            voters=self.cluster.configuration.voters,
            learners=self.cluster.configuration.learners,
            joining=self.cluster.configuration.joining,
            removed=self.cluster.configuration.removed,
            connected=tuple(name for name in reachable if name != self.member_id),
            has_quorum=self.cluster.has_quorum(self.member_id),
            trouble=self.trouble,
        )

    async def start(self) -> None:
        self.announce_role()

    async def stop(self) -> None:
        self.cluster.cut(self.member_id)

    @property
    def role(self) -> Role:
        if self.member_id in self.cluster.configuration.learners:
            return Role.LEARNER
        return Role.LEADER if self.cluster.leader_id == self.member_id else Role.FOLLOWER

    def announce_role(self) -> None:
        """Call the role listeners with the current role and term."""
        for listener in self._role_listeners:
            listener(self.role, self.cluster.term)

    def apply(self, entries: Sequence[bytes]) -> list[bytes]:
        """Apply the entries that this member has not applied yet, and return the last one's results."""
        done = self.machine.applied_index - self._first_index
        missing = [(self._first_index + at + 1, entries[at]) for at in range(done, len(entries))]
        results = self.machine.apply(missing) if missing else [[]]
        if missing:
            self.behind_ms = 0
        for listener in self._applied_listeners:
            listener(self.machine.applied_index)
        return results[-1]

    def _stamp_ms(self) -> int:
        """Return the timestamp for a new entry: the wall clock, but not before the last entry's."""
        return max(self.machine.time_ms, time.time_ns() // 1_000_000)

    def _require_quorum(self) -> None:
        if not self.cluster.has_quorum(self.member_id):
            raise NoQuorum("a majority of the members cannot be reached; nothing was proposed")

    async def _delay(self, deadline: float) -> None:
        """Sleep for the injected commit delay. Raises NoQuorum if that passes the deadline."""
        if not self.cluster.delay_s:
            return
        left_s = deadline - time.monotonic()
        if self.cluster.delay_s > left_s:
            await asyncio.sleep(max(left_s, 0))
            raise NoQuorum("not committed before the deadline; nothing was proposed")
        await asyncio.sleep(self.cluster.delay_s)


class MemorySnapshot:
    """An in-memory snapshot, counted in its member's `held_snapshots` until it is released."""

    def __init__(self, member: MemoryConsensus) -> None:
        self._member = member
        member.machine.save()
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "state")
            copy = member.machine.copy_to(path)
            header = Header(
                cluster_id=copy.cluster_id,
                index=copy.applied_index,
                term=1,
                configuration=b"",
                time_ms=copy.time_ms,
                revision=copy.revision,
                state_hash=copy.state_hash,
                state_format=copy.format,
                raw_bytes=copy.size_bytes,
                version="",
                created_ms=0,
                requires_encryption=copy.requires_encryption,
            )
            self._content = b"".join(encoded(header, [path.read_bytes()]))
        self.index = copy.applied_index
        self.size_bytes = len(self._content)
        member.held_snapshots += 1

    def read(self, offset: int, size: int) -> bytes:
        return self._content[offset : offset + size]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._member.held_snapshots -= 1
