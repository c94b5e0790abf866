"""A member's snapshot files, stored in one flat directory.

    INDEX-TERM.snapshot             complete, verified and durable
    INDEX-TERM.snapshot.partial     being written from this member's own state
    INDEX-TERM.snapshot.incoming    being received from another member

A file becomes a snapshot by an atomic rename after it is synced, and the directory is synced before the
snapshot is listed. A crash thus leaves either a snapshot or a temporary file, which is deleted when the store
is opened. Opening reads only headers. A file with an unusable header is listed in `damaged`, and is deleted
once a newer snapshot exists.

A committed index has one term, so two snapshots at the same index have the same name and state. `write`
returns the existing one; a received one replaces it, unless it is pinned.

`write`, `keep`, `check`, `discard`, `Incoming.complete` and iterating `pieces` are slow and belong on a
thread. The other methods may be called on the event loop meanwhile. A pinned snapshot is never deleted, and
every read pins its file, so no descriptor is closed under a reader. One lock guards the list of snapshots; it
is not held while writing or syncing content.
"""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, Self

from raftos.consensus.journal.storage import Storage
from raftos.consensus.snapshots.errors import CorruptSnapshot, ForeignSnapshot, SnapshotFailed
from raftos.consensus.snapshots.files import verify
from raftos.consensus.snapshots.format import MAX_FILE_BYTES, Decoder, Header, encoded
from raftos.errors import StartupError

SYNC_BYTES: Final = 2 * 2**20
"""How many bytes of a snapshot are written between fsyncs. One large fsync would stall the Raft log's."""

_NAME: Final = re.compile(r"\d{20}-\d{20}\.snapshot")
_PARTIAL: Final = ".partial"
_INCOMING: Final = ".incoming"


def snapshot_name(index: int, term: int) -> str:
    return f"{index:020d}-{term:020d}.snapshot"


class Stored(NamedTuple):
    """A complete snapshot file in the store."""

    name: str
    header: Header
    size_bytes: int


class StorageStream:
    """A file of a `Storage`, read from its beginning."""

    def __init__(self, storage: Storage, name: str) -> None:
        self._storage = storage
        self._name = name
        self._offset = 0

    def read(self, size: int, /) -> bytes:
        data = self._storage.read(self._name, self._offset, size)
        self._offset += len(data)
        return data


