"""Creates snapshots, compacts the log, and installs snapshots received from the leader.

Creation starts when the log has grown enough. A thread copies a consistent view of the state while writes
continue. Once the copy is verified (`node/verifier.py`), the thread writes and syncs the snapshot file, and
syncs the state. Only entries that are durable in both are compacted. A tail of the log is retained, so that a
briefly offline follower needs no snapshot.

Installation (InstallSnapshot, Raft section 7) has these steps:

1. The leader finds that a follower's next entry is compacted, and sends `SnapshotOffered`.

2. The follower downloads, verifies and syncs the file (`transfer.py`).

3. The follower extracts the state into a file next to the live one.

4. If the snapshot is still ahead of its commit index, the follower swaps that file in, resets its log to the
   snapshot's index, and acknowledges that index. After a crash, `startup.py` completes this step.

The manager starts no threads and awaits nothing. File operations run in order through `SnapshotIo.work`, with
callbacks on the event loop, so the simulation runs this code unchanged.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

import structlog

from raftos.common.pacing import Pacer
from raftos.consensus.configuration import decode
from raftos.consensus.journal import Journal
from raftos.consensus.raft.core import Offer
from raftos.consensus.raft.messages import Message, SnapshotPiece, SnapshotWanted
from raftos.consensus.raft.replica import RaftReplica
from raftos.consensus.snapshots import CorruptSnapshot, Header, SnapshotStore, Stored, pieces_of
from raftos.consensus.snapshots.transfer import PIECE_BYTES, SnapshotTransfer
from raftos.errors import UNDECODABLE, NotReady, RaftosError, StartupError
from raftos.levels import unreadable
from raftos.state.db_files import COPY_NAME
from raftos.state.machine import Machine
from raftos.state.snapshot import Copied, restore_file
from raftos.state.space import require_room

RETRY_S = 5.0
"""The delay before retrying after a snapshot could not be created or installed, as on a full disk."""
RETRY_REST_SHARE = 4
"""A failed snapshot is retried no sooner than this many times the duration of its attempt."""
RECLAIM_SHARE = 64
"""On a nearly full disk, the log is compacted whenever it has grown by 1/64 of the disk's capacity."""

# A snapshot that took longer than `CHEAP_S` is followed by a pause of this many times its duration.
REST_SHARE = 19
CHEAP_S = 0.25

MAX_LOG_SHARE = 16
"""That pause ends once the log has this many times the state's size, or half of the spare disk space."""
NEARLY_DUE_SHARE = 0.5
PACED_REST_SHARE = 9
"""All members snapshot at one index. While writes go on, each uses only a tenth of a core for it."""
PACED_S = 9.0
"""How long each phase is paced. Below the verifier's `ROUND_S`, so that peers wait for the digest."""
_REMEDY = "run a version that can, or stop this member and remove that file"

Copier = Callable[[Path, Callable[[Copied | RaftosError], None]], None]
"""Copies the saved state to a path, and later calls back on the event loop."""

log = structlog.get_logger("raftos.consensus")


class Policy(NamedTuple):
    """When snapshots are created, and how many are retained."""

    log_bytes: int = 64 * 2**20
    """Create a snapshot once the log has grown by this many bytes since the last one."""
    least_growth: float = 1.0
    """The log growth required for a new snapshot, as a fraction of the last snapshot's size.

    This avoids rewriting a large state for every small change.
    """
    keep: int = 2
    interval_s: float = 0.0
    """Also create a snapshot after this many seconds if the state has changed; 0 disables this."""

    @property
    def tail_bytes(self) -> int:
        """How much of the log is retained after compaction, for followers that were briefly offline."""
        return self.log_bytes // 2


