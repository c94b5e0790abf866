"""The state shared by a replica's components: engine, journal, configuration, links and output.

Invariant: a vote or acknowledgement is sent only after everything written to the journal before it is durable
(`RaftCore.send_after_sync`). Heartbeats and their confirmations wait for no sync.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from raftos.consensus.configuration import Configuration, decode
from raftos.consensus.raft.engine import APPEND_BYTES, Engine, EngineLog
from raftos.consensus.raft.guard import Rules
from raftos.consensus.raft.messages import Message
from raftos.errors import RaftosError


class Mark(Protocol):
    """The latest configuration entry, which the journal retains even after compaction."""

    @property
    def index(self) -> int: ...
    @property
    def payload(self) -> bytes: ...


class ReplicaLog(EngineLog, Protocol):
    """The interface of the on-disk log that the Raft core uses: its entries, and how many are durable."""

    @property
    def mark(self) -> Mark | None: ...
    def install(self, index: int, term: int, mark: bytes | None) -> None:
        """Reset the log to follow a snapshot. `mark` is the snapshot's encoded Raft configuration."""

    def bytes_since(self, index: int) -> int: ...
    @property
    def position(self) -> int: ...
    @property
    def synced_position(self) -> int: ...
    @property
    def synced_index(self) -> int: ...
    @property
    def synced_term(self) -> int: ...
    @property
    def synced_vote(self) -> str | None: ...


@dataclass(frozen=True)
class Timings:
    """Raft timeouts in seconds. A follower campaigns after one to two `election_s` without a leader."""

    heartbeat_s: float = 0.1
    election_s: float = 0.5
    append_bytes: int = APPEND_BYTES
    """The approximate size limit of one AppendEntries message. Simulation tests lower it to force splits."""

    @property
    def fallback_s(self) -> float:
        """The check-quorum timeout: a leader steps down if no quorum has responded for this long."""
        return 2 * self.election_s


Frame = tuple[str, int, Message]
"""An outgoing message as (peer id, number that identifies the connection to send it on, message)."""


@dataclass(frozen=True, slots=True)
class Offer:
    """A snapshot that the leader offered and that this member needs to download."""

    peer: str
    generation: int
    index: int
    term: int
    """The term of the last entry included in the snapshot."""
    size_bytes: int


@dataclass(slots=True)
class Output:
    """The Raft core's pending output for its I/O layer to carry out, like etcd's `Ready`."""

    frames: list[Frame] = field(default_factory=list)
    committed: list[tuple[int, bytes]] = field(default_factory=list)
    """Committed (index, command) pairs to apply in order. Report the results with `RaftReplica.applied`."""
    done: list[tuple[Hashable, object]] = field(default_factory=list)
    """Finished local calls, as (the caller's token, outcome): write results, a read index or an error."""
    offers: list[Offer] = field(default_factory=list)
    """Snapshots to download. After restoring one, call `RaftReplica.install`."""

    def __bool__(self) -> bool:
        return bool(self.frames or self.committed or self.done or self.offers)