class SnapshotStore:
    """A member's directory of snapshots. The constructor raises StartupError if it is unreadable."""

    def __init__(self, storage: Storage, cluster_id: str) -> None:
        self._storage = storage
        self._cluster_id = cluster_id
        self._lock = threading.Lock()
        self._snapshots: dict[str, Stored] = {}
        self._damaged: dict[str, str] = {}
        self._pins: Counter[str] = Counter()
        self._incoming: Incoming | None = None
        try:
            for name in storage.names():
                self._load(name)
        except OSError as error:
            raise StartupError(
                f"cannot read the snapshots: {error}; check the disk and its permissions"
            ) from error

    def _load(self, name: str) -> None:
        """List a file found at startup as a snapshot or as damaged, or delete it if it is temporary."""
        if name.endswith((_PARTIAL, _INCOMING)) and _NAME.fullmatch(name.rpartition(".")[0]):
            self._storage.remove(name)
        elif _NAME.fullmatch(name):
            try:
                header = Decoder(StorageStream(self._storage, name)).header
                self._require_own(name, header)
            except CorruptSnapshot as error:
                self._damaged[name] = error.message
            else:
                self._snapshots[name] = Stored(name, header, self._storage.size(name))

    def _require_own(self, name: str, header: Header) -> None:
        """Raise ForeignSnapshot unless the header matches this cluster and the file's name."""
        if header.cluster_id != self._cluster_id:
            raise ForeignSnapshot(
                f"the snapshot {name} belongs to cluster {header.cluster_id!r}, not to "
                f"{self._cluster_id!r}; remove it from this data directory"
            )
        if snapshot_name(header.index, header.term) != name:
            raise ForeignSnapshot(
                f"the snapshot {name} has index {header.index} in term {header.term}; use another copy"
            )

    # Listing, pinning and deleting stored snapshots.

    @property
    def newest(self) -> Stored | None:
        snapshots = self.all()
        return snapshots[0] if snapshots else None

    def all(self) -> list[Stored]:
        """Return the stored snapshots, newest first."""
        with self._lock:
            return sorted(self._snapshots.values(), reverse=True, key=lambda stored: stored.name)

    @property
    def damaged(self) -> Mapping[str, str]:
        """The unusable snapshot files: an error message for each file name."""
        with self._lock:
            return dict(self._damaged)

    def pin(self, name: str) -> Pin:
        """Protect a snapshot from deletion until the pin is released. Raises SnapshotFailed if it is gone."""
        with self._lock:
            if name not in self._snapshots:
                raise SnapshotFailed(f"the snapshot {name} was deleted; use the newest one")
            self._pins[name] += 1
            return Pin(self, self._snapshots[name])

    def release(self, name: str) -> None:
        """Release one hold that protects snapshot `name` from deletion. Called by `Pin.release`."""
        with self._lock:
            self._pins[name] -= 1

    def keep(self, count: int) -> list[str]:
        """Delete all snapshots except pinned ones and the newest `count` (at least one); return the names.

        Damaged files older than the newest snapshot are deleted too. Raises SnapshotFailed.
        """
        snapshots = [stored.name for stored in self.all()]
        with self._lock:
            to_delete = [name for name in snapshots[max(1, count) :] if not self._pins[name]]
            to_delete += [name for name in self._damaged if snapshots and name < snapshots[0]]
            for name in to_delete:
                self._unlist(name)
        self._remove(to_delete)
        return to_delete

    def discard(self, name: str) -> None:
        """Delete a corrupt snapshot, even if it is the newest. Raises SnapshotFailed."""
        with self._lock:
            if self._pins[name]:
                raise SnapshotFailed(f"the snapshot {name} is being read; discard it later")
            known = name in self._snapshots or name in self._damaged
            self._unlist(name)
        if known:
            self._remove([name])

    def _unlist(self, name: str) -> None:
        self._snapshots.pop(name, None)
        self._damaged.pop(name, None)

    def _remove(self, names: Iterable[str]) -> None:
        # No directory sync: a file that reappears after a crash is still a valid snapshot.
        try:
            for name in names:
                self._storage.remove(name)
        except OSError as error:
            raise SnapshotFailed(f"cannot remove old snapshots: {error}; check the disk") from error

    def sync_names(self) -> None:
        """Sync the directory, so that the listed snapshots survive a power failure. Raises SnapshotFailed.

        A previous process may have been killed between a rename and its directory sync.
        """
        try:
            self._storage.sync_directory()
        except OSError as error:
            raise SnapshotFailed(f"cannot sync the snapshot directory: {error}; check the disk") from error

    # Reading and verifying stored snapshots.

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Read up to `size` raw bytes of a snapshot file, to send to a follower. Raises SnapshotFailed."""
        with self.pin(name):
            return self._read(name, offset, size)

    def _read(self, name: str, offset: int, size: int) -> bytes:
        try:
            return self._storage.read(name, offset, size)
        except OSError as error:
            raise SnapshotFailed(f"cannot read the snapshot {name}: {error}; check the disk") from error

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield the snapshot's SQLite file 1 MiB at a time, pinning the snapshot meanwhile.

        The data is fully verified only once the iterator is exhausted. Raises CorruptSnapshot and
        SnapshotFailed.
        """
        with self.pin(name):
            try:
                decoder = Decoder(StorageStream(self._storage, name))
                self._require_own(name, decoder.header)
                yield from decoder.chunks()
            except OSError as error:
                raise SnapshotFailed(f"cannot read the snapshot {name}: {error}; check the disk") from error

    def check(self, name: str) -> None:
        """Read and verify a whole snapshot. Raises CorruptSnapshot or SnapshotFailed if it is unusable."""
        for _ in self.pieces(name):
            pass

    # Writing a snapshot of this member's own state.

    def write(self, header: Header, pieces: Iterable[bytes]) -> Stored:
        """Write a snapshot of the state in `pieces` durably, and add it to the store. Not for concurrent use.

        Raises SnapshotFailed, leaving the directory unchanged.
        """
        name = snapshot_name(header.index, header.term)
        if header.cluster_id != self._cluster_id:
            raise ValueError(
                f"a snapshot of cluster {header.cluster_id!r} among those of {self._cluster_id!r}"
            )
        with self._lock:
            if name in self._snapshots:
                return self._snapshots[name]
        partial = name + _PARTIAL
        try:
            size_bytes = self._write_partial(partial, header, pieces)
            return self._put_in_place(partial, Stored(name, header, size_bytes))
        except OSError as error:
            self._clean_up(partial)
            raise SnapshotFailed(f"cannot write a snapshot: {error}; free some space") from error
        except BaseException:  # An error from `pieces`, or a bug: still delete the partial file.
            self._clean_up(partial)
            raise

    def _write_partial(self, partial: str, header: Header, pieces: Iterable[bytes]) -> int:
        """Write and sync a snapshot under its temporary name, and return its size in bytes."""
        size_bytes = synced_bytes = 0
        self._storage.create(partial)
        for data in encoded(header, pieces):
            self._storage.write(partial, size_bytes, data)
            size_bytes += len(data)
            if size_bytes - synced_bytes >= SYNC_BYTES:
                self._storage.sync(partial)
                synced_bytes = size_bytes
        self._storage.sync(partial)
        return size_bytes

    def _put_in_place(self, partial: str, stored: Stored) -> Stored:
        """Rename the synced file `partial` to its final name and add it to the store. Raises OSError."""
        name = stored.name
        with self._lock:
            if self._pins[name]:
                # A snapshot of the same state exists and is being read, so keep that one.
                self._storage.remove(partial)
                return self._snapshots[name]
            self._storage.rename(partial, name)
            is_new = name not in self._snapshots
            # The rename replaced a snapshot of the same name, so list the new file before the directory sync:
            # a crash would leave either file, and both are complete.
            if not is_new:
                self._snapshots[name] = stored
        try:
            self._storage.sync_directory()
        except OSError:
            if is_new:
                self._clean_up(name)
            raise
        with self._lock:
            self._damaged.pop(name, None)
            self._snapshots[name] = stored
        return stored

    def _clean_up(self, name: str) -> None:
        """Delete a file that a failed write may have left."""
        # Ignore a failed deletion: a leftover snapshot file is deleted or overwritten later.
        with suppress(OSError):
            if name in self._storage.names():
                self._storage.remove(name)

    # Receiving a snapshot from the leader.

    def incoming(self, name: str, size_bytes: int) -> Incoming:
        """Start receiving a snapshot, or resume the interrupted one with the same name and size.

        Any other incoming snapshot is abandoned. Raises CorruptSnapshot for an invalid name or size, and
        SnapshotFailed.
        """
        if not _NAME.fullmatch(name) or not 0 < size_bytes <= MAX_FILE_BYTES:
            raise CorruptSnapshot(f"a snapshot cannot have the name {name[:64]!r} and {size_bytes} bytes")
        current = self._incoming
        if current is not None and not current.ended:
            if (current.name, current.size_bytes) == (name, size_bytes):
                return current
            current.abandon()
        self._incoming = Incoming(self, self._storage, name, size_bytes)
        return self._incoming

    def admit(self, incoming: Incoming) -> Stored:
        """Verify and sync a fully received file, and add it to the store. Called by `Incoming.complete`."""
        partial = incoming.partial
        header = verify(StorageStream(self._storage, partial)).header
        self._require_own(incoming.name, header)
        self._storage.sync(partial)
        return self._put_in_place(partial, Stored(incoming.name, header, incoming.size_bytes))

    def close(self) -> None:
        self._storage.close()


