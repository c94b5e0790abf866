"""Inode numbers, history across renames, and file locks."""

import random
from hashlib import sha256

import pytest

from raftos.errors import NotFound
from raftos.state.command import Ok
from raftos.state.domains import files, inodes
from raftos.state.domains.inodes import InodeAttributes, LockedRange
from tests.unit.enabling import enabled
from tests.unit.state.files import chunks_known, claim, put, settle, size_of

WHOLE, SHARED = (LockedRange(0, 99, True),), (LockedRange(0, 99, False),)


@pytest.fixture(autouse=True)
def _newest_level(feeder):
    enabled(feeder.machine)


def inode(feeder, path):
    return feeder.ask(inodes.LookupInode(path)).inode


def save(feeder, path, text, **fields):
    claim(feeder, upload := feeder.new_id(), text)
    digest = sha256(text.encode()).hexdigest()
    command = inodes.SaveInode(path=path, upload=upload, size_bytes=size_of(text), sha256=digest, **fields)
    return feeder.do(command, files.Abandon(upload))[0]


def rename(feeder, path, to):
    return feeder.ok(inodes.RenameInode(path=path, to=to, replace=True))


def lengths(feeder, path):
    log = feeder.ask(files.Log(path)).items
    return {each.version: each.size_bytes // files.CHUNK_BYTES for each in log if not each.deleted}


def lock(feeder, holder, ranges, path="/f", **fields):
    fields.setdefault("number", inode(feeder, "/f").number)
    return feeder.ok(inodes.LockInode(path=path, holder=holder, ranges=ranges, **fields))


def code(feeder, command):
    return feeder.do(command)[0].code


def test_number_follows_a_file_and_ends_with_it(feeder):
    put(feeder, "/d/f", "a")
    first = inode(feeder, "/d/f")
    feeder.ok(files.Remove("/d/f"))
    put(feeder, "/d/f", "b")
    number = inode(feeder, "/d/f").number
    assert number != first.number
    put(feeder, "/d/f", "c")
    feeder.ok(files.Move("/d/f", "/d/g"))
    feeder.ok(files.Move("/d", "/e"))
    assert feeder.ask(inodes.LookupInode("/d/f", number)).path == "/e/g"
    feeder.ok(files.Remove("/e", recursive=True))
    assert feeder.ask(inodes.LookupInode("/d/f", number)).inode is None
    assert feeder.ask(inodes.OpenContent("/d/f", first.content)).sha256 == first.sha256
    feeder.ok(files.Purge("/"))
    with pytest.raises(NotFound):
        feeder.ask(inodes.OpenContent("/d/f", first.content))


def test_saves_by_rename_continue_the_history(feeder):
    put(feeder, "/f", "a")
    empty = feeder.ok(inodes.SaveInode(path="/new"))["inode"]
    save(feeder, "/new", "bb", base=empty["content"], drop_empty=True)
    assert rename(feeder, "/new", "/f")["inode"]["number"] == empty["number"]
    rename(feeder, "/f", "/f~")
    save(feeder, "/f", "ccc")
    feeder.ok(inodes.UnlinkInode(path="/f~"))
    rename(feeder, "/f", "/g")
    assert lengths(feeder, "/g") == {1: 1, 2: 2, 4: 3}
    with pytest.raises(NotFound):
        lengths(feeder, "/new")


def test_save_needs_its_base_and_keeps_other_headers(feeder):
    put(feeder, "/source", "a")
    feeder.ok(files.Copy("/source", "/f", headers={"content-type": "a/b", "etag": "old"}))
    before = inode(feeder, "/f")
    feeder.ok(inodes.ChangeInode(path="/f", attributes=InodeAttributes(mode=0o600)))
    assert save(feeder, "/source", "b", base=before.content, number=before.number).code == "conflict"
    assert isinstance(save(feeder, "/f", "b", base=before.content, drop_empty=True), Ok)
    assert [save(feeder, "/f", "c", base=base).code for base in (0, before.content)] == ["conflict"] * 2
    assert feeder.ask(files.Open("/f")).headers == {"content-type": "a/b", "mode": "600"}
    assert lengths(feeder, "/f") == {1: 1, 2: 1}


def test_save_drops_the_checksum_of_an_s3_client(feeder):
    put(feeder, "/source", "a")
    feeder.ok(files.Copy("/source", "/f", headers={"x-amz-meta-md5chksum": "old", "x-amz-meta-a": "b"}))
    save(feeder, "/f", "b", base=inode(feeder, "/f").content)
    assert feeder.ask(files.Open("/f")).headers == {"x-amz-meta-a": "b"}


def test_mkdir_has_one_winner_and_needs_its_parent(feeder):
    parent = feeder.ok(inodes.CreateFolder(path="/d"))["inode"]["number"]
    assert code(feeder, inodes.CreateFolder(path="/d")) == "conflict"
    rename(feeder, "/d", "/e")
    assert code(feeder, inodes.CreateFolder(path="/d/sub", parent=parent)) == "conflict"


def test_folder_time_follows_its_entries_until_it_is_set(feeder):
    times = []
    for change in (files.Mkdir("/d/a"), files.Move("/d/a", "/d/b"), files.Remove("/d/b")):
        feeder.ok(change)
        times.append(inode(feeder, "/d").mtime_ns)
    assert len(set(times)) == 3
    feeder.ok(files.SetAttributes("/d", mtime_ns=5))
    assert inode(feeder, "/d").mtime_ns == 5


def test_locks_exclude_by_range_and_kind(feeder):
    put(feeder, "/f", "a")
    assert "token" in lock(feeder, "a", SHARED, sequence=2)
    assert "token" in lock(feeder, "b", (*SHARED, LockedRange(100, 100, True)))
    assert lock(feeder, "a", (LockedRange(100, 200, False),), sequence=3)["blocker"]["start"] == 100
    lock(feeder, "a", (), sequence=1)
    assert "blocker" in lock(feeder, "b", WHOLE)
    lock(feeder, "a", (), sequence=4)
    lock(feeder, "b", ())
    lock(feeder, "c", WHOLE, path="/other")
    lock(feeder, "d", WHOLE, test=True)
    assert "token" in lock(feeder, "b", WHOLE)


def test_expired_lock_is_lost_only_to_another_mount_which_fences_it(feeder):
    put(feeder, "/f", "a")
    token = lock(feeder, "a", WHOLE)["token"]
    for holder in "ab":
        assert "blocker" in lock(feeder, "b", WHOLE)
        feeder.now_ms += inodes.LOCK_TTL_MS + 1
        settle(feeder)
        assert (lock(feeder, holder, WHOLE)["token"] == token) == (holder == "a")
    assert save(feeder, "/f", "b", base=inode(feeder, "/f").content, token=token).code == "denied"
    assert code(feeder, inodes.UnlinkInode(path="/f", token=token)) == "denied"
    assert code(feeder, inodes.LockInode(path="/f", holder="a", token=token)) == "denied"


def test_locks_of_one_file_are_bounded(feeder):
    put(feeder, "/f", "a")
    many = tuple(LockedRange(byte, byte, False) for byte in range(inodes.MAX_LOCKS))
    for holder in "ab":
        lock(feeder, holder, many)
    third = inodes.LockInode(path="/f", holder="c", number=inode(feeder, "/f").number, ranges=SHARED)
    assert code(feeder, third) == "limit_reached"
    feeder.now_ms += inodes.LOCK_TTL_MS + 1
    settle(feeder)
    assert "token" in feeder.ok(third)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_commands_keep_the_invariants_and_leak_nothing(feeder, seed):
    rng = random.Random(seed)
    feeder.ok(files.Mkdir("/r/a"))
    feeder.ok(files.Set("/r/a", quota_bytes=size_of("abc")))
    for _ in range(500):
        path, to = (
            "/r/" + "/".join(rng.choices(["a", "b", "b~"], k=rng.choice((1, 2, 2)))) for _ in range(2)
        )
        base = (found := inode(feeder, path)) and found.content
        commands = (
            inodes.SaveInode(path=path, number=rng.choice(inodes.NEW_NUMBERS)),
            inodes.RenameInode(path=path, to=to, replace=True),
            inodes.UnlinkInode(path=path, is_folder=not base),
            inodes.CreateFolder(path=path),
            inodes.RestoreFolder(path=path, keep_ms=1_000, quota_bytes=size_of("abc")),
            inodes.ChangeInode(path=path, attributes=inodes.InodeAttributes(mode=0o700)),
            files.Move(path, to, replace=True),
            files.Restore(path),
            None,
        )
        [command] = rng.choices(commands, (1, 5, 2, 1, 1, 1, 1, 1, 3))
        text = rng.choice(["a", "bc"])
        result = (
            feeder.do(command)[0] if command else save(feeder, path, text, base=base or 0, drop_empty=True)
        )
        assert isinstance(result, Ok) or result.code in {"conflict", "not_found", "limit_reached"}
    feeder.machine.check()
    feeder.ok(files.Remove("/r", recursive=True))
    for _ in range(2):
        feeder.now_ms += files.KEEP_MS + 1
        settle(feeder)
    assert not chunks_known(feeder)
