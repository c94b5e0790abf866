"""Damaged backups and snapshot files: whatever verifies also restores, and whatever does not is named."""

import io
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import msgspec
import pytest

from raftos.backup.prune import prune
from raftos.backup.repository import Manifest, Repository, open_target
from raftos.backup.results import DamagedBackup, no_progress
from raftos.backup.retention import Retention
from raftos.backup.verify import verify
from raftos.chunks.content import name_of
from raftos.client.backup import get_files, write_state_file
from raftos.consensus.snapshots import Decoder, write_to
from raftos.consensus.startup import open_data
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError
from raftos.node import offline
from raftos.state.command import encode_entry, encode_request, is_ok, new_request_id
from raftos.state.domains import kv
from tests.cluster.harness.daemons import running_cluster
from tests.damage.mutations import damage
from tests.unit.node.single_daemon import configured

FILES = {"a": b"small", "empty": b"", "deep/big": random.Random(1).randbytes(100_000)}
KEYS = {f"key-{number}": b"%d" % number * 20 for number in range(300)}
each_length = pytest.mark.parametrize(
    "seeds",
    [range(8), pytest.param(range(500), marks=[pytest.mark.nightly, pytest.mark.timeout(900)])],
    ids=["short", "full"],
)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A directory with a backup in `target`, and a `snapshot`."""
    folder = tmp_path_factory.mktemp("original")
    with running_cluster(folder, 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.files.put_many([(f"/d/{name}", content) for name, content in FILES.items()])
            for key, value in KEYS.items():
                client.kv.put(key, value)
            assert cluster.cli("trigger", "add", "daily", "--cron", "@daily", "--", "true").exit_code == 0
            client.backup.create(folder / "target")
            client.snapshot.save(folder / "snapshot")
    return folder


def fresh(original, tmp_path):
    shutil.rmtree(work := tmp_path / "work", ignore_errors=True)
    shutil.copytree(original / "target", work / "target")
    return work


def repository_in(work):
    return Repository(open_target(work / "target"), None)


def keep_newest(repository):
    prune(repository, Retention(1), no_progress, cluster_ids=repository.cluster_ids(), dry_run=False)


def restore_keys(snapshot, work):
    """Restore a member, apply its first entry, and read every table."""
    config = configured(work)
    offline.restore(snapshot, config)
    opened = open_data(work / config.data_dir, config.cluster_id, config.member_id)
    with closing(opened.machine) as machine, closing(opened.snapshots), closing(opened.journal):
        request = encode_request(new_request_id(machine.time_ms), kv.Put("new", b"1"))
        entry = encode_entry(machine.time_ms, [request], time.time_ns() // 10**6)
        [[result]] = machine.apply([(machine.applied_index + 1, entry)])
        assert is_ok(result)
        assert not any(map(machine.damage, machine.tables()))
        with closing(sqlite3.connect(next(machine.folder.glob("*.sqlite3")))) as db:
            db.text_factory = lambda text: text.decode(errors="replace")
            return dict(db.execute("SELECT key, value FROM kv WHERE key != 'new'"))


def restore(work):
    """The keys and the files of the newest backup."""
    repository = repository_in(work)
    write_state_file(repository, None, work / "state")
    get_files(repository, None, "/d", work / "got", no_progress, overwrite=False)
    got = {str(each.relative_to(work / "got")): each for each in (work / "got").rglob("*") if each.is_file()}
    return restore_keys(work / "state", work), {name: file.read_bytes() for name, file in got.items()}


def test_sigterm_during_get_leaves_no_partial_file(original, tmp_path):
    program = (
        "import signal, sys; from raftos_cli.main import main;"
        "sys.addaudithook(lambda event, args: event == 'os.rename' and str(args[0]).endswith('.part')"
        " and signal.raise_signal(signal.SIGTERM)); main()"
    )
    words = ["backup", "get", original / "target", "/d/a", tmp_path / "got" / "a"]
    assert subprocess.run([sys.executable, "-c", program, *words], check=False).returncode == -signal.SIGTERM
    assert not list((tmp_path / "got").iterdir())


def verifies(work):
    try:
        result = verify(repository_in(work), None, no_progress)
    except RaftosError:
        return False
    assert result.ok != bool(result.problems)
    return result.ok


def with_damaged_state(original, work, harm):
    """A snapshot with valid checksums around a damaged state, as a member of version 0.3.0 sends it."""
    with (original / "snapshot").open("rb") as file:
        decoder = Decoder(file)
        (state := work / "raw").write_bytes(b"".join(decoder.chunks()))
    harm(state)
    content = (state.read_bytes() if state.exists() else b"") or b"\0"
    write_to(
        output := io.BytesIO(), msgspec.structs.replace(decoder.header, raw_bytes=len(content)), [content]
    )
    return output.getvalue()


def add_backup(work, snapshot):
    """Store a newer backup without checking it, as version 0.3.0 does."""
    repository = repository_in(work)
    last = repository.manifests()[-1]
    pack = repository.write_pack([repository.encode_chunk(name_of(snapshot), snapshot)])[0].pack
    backup = msgspec.structs.replace(last.backup, id=f"20990101-000000-{last.sequence:04}")
    repository.write_manifest(Manifest(backup, last.sequence + 1, [name_of(snapshot)]))
    return backup, work / "target" / pack


def zero_a_page_of_keys(state):
    data = bytearray(state.read_bytes())
    start = data.index(b"key-150") // 4096 * 4096
    with closing(sqlite3.connect(f"file:{state}?immutable=1", uri=True)) as db:
        [(root,)] = db.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'kv'")
    for offset in (start, (root - 1) * 4096):
        data[offset : offset + 4096] = bytes(4096)
    state.write_bytes(data)


@each_length
@pytest.mark.parametrize("pattern", ["packs/*", "backups/*", "raftos-backup.json"])
def test_damaged_object_is_reported_or_harmless(original, tmp_path, pattern, seeds):
    reported = 0
    for seed in seeds:
        work = fresh(original, tmp_path)
        done = damage(random.Random(seed).choice(sorted((work / "target").glob(pattern))), seed)
        is_verified = verifies(work)
        reported += not is_verified
        try:
            assert restore(work) == (KEYS, FILES), done
        except RaftosError:
            assert not is_verified, done
    assert reported > len(seeds) / 2


@each_length
def test_damaged_snapshot_file_is_reported(original, tmp_path, seeds):
    for seed in seeds:
        work = fresh(original, tmp_path)
        done = damage(file := shutil.copy(original / "snapshot", work / "snapshot"), seed)
        if file.exists() and file.read_bytes() == (original / "snapshot").read_bytes():
            continue
        try:
            is_ok_now = offline.inspect(file).ok
        except RaftosError:
            is_ok_now = False
        assert not is_ok_now, done
        with pytest.raises(RaftosError):
            restore_keys(file, work)
        assert not list(work.glob("*/snapshots")), done


@each_length
def test_backup_of_a_damaged_state_verifies_only_if_it_restores(original, tmp_path, seeds):
    """A changed value in a well-formed database is found by the comparison of members, not here."""
    reported = 0
    for seed in seeds:
        work = fresh(original, tmp_path)
        snapshot = with_damaged_state(original, work, lambda state, seed=seed: damage(state, seed))
        add_backup(work, snapshot)
        if verifies(work):
            keys, files = restore(work)
            assert len(keys.items() & KEYS.items()) >= len(KEYS) - 1, seed
            assert sorted(files.values()) == sorted(FILES.values()), seed
        else:
            reported += 1
            with pytest.raises(RaftosError):
                keep_newest(repository_in(work))
            assert len(repository_in(work).ids()) == 2
    assert reported


def garble_the_record_of_rotations(state):
    with closing(sqlite3.connect(state)) as db, db:
        db.execute("UPDATE secret_rotation SET record = x'c1'")


@pytest.mark.parametrize("harm", [zero_a_page_of_keys, garble_the_record_of_rotations])
def test_inspect_and_restore_name_a_damaged_state(original, tmp_path, harm):
    (file := tmp_path / "file").write_bytes(with_damaged_state(original, tmp_path, harm))
    assert "the state is damaged" in offline.inspect(file).trouble
    with pytest.raises(DamagedBackup):
        restore_keys(file, tmp_path)


def test_prune_keeps_the_good_backup_when_the_newer_one_lacks_its_state(original, tmp_path):
    work = fresh(original, tmp_path)
    _, pack = add_backup(work, (original / "snapshot").read_bytes())
    pack.write_bytes(pack.read_bytes()[:-8] + bytes(8))
    with pytest.raises(DamagedBackup):
        keep_newest(repository_in(work))
    assert len(repository_in(work).ids()) == 2


def test_get_stays_inside_the_destination_and_overwrites_nothing(original, tmp_path):
    def get(path, destination, *, overwrite=False):
        return get_files(repository_in(original), None, path, destination, no_progress, overwrite=overwrite)

    (outside := tmp_path / "outside").mkdir()
    (inside := tmp_path / "inside").mkdir()
    (inside / "deep").symlink_to(outside)
    with pytest.raises(Conflict):
        get("/d", inside, overwrite=True)
    assert list(outside.iterdir()) == []
    assert list(inside.iterdir()) == [inside / "deep"]
    assert get("/d/a", inside).path == str(inside / "a")
    for path, error in {"/d/a": Conflict, "/d/../a": InvalidInput, "/none": NotFound}.items():
        with pytest.raises(error):
            get(path, inside)
    get("/d/deep/big", inside / "a", overwrite=True)
    assert (inside / "a").read_bytes() == FILES["deep/big"]
