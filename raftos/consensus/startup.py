"""Crash recovery at startup: opens and reconciles the journal, the snapshots and the state.

These three are synced independently, so a crash can interrupt any operation that spans two of them. Startup
completes the operation or fails:

| found                                        | cause                       | action                    |
|----------------------------------------------|-----------------------------|---------------------------|
| snapshot ahead of the log, or in conflict    | it was received or restored | reset the log to it       |
| state older than the log's first entry       | interrupted installation    | restore from the snapshot |
| damaged state that came from a snapshot      | disk fault                  | restore from the snapshot |
| state ahead of the log                       | log entries are missing     | fail                      |
| no journal, although the member had one      | log and votes are missing   | fail                      |
| damaged snapshot ahead of the log            | disk fault                  | fail                      |
| snapshot that this version cannot read       | upgrade in progress         | fail                      |
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import structlog

from raftos.config import Config
from raftos.consensus.configuration import Configuration, Peer, decode
from raftos.consensus.journal import DiskFull, FileStorage, Journal, JournalFailed, JournalIdentity
from raftos.consensus.journal.errors import LogLost
from raftos.consensus.journal.journal import SEGMENT_BYTES
from raftos.consensus.journal.writer import GROWTH_BYTES
from raftos.consensus.snapshots import CorruptSnapshot, SnapshotFailed, SnapshotStore, Stored
from raftos.consensus.snapshots.manager import extract, require_readable
from raftos.errors import REJOIN_ADVICE, UNDECODABLE, StartupError
from raftos.state import db_files
from raftos.state.machine import Machine
from raftos.state.storage import StateIncomplete, stored_format

log = structlog.get_logger("raftos.consensus")


@dataclass(frozen=True)
class Opened:
    """A member's journal, snapshots and state machine, opened and consistent with each other."""

    journal: Journal
    snapshots: SnapshotStore
    machine: Machine