class Pin:
    """Protects one snapshot from deletion until `release` is called or the `with` block exits."""

    def __init__(self, store: SnapshotStore, stored: Stored) -> None:
        self._store = store
        self._is_held = True
        self.stored = stored

    def release(self) -> None:
        """Stop protecting the snapshot from deletion. Idempotent."""
        if self._is_held:
            self._is_held = False
            self._store.release(self.stored.name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Incoming:
    """A snapshot that is being received. Create it with `SnapshotStore.incoming`.

    `abandon` or any error deletes the partial file, and the transfer must then restart. Not thread-safe.
    """

    def __init__(self, store: SnapshotStore, storage: Storage, name: str, size_bytes: int) -> None:
        self._store = store
        self._storage = storage
        self.name = name
        self.size_bytes = size_bytes
        self.partial = name + _INCOMING
        self.received = 0
        """The number of contiguous bytes received, and thus the offset of the next piece."""
        self.ended = False
        with self._abandon_on_error():
            storage.create(self.partial)

    def write(self, offset: int, data: bytes) -> int:
        """Write a piece at `offset`, and return the number of contiguous bytes received so far.

        Bytes already received are skipped, and a piece that would leave a gap is ignored. Raises
        CorruptSnapshot beyond the announced size, and SnapshotFailed after an I/O error.
        """
        self._require_active()
        with self._abandon_on_error():
            if offset + len(data) > self.size_bytes:
                raise CorruptSnapshot(
                    f"the snapshot {self.name} exceeds the announced {self.size_bytes} bytes; retry the "
                    "transfer"
                )
            fresh = data[self.received - offset :] if 0 <= offset <= self.received else b""
            if fresh:
                self._storage.write(self.partial, self.received, fresh)
                self.received += len(fresh)
        return self.received

    def complete(self) -> Stored:
        """Verify, sync and store the received file. Raises CorruptSnapshot, SnapshotFailed."""
        self._require_active()
        with self._abandon_on_error():
            if self.received != self.size_bytes:
                raise CorruptSnapshot(
                    f"received only {self.received} of the {self.size_bytes} bytes of the snapshot "
                    f"{self.name}; retry the transfer"
                )
            stored = self._store.admit(self)
        self.ended = True
        return stored

    def abandon(self) -> None:
        """Abort the transfer and delete the partial file."""
        if not self.ended:
            self.ended = True
            with suppress(OSError):  # A leftover file is deleted when the store is next opened.
                self._storage.remove(self.partial)

    def _require_active(self) -> None:
        if self.ended:
            raise SnapshotFailed(f"the transfer of the snapshot {self.name} was aborted; retry it")

    @contextmanager
    def _abandon_on_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.abandon()
            raise SnapshotFailed(
                f"cannot receive the snapshot {self.name}: {error}; free some space"
            ) from error
        except BaseException:  # An unexpected exception must not leave the partial file behind.
            self.abandon()
            raise
