"""The snapshot store: a snapshot is either complete or absent, after any error or power cut."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec
import pytest

from raftos.consensus.journal import FileStorage, Storage
from raftos.consensus.snapshots import (
    CorruptSnapshot,
    ForeignSnapshot,
    Header,
    SnapshotFailed,
    SnapshotStore,
    Stored,
    format,  # noqa: A004 - the module's name shadows a builtin
    snapshot_name,
)
from raftos.consensus.snapshots import (
    store as store_module,
)
from raftos.errors import StartupError
from tests.simulation.storage import SimulatedStorage
from tests.unit.consensus.forgetful import ForgetfulStorage, PowerCut, from_image

RAW = Random(1).randbytes(300)


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the limits, so that a small file has several chunks and several syncs."""
    monkeypatch.setattr(format, "MAX_CHUNK_BYTES", 100)
    monkeypatch.setattr(store_module, "SYNC_BYTES", 200)


def header_of(index: int, **changes: object) -> Header:
    header = Header("c1", index, 2, b"", 1_700, 5, b"h" * 16, 2, len(RAW), "0.1.0", 1_800)
    return msgspec.structs.replace(header, **changes)


def open_store(storage: Storage) -> SnapshotStore:
    return SnapshotStore(storage, "c1")


def put(store: SnapshotStore, index: int) -> Stored:
    return store.write(header_of(index), [RAW])


def names(store: SnapshotStore) -> list[int]:
    return [stored.header.index for stored in store.all()]


def content(store: SnapshotStore, index: int) -> bytes:
    return b"".join(store.pieces(snapshot_name(index, 2)))


def file_of(index: int, **changes: object) -> bytes:
    return b"".join(format.encoded(header_of(index, **changes), [RAW]))


# Storing and deleting.


