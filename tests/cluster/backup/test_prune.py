"""Pruning rewrites packs in which little is still used."""

import errno
import itertools
import random
import shutil
import threading
from contextlib import suppress

import pytest

from raftos.backup import repack
from raftos.backup.index import open_index
from raftos.backup.prune import prune
from raftos.backup.repository import Repository
from raftos.backup.restore import send_contents
from raftos.backup.results import DamagedBackup, TargetError, no_progress
from raftos.backup.retention import Retention
from raftos.backup.target import DirectoryTarget
from raftos.chunks.content import name_of
from tests.cluster.backup.places import use_s3
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import PREVIOUS, build
from tests.waiting import wait_until

pytestmark = pytest.mark.nightly
NOTE_BYTES, OUTPUT_BYTES, DAYS = 2_000, 300_000, 4
NOTES = {f"/notes/{day}": random.Random(day).randbytes(NOTE_BYTES) for day in range(DAYS)}
ENCRYPTED = {"passphrase": "open sesame"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Its targets have a backup for each day, which adds a note that stays and an output that does not."""
    with running_cluster(tmp_path_factory.mktemp("aged"), 1) as cluster:
        cluster.start()
        with cluster.client() as client:

            def back_up():
                client.backup.create(cluster.directory / "plain")
                client.backup.create(cluster.directory / "encrypted", new_target=True, **ENCRYPTED)

            for count, (path, note) in enumerate(NOTES.items(), 1):
                client.files.put(path, note)
                client.files.put("/output", random.Random(-count - DAYS).randbytes(OUTPUT_BYTES))
                back_up()
                client.files.rm("/output")
                client.files.purge("/output")
                wait_until("the output is gone", lambda count=count: client.files.fsck().chunks == count)
            back_up()
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def target(cluster, tmp_path):
    return shutil.copytree(cluster.directory / "plain", tmp_path / "target")


def opened(target):
    return Repository(DirectoryTarget(target), None)


def keep_newest(repository):
    return prune(repository, Retention(1), no_progress, cluster_ids=repository.cluster_ids(), dry_run=False)


def size_of(target):
    return sum(each.stat().st_size for each in target.glob("packs/*"))


def assert_restorable(client, target, folder, **options):
    assert client.backup.verify(target, **options).ok
    client.backup.get(target, "/notes", folder, **options)
    assert {f"/notes/{each.name}": each.read_bytes() for each in folder.iterdir()} == NOTES


def test_small_files_that_stay_do_not_retain_their_packs(client, target, tmp_path):
    before = size_of(target)
    assert client.backup.prune(target, keep=1, dry_run=True).freed_bytes > DAYS * OUTPUT_BYTES
    assert size_of(target) == before
    assert client.backup.prune(target, keep=1).freed_bytes == before - size_of(target)
    assert size_of(target) < OUTPUT_BYTES
    assert_restorable(client, target, tmp_path / "out")


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_released_version_reads_a_pruned_target(client, target, tmp_path, commit):
    client.backup.prune(target, keep=1)
    release = build(commit, tmp_path / "release")
    release.cli("backup", "verify", target, home=tmp_path)


def test_encrypted_s3_target_is_rewritten(cluster, client, tmp_path, monkeypatch):
    with running_cluster(tmp_path / "store", 1) as other:
        other.start()
        with other.client() as store:
            use_s3(store, monkeypatch, tmp_path)
            (cluster.directory / "encrypted" / "lock").unlink()
            store.files.put_tree("/backups/main", cluster.directory / "encrypted")
            assert (
                client.backup.prune("s3://backups/main", keep=1, **ENCRYPTED).freed_bytes
                > DAYS * OUTPUT_BYTES
            )
            assert store.files.du("/backups").size_bytes < OUTPUT_BYTES
            assert_restorable(client, "s3://backups/main", tmp_path / "out", **ENCRYPTED)


class Killed(BaseException):
    pass


@pytest.mark.parametrize(
    ("failure", "calls"), [(Killed(), ("write", "delete")), (TargetError("No space left"), ("write",))]
)
def test_interrupted_prune_loses_nothing_and_can_be_repeated(
    client, target, tmp_path, monkeypatch, failure, calls
):
    def failing(real, steps, step):
        def call(*arguments):
            if next(steps) == step:
                raise failure
            real(*arguments)

        return call

    monkeypatch.setattr(repack, "PACK_BYTES", 4 * NOTE_BYTES)
    for step in itertools.count():
        copy, steps = shutil.copytree(target, tmp_path / f"{step}"), itertools.count()
        with monkeypatch.context() as patch, suppress(Killed):
            for name in calls:
                patch.setattr(DirectoryTarget, name, failing(getattr(DirectoryTarget, name), steps, step))
            keep_newest(opened(copy))
        assert_restorable(client, copy, tmp_path / f"{step}-interrupted")
        client.backup.prune(copy, keep=1)
        assert size_of(copy) < OUTPUT_BYTES
        assert_restorable(client, copy, tmp_path / f"{step}-repeated")
        if next(steps) <= step:
            break
    assert step >= 2


def test_readers_follow_a_prune_that_moves_their_chunks(target):
    class Destination(dict):
        def lacking(self, names):
            with lock:
                if not pruned:
                    pruned.append(keep_newest(opened(target)))
            return dict.fromkeys(names, 0)

        def store(self, chunks):
            self.update((name, bytes(content)) for name, content, _ in chunks)

    pruned, lock = [], threading.Lock()
    with open_index(opened(target)) as index:
        assert send_contents(opened(target), restored := Destination(), no_progress)[1] == []
        assert pruned[0].freed_bytes > DAYS * OUTPUT_BYTES
        for content in NOTES.values():
            assert restored[name_of(content)] == index.read(name_of(content)) == content


@pytest.mark.parametrize("damaged", ["old", "new"])
def test_pack_stays_unless_its_chunks_read_back(client, target, monkeypatch, damaged):
    note, write = NOTES["/notes/1"], DirectoryTarget.write
    [pack] = [each for each in target.glob("packs/*") if note in each.read_bytes()]
    if damaged == "old":
        pack.write_bytes(pack.read_bytes().replace(note, note[::-1]))
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=1, verify=False)
    else:
        monkeypatch.setattr(
            DirectoryTarget, "write", lambda own, name, data: write(own, name, data.replace(note, note[::-1]))
        )
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=1)
    assert pack.exists()
    if damaged == "new":
        monkeypatch.undo()
        assert client.backup.verify(target).ok


def test_damaged_pack_does_not_replace_an_intact_one(client, target, tmp_path):
    before = shutil.copytree(target / "packs", tmp_path / "before")
    client.backup.prune(target, keep=1)
    [new] = [each for each in target.glob("packs/*") if not (before / each.name).exists()]
    shutil.copytree(before, target / "packs", dirs_exist_ok=True)  # As if the prune had been killed.
    new.write_bytes(new.read_bytes()[:-1])
    with pytest.raises(DamagedBackup):
        client.backup.prune(target, keep=1)
    new.unlink()
    assert_restorable(client, target, tmp_path / "out")


@pytest.mark.parametrize("room_bytes", [0, 2 * NOTE_BYTES])
def test_full_target_is_rewritten_pack_by_pack(client, target, tmp_path, monkeypatch, caplog, room_bytes):
    write = DirectoryTarget.write

    def write_if_it_fits(self, name, content):
        with self._errors("write", name):
            if len(content) > room_bytes:
                raise OSError(errno.ENOSPC, "No space left on device")
        write(self, name, content)

    monkeypatch.setattr(DirectoryTarget, "write", write_if_it_fits)
    client.backup.prune(target, keep=1)
    assert size_of(target) < OUTPUT_BYTES if room_bytes else "free 2 MiB" in caplog.text
    assert "run `raftos backup prune`" not in caplog.text
    assert_restorable(client, target, tmp_path / "out")