class SnapshotIo(Protocol):
    """The clock, network and disk operations that the snapshot manager needs; real or simulated."""

    def send(self, peer: str, generation: int, message: Message) -> None: ...

    def work(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Run `job` on the snapshot thread, then `done` on the loop with its value or RaftosError."""

    def remove_segments(self, names: list[str]) -> None:
        """Delete the named journal files, which hold only compacted entries, on a background thread."""

    def restore_state(self, path: Path, stored: Stored) -> None:
        """Replace the state machine's state with the file at `path`, and reset the log to the snapshot."""

    def now(self) -> float: ...


def extract(snapshots: SnapshotStore, stored: Stored, folder: Path) -> Path:
    """Extract a snapshot's state into a new file in `folder`, next to the live state, and return its path.

    Raises CorruptSnapshot, SnapshotFailed or StartupError, leaving no file behind.
    """
    require_readable(stored)
    header = stored.header
    return restore_file(
        snapshots.pieces(stored.name), folder, index=header.index, state_hash=header.state_hash
    )


def require_readable(stored: Stored) -> None:
    """Raise StartupError if this version cannot read the snapshot. Call it before replacing any data."""
    header = stored.header
    if why := unreadable(header.state_format):
        raise StartupError(f"the snapshot {stored.name} {why}")
    try:
        if header.configuration:
            decode(header.configuration)
    except UNDECODABLE as error:
        raise StartupError(
            f"the snapshot {stored.name}, made by raftos {header.version}, names its members in a way that "
            f"this version cannot read ({error}); {_REMEDY}"
        ) from error


class HeldSnapshot:
    """An open snapshot whose file is protected from deletion until the `with` block exits."""

    def __init__(self, snapshots: SnapshotStore, stored: Stored) -> None:
        self._snapshots = snapshots
        self._pin = snapshots.pin(stored.name)
        self.index = stored.header.index
        self.size_bytes = stored.size_bytes

    def read(self, offset: int, size: int) -> bytes:
        return self._snapshots.read(self._pin.stored.name, offset, size)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pin.release()


@dataclass(frozen=True)
class _SnapshotRequest:
    """A pending request for a snapshot that includes entry `index`."""

    index: int
    done: Callable[[Stored | RaftosError], None]


class SnapshotManager:
    """Creates, serves and installs the snapshots of one member. Call it only on the event loop."""

    def __init__(
        self,
        world: SnapshotIo,
        snapshots: SnapshotStore,
        journal: Journal,
        machine: Machine,
        replica: RaftReplica,
        policy: Policy,
        *,
        first: bytes | None = b"",
        version: str = "",
        piece_bytes: int = PIECE_BYTES,
        copier: Copier | None = None,
    ) -> None:
        """Set up the manager, and offer the newest stored snapshot to the replica.

        `world` provides the clock, messaging and background I/O, either real or simulated.

        `first` is the cluster's encoded initial membership, which snapshots store until the log has a
        configuration entry. It is None on a member that joined an existing cluster.
        """
        self.snapshot_transfer = SnapshotTransfer(
            snapshots,
            send=world.send,
            work=world.work,
            arrived=self._on_downloaded,
            lost=self._on_snapshot_lost,
            failed=self._postpone_install,
            piece_bytes=piece_bytes,
        )
        self._io = world
        self._copier = copier or (lambda path, done: world.work(lambda: machine.copy_to(path), done))
        self._snapshots = snapshots
        self._journal = journal
        self._machine = machine
        self._copy = machine.folder / COPY_NAME
        self._replica = replica
        self._policy = policy
        self._first = first
        """The encoded bootstrap configuration; None on a member that joined an existing cluster."""
        self._version = version
        self._creating = False
        self._took_s = 0.0
        self._pacers: list[Pacer] = []
        """Those of the snapshot in progress."""
        self._waiting: list[_SnapshotRequest] = []
        self._deferred_trim_index: int | None = None
        """The index up to which a postponed log compaction may delete entries; None if none is postponed.

        Compaction is postponed after a snapshot is installed, until the resulting log reset is on disk.
        """
        self._distrust: str | None = None
        self._install_error: tuple[int, str] | None = None
        """(index, error message) of the last snapshot that could not be installed."""
        self._began_at = self._created_at = self._not_before = self._reclaim_at = world.now()
        if snapshots.newest is not None:
            self._notify_replica(snapshots.newest)

    def _notify_replica(self, stored: Stored) -> None:
        """Report a stored snapshot to the replica, so that it can offer it to followers."""
        header = stored.header
        self._machine.space.snapshot_ratio = stored.size_bytes / max(1, header.raw_bytes)
        self._replica.snapshot_made(self._io.now(), header.index, header.term, stored.size_bytes)

    # Handlers for snapshot offers, messages, ticks and requests.

    def offered(self, offers: list[Offer]) -> None:
        """Start or resume the downloads of the snapshots that the leader has offered."""
        for offer in offers:
            self.snapshot_transfer.offered(self._io.now(), offer)

    def received(self, peer: str, generation: int, message: SnapshotWanted | SnapshotPiece) -> None:
        """Handle a piece of a snapshot from the leader, or a follower's request for one."""
        if isinstance(message, SnapshotPiece):
            self.snapshot_transfer.receive_piece(self._io.now(), peer, generation, message)
        else:
            self.snapshot_transfer.serve_piece(self._io.now(), peer, generation, message)

    def distrust(self, reason: str) -> None:
        """Mark the state as permanently corrupt, so that a snapshot being written is discarded."""
        self._distrust = reason

    def tick(self) -> None:
        """Advance snapshot transfers, and snapshot or compact if due. Call it several times a second."""
        now = self._io.now()
        self.snapshot_transfer.tick(now, self._replica.replication.matched)
        self.snapshot_transfer.renew(now, self._machine.work.position)
        if self._deferred_trim_index is not None:
            self._trim(self._deferred_trim_index)
        if not self._creating and now >= self._not_before and self._is_due(now):
            self._create()
        elif self._machine.space.should_reclaim and not self._creating and now >= self._reclaim_at:
            self._reclaim_at = now + 1.0
            if self._snapshots.newest is not None:
                self._compact()

    def request(self, index: int, done: Callable[[Stored | RaftosError], None]) -> None:
        """Call `done` with a snapshot that includes the applied entry `index`, or with an error.

        An existing snapshot is verified and reused if it is recent enough.
        """
        trouble = self._replica.core.trouble
        if trouble is not None:
            done(NotReady(f"this member cannot create a snapshot: {trouble}; try another member"))
            return  # Take no snapshot of an unhealthy member: its state may be corrupt.
        newest = self._snapshots.newest
        if newest is not None and newest.header.index >= index:
            self._io.work(lambda: self._verify(newest), lambda found: self._reuse(found, index, done))
        else:
            self._wait_for_new(index, done)

    def withdraw(self, done: Callable[[Stored | RaftosError], None]) -> None:
        """Drop a request, so that it starts no further snapshot. One in progress continues."""
        self._waiting = [each for each in self._waiting if each.done is not done]

    def _verify(self, stored: Stored) -> Stored:
        """Verify an existing snapshot, and delete it if it is damaged. Runs on the snapshot thread."""
        try:
            with self._machine.work.step("checking the last snapshot", stored.size_bytes):
                self._snapshots.check(stored.name)
        except CorruptSnapshot as error:
            log.warning("a snapshot is damaged and will be replaced", name=stored.name, reason=error.message)
            self._snapshots.discard(stored.name)
            raise
        return stored

    def _reuse(
        self, found: Stored | RaftosError, index: int, done: Callable[[Stored | RaftosError], None]
    ) -> None:
        """Complete a request with a verified existing snapshot, or else wait for a new one."""
        if isinstance(found, Stored) and found in self._snapshots.all():
            done(found)
            return
        self._wait_for_new(index, done)
        if isinstance(found, CorruptSnapshot):
            self._on_snapshot_lost()

    def _wait_for_new(self, index: int, done: Callable[[Stored | RaftosError], None]) -> None:
        self._waiting.append(_SnapshotRequest(index, done))
        if not self._creating:
            self._create()

    # Methods that decide when a snapshot is due, copy the state and write the snapshot file.

    def create(self) -> bool:
        """Start a snapshot even if none is due. Returns False if that is not possible now."""
        if self._creating or self._io.now() < self._not_before or self._replica.core.trouble is not None:
            return False
        self._create()
        return True

    @property
    def is_nearly_due(self) -> bool:
        """Whether a snapshot now would be worth it, to share its verification with another member's."""
        return self._is_due(self._io.now(), NEARLY_DUE_SHARE)

    def _is_due(self, now: float, share: float = 1.0) -> bool:
        """Return whether the log's growth or the time calls for a snapshot; `share` scales both limits."""
        newest = self._snapshots.newest
        index = newest.header.index if newest else 0
        if self._machine.applied_index <= index or self._replica.core.trouble is not None:
            return False  # An unhealthy member may have a corrupt state or a full disk.
        if self._configuration_at(self._machine.applied_index) is None:
            return False
        if index < self._journal.first_index - 1:
            return True  # No snapshot covers the compacted entries, so followers could not catch up.
        late = 0 < share * self._policy.interval_s <= now - self._created_at
        size_bytes = newest.size_bytes if newest else 0
        enough_bytes = max(self._policy.log_bytes, self._policy.least_growth * size_bytes)
        if (space := self._machine.space.latest) and self._machine.space.should_reclaim:
            enough_bytes = min(enough_bytes, max(space.capacity_bytes // RECLAIM_SHARE, size_bytes // 4))
            late = late or (newest is not None and 2 * space.live_bytes < newest.header.raw_bytes)
        elif space and self._took_s > CHEAP_S and now < self._created_at + share * REST_SHARE * self._took_s:
            # The spare space shrinks as the log grows, so they meet at half of it.
            enough_bytes = max(enough_bytes, min(MAX_LOG_SHARE * space.live_bytes, space.spare_bytes))
        return late or self._journal.bytes_since(index) >= share * enough_bytes

    def new_pacer(self) -> Pacer:
        """Return the pacer for one phase of the snapshot in progress."""
        pacer = Pacer(self._paced_position, rest_share=PACED_REST_SHARE, paced_s=PACED_S)
        self._pacers.append(pacer)
        return pacer

    def _paced_position(self) -> int:
        """Return the applied index, or a constant while something waits for the snapshot. Thread-safe."""
        machine = self._machine
        is_urgent = self._waiting or machine.space.should_reclaim or machine.is_wal_oversized
        return 0 if is_urgent else machine.applied_index

    def _configuration_at(self, index: int) -> bytes | None:
        """Return the encoded configuration at `index`; None if this member has not received one yet."""
        mark = self._journal.mark_at(index)
        return mark.payload if mark else self._first

    def _create(self) -> None:
        """Start a snapshot: save the state, and begin to copy it."""
        if problem := self._machine.try_save():
            self._on_create_failed(NotReady(problem))
            return
        self._creating = True
        self._began_at = self._io.now()
        self._pacers = []
        self._copier(self._copy, self._on_copied)

    def _on_copied(self, copied: Copied | RaftosError) -> None:
        """Start writing the snapshot file from the copied state, or discard an unusable copy."""
        trouble = self._replica.core.trouble
        if trouble is not None:
            # The member became unhealthy while its database was being copied, so the copy may be corrupt.
            copied = NotReady(f"cannot snapshot an unhealthy member: {trouble}")
        if isinstance(copied, RaftosError):
            self._io.work(self._remove_copy, lambda _: None)
            self._on_create_failed(copied)
            return
        term = self._journal.term_at(copied.applied_index)
        if term is None:
            # A newer snapshot was installed while the state was being copied.
            self._io.work(self._remove_copy, lambda _: self._complete_requests(self._snapshots.newest))
            return
        configuration = self._configuration_at(copied.applied_index)
        if configuration is None:
            error = NotReady("this member has not received the membership yet; try another member")
            self._io.work(self._remove_copy, lambda _: self._on_create_failed(error))
            return
        header = Header(
            cluster_id=copied.cluster_id,
            index=copied.applied_index,
            term=term,
            configuration=configuration,
            time_ms=copied.time_ms,
            revision=copied.revision,
            state_hash=copied.state_hash,
            state_format=copied.format,
            raw_bytes=copied.size_bytes,
            version=self._version,
            created_ms=time.time_ns() // 1_000_000,
            is_verified=copied.is_verified,
            is_disputed=copied.is_disputed,
            requires_encryption=copied.requires_encryption,
        )
        self._io.work(lambda: self._write(header), self._on_written)

    def _write(self, header: Header) -> Stored:
        """Write the snapshot file from the copy, and delete the copy. Runs on the snapshot thread."""
        try:
            with self._machine.work.step("writing the snapshot", header.raw_bytes):
                return self._snapshots.write(header, self._pieces())
        finally:
            self._machine.space.snapshot_bytes = 0
            self._remove_copy()

    def _pieces(self) -> Iterator[bytes]:
        """Yield the temporary copy of the state database in pieces, for writing a snapshot.

        Raises OSError if the snapshot would leave too little disk space for the Raft log.
        """
        space = self._machine.space
        pace = self.new_pacer()
        for piece in pieces_of(self._copy):
            pace()
            require_room(self._copy.parent, len(piece))
            space.snapshot_bytes += int(len(piece) * space.snapshot_ratio)
            yield piece

    def _remove_copy(self) -> None:
        self._copy.unlink(missing_ok=True)

    def _on_written(self, stored: Stored | RaftosError) -> None:
        """Publish a new snapshot, complete the waiting requests, and compact the log."""
        if isinstance(stored, RaftosError):
            self._on_create_failed(stored)
            return
        if self._distrust is not None:
            error = NotReady(f"cannot snapshot an unhealthy member: {self._distrust}")
            self._io.work(
                lambda: self._snapshots.discard(stored.name), lambda _: self._on_create_failed(error)
            )
            return
        log.info("made a snapshot", index=stored.header.index, size_bytes=stored.size_bytes)
        self._took_s = self._io.now() - self._began_at - sum(pacer.rested_s for pacer in self._pacers)
        self._notify_replica(stored)
        self._complete_requests(stored)
        self._compact()

    def _complete_requests(self, stored: Stored | None) -> None:
        """End the creation, and give `stored` to the requests that it satisfies; repeat the rest."""
        self._creating = False
        self._created_at = self._io.now()
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            if stored is not None and stored.header.index >= each.index:
                each.done(stored)
            else:
                self.request(each.index, each.done)

    def _on_create_failed(self, error: RaftosError) -> None:
        """Fail the waiting requests, and back off before the next snapshot."""
        log.error("creating a snapshot failed", reason=error.message)
        spent_s = self._io.now() - self._began_at if self._creating else 0.0
        self._creating = False
        self._not_before = self._io.now() + max(RETRY_S, RETRY_REST_SHARE * spent_s)
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            each.done(error)

    def _on_snapshot_lost(self) -> None:
        """Replace a deleted snapshot immediately, since followers may need one before the next is due."""
        self._replica.snapshot_lost(self._io.now())
        if self._snapshots.newest is not None:
            self._notify_replica(self._snapshots.newest)
        if not self._creating:
            self._create()

    # Methods that delete old snapshots and compact the log once a new snapshot exists.

    def _compact(self) -> None:
        """Delete old snapshots and sync the state in the background, and then compact the log."""
        self._io.work(self._prune_and_sync, self._trim)

    def _prune_and_sync(self) -> int:
        """Delete old snapshots, sync the state and return its durable index. Runs on the snapshot thread."""
        self._snapshots.keep(1 if self._machine.space.should_reclaim else self._policy.keep)
        return self._machine.sync()

    def _trim(self, durable_index: int | RaftosError) -> None:
        """Compact the log entries that are in both the newest snapshot and the durable state machine.

        The most recent entries are retained for lagging followers.
        """
        newest = self._snapshots.newest
        before_first = self._journal.first_index - 1
        if isinstance(durable_index, RaftosError) or newest is None:
            log.warning("the log is not trimmed for now", reason=str(durable_index))
            self._deferred_trim_index = None
            return
        self._deferred_trim_index = durable_index if self._journal.synced_index < before_first else None
        tail_bytes = self._policy.tail_bytes
        if (space := self._machine.space.latest) and self._machine.space.should_reclaim:
            tail_bytes = min(tail_bytes, space.capacity_bytes // RECLAIM_SHARE)
        tail_index = self._journal.index_before_bytes(tail_bytes)
        index = min(newest.header.index, durable_index, tail_index, self._journal.synced_index)
        needed = self.snapshot_transfer.needed_index()
        if needed is not None:
            index = min(index, needed)
        # Compact even if `index` is just before the log's first entry, as after installing a snapshot: no
        # entry is dropped then, but the older journal files can be deleted.
        if index >= before_first:
            self._journal.trim(index)
        names = self._journal.take_removals()
        if names:
            log.info("trimmed the log", first_index=self._journal.first_index, segments=len(names))
            self._io.remove_segments(names)

    # Methods that replace a follower's state with a snapshot downloaded from the leader.

    def _on_downloaded(self, stored: Stored) -> None:
        """Extract the database from a downloaded snapshot in the background, if it is still needed."""
        if not self._replica.wants_snapshot(stored.header.index):
            self.snapshot_transfer.installed()
            return
        self._io.work(lambda: self._extract(stored), lambda path: self._install(stored, path))

    def _extract(self, stored: Stored) -> Path:
        return extract(self._snapshots, stored, self._machine.folder)

    def _install(self, stored: Stored, path: Path | RaftosError) -> None:
        """Replace the state with the database extracted from a snapshot, and reset the log to match.

        The extracted file is deleted instead if this member has caught up meanwhile.
        """
        if isinstance(path, RaftosError):
            self._on_extract_failed(stored, path)
            return
        if self._replica.wants_snapshot(stored.header.index):
            self._io.restore_state(path, stored)
            self._notify_replica(stored)
            self._compact()
        else:
            self._io.work(lambda: path.unlink(missing_ok=True), lambda _: None)
        self.snapshot_transfer.installed()

    def _on_extract_failed(self, stored: Stored, error: RaftosError) -> None:
        """Report a failed extraction and retry later. The file is downloaded again only if it is corrupt."""
        log.error("the snapshot cannot be extracted", reason=error.message)
        if isinstance(error, CorruptSnapshot):
            self._io.work(lambda: self._snapshots.discard(stored.name), lambda _: None)
        self._postpone_install(stored.header.index, error)

    def _postpone_install(self, index: int, error: RaftosError) -> None:
        """Record why the leader's snapshot could not be installed, and retry after `RETRY_S`."""
        self._install_error = (index, f"the leader's snapshot cannot be installed: {error.message}")
        self.snapshot_transfer.not_installed(self._io.now() + RETRY_S)

    @property
    def trouble(self) -> str | None:
        """Why the snapshot that this member needs cannot be installed, or None. The local state is intact."""
        if self._install_error is None:
            return None
        index, reason = self._install_error
        return reason if self._replica.wants_snapshot(index) else None