@pytest.fixture(params=["files", "forgetful", "simulated"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    kinds: dict[str, Callable[[], Storage]] = {
        "files": lambda: FileStorage(tmp_path / "snapshots"),
        "forgetful": ForgetfulStorage,
        "simulated": SimulatedStorage,
    }
    return kinds[request.param]()


def test_snapshot_is_stored_and_found_after_reopening(storage: Storage) -> None:
    """Reads both the decoded state and the raw file, on every kind of storage."""
    store = open_store(storage)
    assert not store.all()
    stored = put(store, 7)
    assert stored == Stored(snapshot_name(7, 2), header_of(7), len(file_of(7)))
    assert open_store(storage).newest == store.newest == stored
    assert content(store, 7) == RAW
    raw = [store.read(stored.name, at, 37) for at in range(0, stored.size_bytes, 37)]
    assert b"".join(raw) == file_of(7)
    assert storage.names() == [stored.name]


def test_snapshots_are_sorted_by_index_and_old_ones_are_deleted(storage: Storage) -> None:
    """The newest snapshot is retained even with a count of 0."""
    store = open_store(storage)
    for index in (9, 100, 20):
        put(store, index)
    assert names(store) == [100, 20, 9]
    assert store.keep(2) == [snapshot_name(9, 2)]
    assert store.keep(0) == [snapshot_name(20, 2)]
    assert names(open_store(storage)) == names(store) == [100]


def test_pinned_snapshot_is_not_deleted(storage: Storage) -> None:
    """Every pin must be released, and releasing one twice counts once."""
    store = open_store(storage)
    for index in (1, 2, 3):
        put(store, index)
    first, second = store.pin(snapshot_name(1, 2)), store.pin(snapshot_name(1, 2))
    assert first.stored.header.index == 1
    assert store.keep(1) == [snapshot_name(2, 2)]
    first.release()
    first.release()
    assert store.keep(1) == []
    with pytest.raises(SnapshotFailed, match="being read"):
        store.discard(snapshot_name(1, 2))
    with second:
        assert content(store, 1) == RAW
    assert store.keep(1) == [snapshot_name(1, 2)]
    with pytest.raises(SnapshotFailed, match="was deleted"):
        store.read(snapshot_name(1, 2), 0, 1)


def test_reading_pins_the_snapshot_until_the_last_piece(storage: Storage) -> None:
    store = open_store(storage)
    put(store, 1)
    put(store, 2)
    pieces = store.pieces(snapshot_name(1, 2))
    next(pieces)
    assert store.keep(1) == []
    assert b"".join(pieces) == RAW[100:]
    assert store.keep(1) == [snapshot_name(1, 2)]


def test_writing_the_same_index_returns_the_existing_snapshot(storage: Storage) -> None:
    """Snapshots at one index hold the same state, so nothing is written."""
    store = open_store(storage)
    stored = put(store, 1)
    assert store.write(header_of(1, created_ms=9), iter(())) == stored
    assert names(store) == [1]


def test_file_with_a_damaged_header_is_reported_and_skipped() -> None:
    """The other snapshots stay usable, and the damaged file is deleted once a newer one exists."""
    image = {snapshot_name(index, 2): file_of(index) for index in (1, 5, 9)}
    image[snapshot_name(9, 2)] = image[snapshot_name(9, 2)][:30]
    image[snapshot_name(5, 2)] = file_of(5, cluster_id="c2")
    image[snapshot_name(4, 2)] = file_of(3)
    image["notes.txt"] = b"somebody's"
    storage = from_image(image)
    store = open_store(storage)
    assert names(store) == [1]
    assert set(store.damaged) == {snapshot_name(index, 2) for index in (4, 5, 9)}
    assert "is truncated" in store.damaged[snapshot_name(9, 2)]
    assert "belongs to cluster 'c2'" in store.damaged[snapshot_name(5, 2)]
    assert "has index 3" in store.damaged[snapshot_name(4, 2)]
    assert store.keep(1) == []
    put(store, 7)
    assert sorted(store.keep(2)) == [snapshot_name(4, 2), snapshot_name(5, 2)]
    put(store, 9)
    assert store.damaged == {}
    assert content(store, 9) == RAW
    assert set(storage.names()) == {snapshot_name(index, 2) for index in (1, 7, 9)} | {"notes.txt"}


def test_damaged_contents_are_detected_on_read_and_can_be_discarded() -> None:
    """Even the newest snapshot can be discarded, after which the previous one is used."""
    damaged = bytearray(file_of(9))
    damaged[-50] ^= 1
    store = open_store(from_image({snapshot_name(9, 2): bytes(damaged), snapshot_name(1, 2): file_of(1)}))
    assert names(store) == [9, 1]
    with pytest.raises(CorruptSnapshot):
        content(store, 9)
    store.discard(snapshot_name(9, 2))
    store.discard(snapshot_name(9, 2))
    assert names(store) == [1]


def test_state_of_another_cluster_is_never_written() -> None:
    """That would be a bug in the caller."""
    with pytest.raises(ValueError, match="c2"):
        open_store(ForgetfulStorage()).write(header_of(1, cluster_id="c2"), [RAW])


# Receiving.


def receive(store: SnapshotStore, index: int, file: bytes, step: int = 64) -> Stored:
    incoming = store.incoming(snapshot_name(index, 2), len(file))
    for at in range(0, len(file), step):
        assert incoming.write(at, file[at : at + step]) == min(len(file), at + step)
    return incoming.complete()


def test_received_snapshot_is_stored(storage: Storage) -> None:
    store = open_store(storage)
    stored = receive(store, 7, file_of(7))
    assert stored == store.newest == open_store(storage).newest
    assert content(store, 7) == RAW


def test_receiving_resumes_after_an_interruption() -> None:
    """With the same name and size, received bytes are kept. Duplicates and gaps are ignored."""
    store, file = open_store(ForgetfulStorage()), file_of(7)
    store.incoming(snapshot_name(7, 2), len(file)).write(0, file[:50])
    again = store.incoming(snapshot_name(7, 2), len(file))
    assert again.received == 50
    assert again.write(0, file[:20]) == 50
    assert again.write(60, file[60:]) == 50
    assert again.write(40, file[40:70]) == 70
    assert again.write(-5, file[:5]) == 70
    again.write(70, file[70:])
    assert again.complete() == store.newest
    assert content(store, 7) == RAW


def test_new_incoming_snapshot_aborts_the_previous_one() -> None:
    """Only one is received at a time, so that interrupted transfers do not fill the disk."""
    storage = ForgetfulStorage()
    store = open_store(storage)
    old = store.incoming(snapshot_name(7, 2), 500)
    old.write(0, b"abc")
    for name, size in ((snapshot_name(7, 2), 501), (snapshot_name(8, 2), 501)):
        new = store.incoming(name, size)
        assert new.received == 0
        assert storage.names() == [f"{name}.incoming"]
        with pytest.raises(SnapshotFailed, match="was aborted"):
            old.write(3, b"d")
        old = new
    old.abandon()
    old.abandon()
    assert storage.names() == []


@pytest.mark.parametrize(
    ("name", "size_bytes"),
    [
        ("../../etc/passwd", 100),
        ("7-2.snapshot", 100),
        (snapshot_name(7, 2) + ".partial", 100),
        (snapshot_name(7, 2), 0),
        (snapshot_name(7, 2), format.MAX_FILE_BYTES + 1),
    ],
)
def test_invalid_incoming_name_or_size_is_rejected(name: str, size_bytes: int) -> None:
    storage = ForgetfulStorage()
    with pytest.raises(CorruptSnapshot, match="cannot have the name"):
        open_store(storage).incoming(name, size_bytes)
    assert storage.names() == []


REFUSED: dict[str, tuple[Callable[[], bytes], type[CorruptSnapshot], str]] = {
    "of another cluster": (lambda: file_of(7, cluster_id="c2"), ForeignSnapshot, "belongs to cluster 'c2'"),
    "of another index": (lambda: file_of(8), ForeignSnapshot, "has index 8"),
    "of another term": (lambda: file_of(7, term=3), ForeignSnapshot, "in term 3"),
    "cut short": (lambda: file_of(7)[:-1], CorruptSnapshot, "is truncated"),
    "too long": (lambda: file_of(7) + b"\0", CorruptSnapshot, "data after"),
    "nothing of the kind": (lambda: bytes(500), CorruptSnapshot, "not a raftos snapshot"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_invalid_received_snapshot_is_rejected(what: str) -> None:
    """Its partial file is deleted, and the existing snapshot remains."""
    make, kind, sentence = REFUSED[what]
    storage = ForgetfulStorage()
    store = open_store(storage)
    put(store, 1)
    with pytest.raises(kind, match=sentence):
        receive(store, 7, make())
    assert names(store) == [1]
    assert storage.names() == [snapshot_name(1, 2)]
    assert receive(store, 7, file_of(7)).header.index == 7


def test_every_byte_corrupted_in_transit_is_detected() -> None:
    file = file_of(7)
    store = open_store(ForgetfulStorage())
    for at in range(len(file)):
        damaged = bytearray(file)
        damaged[at] ^= 0x10
        with pytest.raises(CorruptSnapshot):
            receive(store, 7, bytes(damaged), step=10_000)
    assert store.newest is None


def test_more_or_less_than_announced_is_refused() -> None:
    """The error also aborts the transfer."""
    storage = ForgetfulStorage()
    store, file = open_store(storage), file_of(7)
    incoming = store.incoming(snapshot_name(7, 2), len(file))
    with pytest.raises(CorruptSnapshot, match="exceeds the announced"):
        incoming.write(0, file + b"!")
    incoming = store.incoming(snapshot_name(7, 2), len(file))
    incoming.write(0, file[:-1])
    with pytest.raises(CorruptSnapshot, match=f"only {len(file) - 1} of the {len(file)} bytes"):
        incoming.complete()
    assert storage.names() == []


def test_received_snapshot_replaces_the_local_one_unless_pinned() -> None:
    """The received file has just been verified, whereas the local one may be damaged."""
    storage = ForgetfulStorage()
    store = open_store(storage)
    put(store, 7)
    theirs = file_of(7, created_ms=9)
    with store.pin(snapshot_name(7, 2)):
        assert receive(store, 7, theirs).header.created_ms == 1_800
    assert receive(store, 7, theirs).header.created_ms == 9
    assert storage.image() == {snapshot_name(7, 2): theirs}
    assert open_store(storage).newest == store.newest


# Disk errors and power cuts.


def write_one(store: SnapshotStore) -> None:
    put(store, 7)


def receive_one(store: SnapshotStore) -> None:
    receive(store, 7, file_of(7))


WAYS = {"write": write_one, "receive": receive_one}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("before", [0, 1])
def test_a_power_cut_leaves_all_or_nothing(way: str, before: int) -> None:
    """The power is cut at every storage operation, and earlier snapshots always survive."""
    image = {snapshot_name(1, 2): file_of(1)} if before else {}
    choice = random.Random(3)
    for step in range(100):
        storage = from_image(image)
        store = open_store(storage)
        storage.cut_after = step
        try:
            WAYS[way](store)
        except PowerCut:
            pass
        else:
            break
        for _ in range(20):
            found = storage.power_cut(choice)
            again = open_store(found)
            assert names(again) in ([1] * before, [7] + [1] * before)
            assert all(content(again, index) == RAW for index in names(again))
            assert not again.damaged
            assert set(found.names()) == {stored.name for stored in again.all()}
            WAYS[way](again)
            assert content(again, 7) == RAW
    assert 5 < step < 99
    for _ in range(20):
        assert names(open_store(storage.power_cut(choice)))[0] == 7


def test_power_cut_during_replacement_leaves_one_complete_snapshot() -> None:
    """The file is never a mix of the old and the new contents."""
    choice = random.Random(4)
    for step in range(100):
        storage = from_image({snapshot_name(7, 2): file_of(7)})
        store = open_store(storage)
        storage.cut_after = step
        try:
            receive(store, 7, file_of(7, created_ms=9))
        except PowerCut:
            pass
        else:
            break
        for _ in range(10):
            again = open_store(storage.power_cut(choice))
            assert again.newest is not None
            assert again.newest.header.created_ms in {9, 1_800}
            assert content(again, 7) == RAW
    assert 5 < step < 99


def test_simulated_disk_can_lose_an_unsynced_rename() -> None:
    """After a crash, the file has either its old or its new name, with at least its synced contents."""
    outcomes = set()
    for seed in range(20):
        storage = SimulatedStorage()
        storage.create("new.partial")
        storage.write("new.partial", 0, b"content")
        storage.sync("new.partial")
        storage.create("new")
        storage.sync_directory()
        storage.rename("new.partial", "new")
        assert storage.read("new", 0, 100) == b"content"
        storage.write("new", 7, b"!")
        storage.crash(Random(seed))
        outcomes.add(tuple((name, storage.read(name, 0, 100)) for name in storage.names()))
    assert outcomes == {
        (("new", b"content"),),
        (("new", b"content!"),),
        (("new", b""), ("new.partial", b"content")),
        (("new", b""), ("new.partial", b"content!")),
    }


@pytest.mark.parametrize("way", WAYS)
def test_full_disk_raises_snapshot_failed_and_leaves_no_file(way: str) -> None:
    """The disk fills at various points, and a retry with more space succeeds."""
    whole = len(file_of(7))
    for room in range(0, whole, 30):
        storage = from_image({snapshot_name(1, 2): file_of(1)})
        store = open_store(storage)
        storage.capacity_bytes = len(file_of(1)) + room
        with pytest.raises(SnapshotFailed, match="No space left on device; free some space"):
            WAYS[way](store)
        assert storage.names() == [snapshot_name(1, 2)]
        assert names(store) == [1]
        storage.capacity_bytes = 1 << 40
        WAYS[way](store)
        assert names(store) == [7, 1]


@pytest.mark.parametrize("way", WAYS)
def test_failed_file_sync_stores_no_snapshot(way: str) -> None:
    storage = ForgetfulStorage()
    store = open_store(storage)
    storage.sync_errno = errno.EIO
    with pytest.raises(SnapshotFailed, match="sync failed"):
        WAYS[way](store)
    assert store.newest is None
    assert storage.names() == []


class UnsyncedFolder(ForgetfulStorage):
    """Storage on which syncing a file succeeds but syncing the directory fails."""

    def sync_directory(self) -> None:
        raise OSError(errno.EIO, "folder not synced")


@pytest.mark.parametrize("way", WAYS)
def test_failed_directory_sync_stores_no_snapshot(way: str) -> None:
    """The file's name could be lost in a power cut."""
    storage = UnsyncedFolder()
    store = open_store(storage)
    with pytest.raises(SnapshotFailed, match="folder not synced"):
        WAYS[way](store)
    assert store.newest is None
    assert storage.names() == []


def test_failed_directory_sync_during_replacement_leaves_a_complete_snapshot() -> None:
    """The replaced snapshot was durable, so the failure must not delete the file."""
    storage = UnsyncedFolder(from_image({snapshot_name(7, 2): file_of(7)}).files)
    store = open_store(storage)
    with pytest.raises(SnapshotFailed):
        receive(store, 7, file_of(7, created_ms=9))
    assert content(store, 7) == RAW
    assert storage.names() == [snapshot_name(7, 2)]


def test_error_in_the_source_leaves_no_file() -> None:
    """The source's exception propagates to the caller."""
    storage = ForgetfulStorage()

    def pieces() -> object:
        yield RAW[:200]
        raise RuntimeError

    with pytest.raises(RuntimeError):
        open_store(storage).write(header_of(7), pieces())  # type: ignore[arg-type]
    assert storage.names() == []


def test_renaming_on_a_real_disk_keeps_descriptors_with_their_files(tmp_path: Path) -> None:
    """Both files are open, and reads under the new name return the old file's contents."""
    storage = FileStorage(tmp_path / "files")
    for name in ("old", "new"):
        storage.create(name)
        storage.write(name, 0, name.encode())
    storage.rename("old", "new")
    assert storage.read("new", 0, 10) == b"old"
    storage.write("new", 3, b"!")
    assert (tmp_path / "files" / "new").read_bytes() == b"old!"
    with pytest.raises(FileNotFoundError):
        storage.read("old", 0, 1)
    storage.close()


def fail_with_io_error(*_: object) -> None:
    raise OSError(errno.EIO, "Input/output error")


def test_snapshot_that_cannot_be_deleted_is_deleted_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(storage := ForgetfulStorage())
    for index in (1, 2):
        put(store, index)
    with monkeypatch.context() as patch:
        patch.setattr(storage, "remove", fail_with_io_error)
        with pytest.raises(SnapshotFailed):
            store.keep(1)
    assert content(store, 2) == RAW
    assert open_store(storage).keep(1) == [snapshot_name(1, 2)]


def test_read_error_at_startup_discards_no_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    put(open_store(storage := ForgetfulStorage()), 1)
    with monkeypatch.context() as patch:
        patch.setattr(storage, "read", fail_with_io_error)
        with pytest.raises(StartupError):
            open_store(storage)
    assert content(open_store(storage), 1) == RAW
