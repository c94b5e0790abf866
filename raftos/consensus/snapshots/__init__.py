"""Snapshots: the state at one log index, in a single file that is sent to followers or saved as a backup.

    snapshot thread                               event loop
    machine.copy_to(path)                         newest, all, pin, damaged
    store.write(header, pieces_of(path))
    store.keep(2), discard, check, pieces
    store.read                    for followers
    store.incoming, Incoming.write and complete

    errors.py     errors from creating and reading snapshots
    format.py     the file format: header, chunks, checksums
    files.py      inspecting, verifying and saving files outside a store
    store.py      a member's directory of snapshots
    manager.py    creating and installing snapshots, and compacting the log
    transfer.py   sending a snapshot from the leader to a follower
    worker.py     the snapshot thread

The store accesses the disk through the journal's `Storage` interface, so that the simulation can replace it.
"""

from raftos.consensus.snapshots.errors import (
    CorruptSnapshot,
    ForeignSnapshot,
    NewerSnapshot,
    SnapshotFailed,
)
from raftos.consensus.snapshots.files import pieces_of, read_header, verify, write_to
from raftos.consensus.snapshots.format import Decoder, Header, Summary
from raftos.consensus.snapshots.store import Incoming, Pin, SnapshotStore, Stored, snapshot_name

__all__ = [
    "CorruptSnapshot",
    "Decoder",
    "ForeignSnapshot",
    "Header",
    "Incoming",
    "NewerSnapshot",
    "Pin",
    "SnapshotFailed",
    "SnapshotStore",
    "Stored",
    "Summary",
    "pieces_of",
    "read_header",
    "snapshot_name",
    "verify",
    "write_to",
]