class RaftCore:
    """The state shared by the components of one member's Raft node, such as elections and replication.

    Its clock, the attribute `now`, is set only by the enclosing `RaftReplica`.
    """

    def __init__(
        self,
        member_id: str,
        first: Configuration,
        journal: ReplicaLog,
        timings: Timings,
        random: Random,
        rules: Rules,
    ) -> None:
        """Set up the shared state.

        `first` is the cluster's initial membership, used until the log contains a configuration entry.
        """
        self.member_id = member_id
        self.journal = journal
        self.timings = timings
        self.random = random
        self.rules = rules
        self.now = 0.0
        self.links: dict[str, int] = {}
        self.connected: tuple[str, ...] = ()
        """The ids of the connected peers, sorted."""
        self.output = Output()
        self.engine: Engine
        self._first = first
        self._configure()
        self.snapshot: tuple[int, int, int] | None = None
        """(last index, last term, size in bytes) of the newest snapshot on this member's disk."""
        self.offered_index = 0
        """The highest index of any snapshot that a leader offered. It is committed, even beyond this log."""
        self.announced_index = 0
        """The highest commit index received from a leader. For status only: the local log may be shorter."""
        self.expelled: str | None = None
        """The error message to stop with if this member was removed from the cluster, else None."""
        self.leader: str | None = None
        """The currently reachable leader: this member, or a connected peer with a recent heartbeat."""
        self.trouble: str | None = None
        """Why this member cannot persist or apply entries (such as a full disk), or None."""
        self.unsynced_since: float | None = None
        self.last_sync_s = 0.0
        self._held: deque[tuple[int, str, int, Message]] = deque()
        """The messages that wait for a sync: (journal position, peer, link generation, message)."""

    # Methods for cluster membership. The log's latest configuration applies even before it is committed.

    def adopt_configuration(self) -> None:
        """Switch to the log's latest configuration, if that has changed."""
        if self.journal.mark != self._mark:
            self._configure()
            self.engine.configure(self.now, self.others, self.learners)

    def _configure(self) -> None:
        """Derive the voters, learners and majority from the log's latest configuration."""
        mark = self.journal.mark
        configuration = decode(mark.payload) if mark else self._first
        self.configuration = configuration
        self.configuration_index = mark.index if mark else 0
        """The log index of the current configuration; 0 for the initial one."""
        self.voters = configuration.voters
        self.others = tuple(voter for voter in self.voters if voter != self.member_id)
        """The voters other than this member. Only they are sent vote requests and read confirmations."""
        self.learners = tuple(each for each in configuration.learners if each != self.member_id)
        self.followers = frozenset((*self.others, *self.learners))
        """All other members, voters and learners, to which a leader replicates the log."""
        self.majority = len(self.voters) // 2 + 1
        self.is_voter = self.member_id in self.voters
        self._removed_ids = frozenset(configuration.removed)
        self._mark = mark

    @property
    def is_configuration_committed(self) -> bool:
        return self.configuration_index <= self.commit_index

    def is_removed(self, peer: str) -> bool:
        """Return whether the removal of `peer` is committed. Until then it is still treated as a peer."""
        return peer in self._removed_ids and self.is_configuration_committed

    @property
    def term(self) -> int:
        return self.journal.term

    @property
    def unsynced_s(self) -> float:
        """How long the journal write in progress has taken so far."""
        return 0.0 if self.unsynced_since is None else self.now - self.unsynced_since

    @property
    def slow_disk(self) -> bool:
        """Whether the journal write in progress has taken longer than an election timeout."""
        return self.unsynced_s > self.timings.election_s

    @property
    def fit_to_lead(self) -> bool:
        """Whether to campaign. Vote requests that wait for a stalled sync would depose the next leader."""
        return self.trouble is None and not self.slow_disk

    @property
    def is_leader(self) -> bool:
        return self.engine.is_leader

    @property
    def commit_index(self) -> int:
        """The commit index that this member may act on, capped at the end of its durable log."""
        if not self.rules.durable_first:
            return min(self.engine.commit_index, self.journal.last_index)
        return min(self.engine.commit_index, self.journal.synced_index)

    def link(self, peer: str, generation: int) -> None:
        """Record the current connection to `peer`."""
        self.links[peer] = generation
        self.connected = tuple(sorted(self.links))

    def unlink(self, peer: str) -> None:
        del self.links[peer]
        self.connected = tuple(sorted(self.links))

    def send(self, peer: str, message: Message) -> None:
        """Send a message on the current link to `peer`, or drop it if there is no link."""
        generation = self.links.get(peer)
        if generation is not None:
            self.output.frames.append((peer, generation, message))

    def respond(self, peer: str, generation: int, message: Message) -> None:
        """Respond to `peer`, unless the connection that its request came on (`generation`) has closed.

        A reconnected peer may reuse request ids, and would match the response to the wrong request.
        """
        if self.links.get(peer) == generation:
            self.output.frames.append((peer, generation, message))

    def broadcast(self, message: Message) -> None:
        """Send to all other voters."""
        for peer in self.others:
            self.send(peer, message)

    def send_after_sync(self, peer: str, message: Message) -> None:
        """Send a message once all journal writes so far are durable; drop it if `peer` disconnects first."""
        if not self.rules.durable_first or self.journal.synced_position >= self.journal.position:
            self.send(peer, message)
            return
        generation = self.links.get(peer)
        if generation is not None:
            self._held.append((self.journal.position, peer, generation, message))

    def release(self) -> None:
        """Send the messages that were waiting for journal writes which are now durable."""
        while self._held and self._held[0][0] <= self.journal.synced_position:
            _, peer, generation, message = self._held.popleft()
            if self.links.get(peer) == generation:
                self.output.frames.append((peer, generation, message))

    def finish(self, token: Hashable, value: object | RaftosError) -> None:
        """Output the result or error of the local call that `token` identifies."""
        self.output.done.append((token, value))