def open_data(folder: Path, cluster_id: str, member_id: str, *, begun: bool = False) -> Opened:
    """Open a member's data directory, creating the journal if there is none. Raises StartupError.

    `begun` means that the member has had a journal before, so a missing one is an error.
    """
    # An incomplete state database is no error here: `open_member` restores it from a snapshot.
    with suppress(StateIncomplete):
        # Check the state database's format first, so that data from a newer raftos version is rejected before
        # crash recovery modifies the journal.
        stored_format(folder / "state", cluster_id)
    storage = _storage(folder / "journal")
    # Log compaction frees space only by deleting whole segment files, so a small disk needs small ones.
    segment_bytes = min(SEGMENT_BYTES, max(GROWTH_BYTES, shutil.disk_usage(folder).total // 64))
    journal = Journal.open(storage, JournalIdentity(cluster_id, member_id), segment_bytes=segment_bytes)
    if begun and journal.is_new:
        journal.close()
        raise LogLost(
            f"the journal of this member is missing from {folder}, and with it entries and votes that other "
            "members depend on; mount its volume, or let this member rejoin under a new id (`raftos dev "
            "rejoin`, `raftos start --rejoin`); do not restore an older copy, which can lose committed writes"
        )
    snapshots = SnapshotStore(_storage(folder / "snapshots"), cluster_id)
    opened = open_member(
        journal, snapshots, folder / "state", lambda state: Machine(state, cluster_id=cluster_id)
    )
    journal.begin()
    try:
        write_now(journal)
    except StartupError:
        opened.machine.close()
        raise
    return opened


def _storage(folder: Path) -> FileStorage:
    try:
        return FileStorage(folder)
    except OSError as error:
        raise StartupError(f"cannot use the directory {folder}: {error.strerror}") from error


def first_configuration(config: Config) -> Configuration:
    """Return the bootstrap configuration. It is empty for a member that joined an existing cluster."""
    voters = () if config.joined else config.voters
    peers = (Peer(voter.id, voter.peer_address) for voter in voters)
    return Configuration(tuple(sorted(peers, key=lambda peer: peer.id)))


def open_member(
    journal: Journal, snapshots: SnapshotStore, state: Path, open_machine: Callable[[Path], Machine]
) -> Opened:
    """Reconcile the journal, snapshots and state after a crash. Raises StartupError if that fails."""
    for name, reason in snapshots.damaged.items():
        log.error("a snapshot is damaged", name=name, reason=reason)
    newest = snapshots.newest
    if newest is not None and _is_ahead(journal, newest):
        require_readable(newest)
        _verify_snapshot(snapshots, newest)
        with _restoring():
            snapshots.sync_names()
        _reset_log_to(journal, newest)
    _require_readable(journal)
    machine = _open_machine(state, open_machine, snapshots)
    try:
        if machine.applied_index < journal.first_index - 1:
            _restore(machine, snapshots, newest, journal.first_index - 1)
        _require_complete_log(journal, machine)
    except BaseException:  # The caller does not have the state machine yet, so close it here.
        machine.close()
        raise
    return Opened(journal, snapshots, machine)


def _open_machine(state: Path, open_machine: Callable[[Path], Machine], snapshots: SnapshotStore) -> Machine:
    """Open the state machine. If it is damaged and came from a snapshot, restore the newest snapshot."""
    try:
        return open_machine(state)
    except StateIncomplete:
        newest = snapshots.newest
        if newest is None:
            raise
        log.warning("the state is damaged; restoring the newest snapshot", index=newest.header.index)
        with _restoring():
            db_files.put_in_place(state, extract(snapshots, newest, state))
        return open_machine(state)


def _is_ahead(journal: Journal, newest: Stored) -> bool:
    """Return whether the snapshot's last entry is beyond the end of the log, or conflicts with the log."""
    index = newest.header.index
    term = newest.header.term
    return index >= journal.first_index and journal.term_at(index) != term


def _verify_snapshot(snapshots: SnapshotStore, newest: Stored) -> None:
    """Verify the whole snapshot before it replaces the log, which may be the only good data left."""
    try:
        snapshots.check(newest.name)
    except (CorruptSnapshot, SnapshotFailed) as error:
        raise _failure_for(error)(
            f"the snapshot {newest.name} has to be installed and is damaged: {error.message}; put a good "
            "copy in its place, or remove it, and this member starts with its remaining data"
        ) from error


def _reset_log_to(journal: Journal, newest: Stored) -> None:
    """Finish an interrupted installation: reset the log to the snapshot, whose entries are committed."""
    header = newest.header
    log.info("resetting the log to the newest snapshot", index=header.index, was_at=journal.last_index)
    journal.install(header.index, header.term, header.configuration or None)
    if journal.term < header.term:
        journal.set_hard_state(header.term, None)
    write_now(journal)


def write_now(journal: Journal) -> None:
    """Write and sync the journal's buffered records on the calling thread. Raises StartupError.

    Use it only while the member is not running, as at startup or during offline recovery.
    """
    write = journal.take()
    if write is None:
        return
    try:
        journal.writer.write(write)
    except (DiskFull, JournalFailed) as error:
        raise StartupError(
            f"the journal cannot be written: {error.__cause__ or error}; the change may not be durable, so "
            "free some space or repair the disk, and try again"
        ) from error
    journal.finish(write)


def _restore(machine: Machine, snapshots: SnapshotStore, newest: Stored | None, min_index: int) -> None:
    """Replace the state with the newest snapshot's. Raises LogLost unless that reaches `min_index`."""
    if newest is None or newest.header.index < min_index:
        raise LogLost(
            f"the log begins after entry {min_index}, but the state ends at {machine.applied_index} and no "
            f"snapshot covers the gap; {REJOIN_ADVICE}"
        )
    log.info("restoring the state from the newest snapshot", index=newest.header.index)
    with _restoring():
        machine.replace(extract(snapshots, newest, machine.folder))


@contextmanager
def _restoring() -> Iterator[None]:
    """Convert the errors of restoring a snapshot in the block into StartupError."""
    try:
        yield
    except OSError as error:
        raise StartupError(
            f"the state cannot be restored from a snapshot: {error}; free some space"
        ) from error
    except (CorruptSnapshot, SnapshotFailed) as error:
        raise _failure_for(error)(f"the state cannot be restored: {error.message}") from error


def _failure_for(error: CorruptSnapshot | SnapshotFailed) -> type[StartupError]:
    return LogLost if isinstance(error, CorruptSnapshot) else StartupError


def _require_readable(journal: Journal) -> None:
    """Raise StartupError if this version cannot decode the log's latest configuration."""
    try:
        if journal.mark is not None:
            decode(journal.mark.payload)
    except UNDECODABLE as error:
        raise StartupError(
            f"the log names the members of the cluster in a way that this version cannot read ({error}); "
            "start the version that ran here before, or a newer one"
        ) from error


def _require_complete_log(journal: Journal, machine: Machine) -> None:
    """Raise LogLost if the state has applied entries that the log does not have."""
    if journal.last_index < machine.applied_index:
        raise LogLost(
            f"the journal ends at entry {journal.last_index}, but the state has applied "
            f"{machine.applied_index}: log entries are missing; {REJOIN_ADVICE}"
        )
