"""The `Consensus` interface, which is all that the layers above `consensus/` use.

There are two implementations: `driver.py` (PySyncObj, journal and transport) and `memory.py` (in-process, for
tests).

`propose` takes encoded requests (`state.command.encode_request`) and returns one encoded result for each, in
order. Under load, concurrent calls are batched into one log entry. Failures are exceptions: `NoQuorum` (never
proposed, so not applied), `OutcomeUnknown` (may be applied; retry with the same request ids) and `NotReady`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from typing import Protocol, Self

import msgspec

from raftos.consensus.configuration import Change
from raftos.consensus.sync_times import SyncTimes
from raftos.errors import StartupError


class Role(StrEnum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


class Status(msgspec.Struct, frozen=True):
    """This member's view of the cluster. It may be stale: alone, it never proves that a read is current."""

    member_id: str
    role: Role
    leader_id: str | None
    term: int
    commit_index: int
    """The highest index known to be committed, including that of a snapshot offered to this member."""
    applied_index: int
    last_index: int
    synced_index: int
    voters: tuple[str, ...]
    """The ids of the voters in the current configuration."""
    connected: tuple[str, ...]
    has_quorum: bool
    """Whether this member is the leader, or had a message from one within an election timeout."""
    learners: tuple[str, ...] = ()
    """The ids of the non-voting members, including those that await automatic promotion (`joining`)."""
    joining: tuple[str, ...] = ()
    """The ids of the learners that are promoted automatically once they have caught up."""
    removed: tuple[str, ...] = ()
    """The ids of removed members, which are never reused."""
    first_index: int = 1
    """The index of the first entry in the log. Earlier entries were compacted into the snapshot."""
    trouble: str | None = None
    """An error message if this member cannot persist or apply entries (such as a full disk), else None."""


class Expelled(StartupError):
    """This member was removed from the cluster. It stops, and cannot be restarted.

    The distinct exit code lets a process manager tell removal from a failure.
    """

    exit_code = 7


class Duplicate(StartupError):
    """Another process holds this member's id, or has held it since this directory was copied."""


class Unencrypted(StartupError):
    """The cluster requires encryption at rest, and this member has neither a key nor `--plaintext`."""


class Snapshot(Protocol):
    """A snapshot file, protected from deletion inside `with await consensus.snapshot(...) as held:`."""

    @property
    def index(self) -> int: ...

    @property
    def size_bytes(self) -> int: ...

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes at `offset`. Blocks, so call it on a thread. Raises SnapshotFailed."""

    def __enter__(self) -> Self: ...

    def __exit__(self, *_: object) -> None: ...


ExtendEntry = Callable[[int, Sequence[bytes]], list[bytes]]
Handler = Callable[[str, bytes], Awaitable[bytes]]


class Consensus(Protocol):
    """The interface through which a member replicates writes. Deadlines are `time.monotonic()` seconds."""

    async def propose(self, requests: Sequence[bytes], deadline: float) -> list[bytes]:
        """Commit encoded requests and return their encoded results, once they are durable on a quorum.

        The requests are applied in order but not atomically, and may span several entries. Raises NoQuorum,
        OutcomeUnknown, NotReady.
        """

    async def read_barrier(self, deadline: float, *, applied: bool = True) -> int:
        """Wait until the local state machine contains every write acknowledged before this call.

        Returns the read index. Raises NoQuorum if no leader is confirmed before the deadline. Without
        `applied`, it only waits for that confirmation, so the state machine and the index may be behind.
        """

    async def transfer(self, target_id: str | None, deadline: float) -> str:
        """Transfer leadership to `target_id`, or to the most up-to-date voter. Returns the new leader's id.

        Raises NoQuorum (no leader), InvalidInput (not a voter), Conflict (did not catch up in time).
        """

    async def change(self, change: Change, deadline: float) -> int:
        """Change the membership, wait for the commit, and return the index of the resulting configuration.

        Idempotent. Raises NotFound, InvalidInput, LimitReached, Conflict (another change is in progress, the
        reachable voters would be no quorum, or the member to remove is the leader), NoQuorum, OutcomeUnknown.
        """

    async def snapshot(self, deadline: float | None, index: int | None = None) -> Snapshot:
        """Return a local snapshot that includes the applied entry `index`, by default the last.

        Use it in a `with` block to release it. Without a deadline, the caller must watch `Machine.work`.
        Raises NotReady (unhealthy member, full disk or timeout), SnapshotFailed (the file was just deleted;
        retry).
        """

    async def ask(self, member_id: str, body: bytes, timeout_s: float) -> bytes:
        """Send a best-effort RPC, such as a status request, to a peer. Raises Unreachable."""

    def on_ask(self, handler: Handler) -> None:
        """Set the handler for the RPCs that peers send with `ask`."""

    def on_role(self, listener: Callable[[Role, int], None]) -> None:
        """Call `listener(role, term)` on the event loop whenever the role or the term changes."""

    def on_entry(self, extend: ExtendEntry) -> None:
        """Let the leader add `extend(index, requests)` to the end of each entry. It must not raise.

        The added requests are not retried, and their results are discarded.
        """

    def on_applied(self, listener: Callable[[int], None]) -> None:
        """Call `listener(applied_index)` on the event loop after entries were applied."""

    def distrust(self, reason: str) -> None:
        """Mark the local state as permanently corrupt, so that this member neither serves nor leads.

        `reason` is the error message to report. May be called before `start`.
        """

    def watching(self, watching: bool) -> None:
        """Set whether clients watch for changes on this member, which then learns of commits without delay.

        Without such clients, the leader sends the commit index up to 5 ms later. Takes effect within one
        heartbeat.
        """

    def cluster_time_ms(self) -> int:
        """Estimate cluster time: the last applied timestamp plus the monotonic time elapsed since."""

    def status(self) -> Status:
        """Return this member's current status, without blocking."""

    def sync_times(self) -> SyncTimes:
        """Return the durations of this member's journal syncs."""

    async def start(self) -> None:
        """Open the journal and connect to the peers. Raises StartupError."""

    async def stop(self) -> None:
        """Shut down. Pending calls fail with OutcomeUnknown or NoQuorum."""
