"""Volumes as tar archives: round trips, patches, GNU tar and hostile archives."""

import gzip
import io
import lzma
import os
import random
import sqlite3
import stat
import subprocess
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from raftos.agent.transfer.pack import pack, sign
from raftos.agent.transfer.tree import MIN_BLOCK_BYTES, TransferError
from raftos.agent.transfer.unpack import Unpacker
from raftos.agent.trees import remove_tree

SPARSE = os.fsdecode(b"sparse \xff\n" + b"x" * 150)


def describe(root):
    found, inodes = {}, {}
    for path in [
        root,
        *sorted(Path(at, name) for at, folders, files in os.walk(root) for name in folders + files),
    ]:
        status, name = path.lstat(), str(path.relative_to(root))
        content = path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()
        found[name] = (
            status.st_mode,
            status.st_uid,
            int(status.st_mtime),
            inodes.setdefault(status.st_ino, name),
            hash(content),
        )
    return found


def write_at(path, offset, data):
    path.touch()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


@pytest.fixture
def source(tmp_path):
    (root := tmp_path / "source").mkdir(0o750)
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").write_text("not in the volume")
    (root / "closed").mkdir()
    (root / "closed/empty").touch(0o444)
    (root / "closed").chmod(0o2555)
    (root / "table").write_bytes(random.Random(0).randbytes(20 * MIN_BLOCK_BYTES + 7))
    (root / "alias").hardlink_to(root / "table")
    (root / "out").symlink_to(tmp_path / "outside")
    (root / "out-file").symlink_to("../outside/file")
    os.mkfifo(root / "pipe")
    write_at(root / SPARSE, 2 << 20, b"middle")
    os.truncate(root / SPARSE, 5 << 20)
    return root


@pytest.fixture
def signature(source, tmp_path):
    Unpacker(tmp_path / "first", metadata=False).unpack(io.BytesIO(b"".join(pack(source))))
    with closing(sqlite3.connect(":memory:")) as db:
        sign(tmp_path / "first", db)
        yield db


@pytest.mark.parametrize("peer", ["", "-x", "--format=gnu", "--format=pax", "--gzip"])
def test_modes_links_and_holes_are_kept(source, tmp_path, peer):
    archive, copy = b"".join(pack(source)), tmp_path / "copy"
    assert b"not in the volume" not in archive
    if peer.startswith("--"):
        archive = subprocess.check_output(["tar", "-cS", peer, "-C", source, "."])
    if peer == "-x":
        copy.mkdir()
        subprocess.run(["tar", "-xp", "-C", copy], input=archive, check=True)
    else:
        Unpacker(copy).unpack(io.BytesIO(archive))
    assert describe(copy) == describe(source)
    assert (copy / SPARSE).stat().st_blocks * 512 < 1 << 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_patches_give_the_changed_tree_even_when_repeated(source, signature, tmp_path, seed):
    rng, names = random.Random(seed), ["table", "alias", SPARSE, "a", "out"]
    for _ in range(8):
        path, other = (source / name for name in rng.sample(names, 2))
        if path.is_symlink() or rng.random() < 0.15:
            path.unlink(missing_ok=True)
        elif not path.exists() and other.is_file():
            path.hardlink_to(other)
        elif path.exists() and rng.random() < 0.3:
            os.truncate(path, rng.randrange(3 << 20))
        else:
            write_at(path, rng.randrange(2 << 20), rng.choice([bytes, rng.randbytes])(rng.randrange(200_000)))
    rest = b"".join(pack(source, signature))
    for _ in range(2):
        remove_tree(tmp_path / "final")
        Unpacker(tmp_path / "final", tmp_path / "first").unpack(io.BytesIO(rest))
        assert describe(tmp_path / "final") == describe(source)


def test_only_changed_blocks_are_sent_and_the_result_is_verified(source, signature, tmp_path):
    write_at(source / "table", 5, b"changed")
    rest = b"".join(pack(source, signature))
    assert len(rest) < 2 * MIN_BLOCK_BYTES
    write_at(tmp_path / "first/table", 10 * MIN_BLOCK_BYTES, b"damage")
    with pytest.raises(TransferError, match="differs from the original"):
        Unpacker(tmp_path / "final", tmp_path / "first").unpack(io.BytesIO(rest))
    with pytest.raises(TransferError, match="only the changes"):
        Unpacker(tmp_path / "import").unpack(io.BytesIO(rest))


def test_directory_that_becomes_a_link_is_not_followed(source, tmp_path):
    (source / "a").mkdir()
    (source / "a/file").touch()
    pieces = pack(source)
    next(each for each in pieces if b"./a/" in each)
    (source / "a").rename(source / "b")
    (source / "a").symlink_to(tmp_path / "outside")
    assert b"not in the volume" not in b"".join(pieces)


def archive_of(*members, mode=0o777):
    headers = []
    for name, kind, target in members:
        member = tarfile.TarInfo(name)
        member.type, member.linkname, member.mode = kind, target, mode
        headers.append(member.tobuf())
    return io.BytesIO(b"".join(headers) + bytes(1024))


FILE, LINK = ("a/file", tarfile.REGTYPE, ""), ("a", tarfile.SYMTYPE, "../outside")


@pytest.mark.parametrize(
    "members",
    [
        [("../outside/file", tarfile.REGTYPE, "")],
        [("{}/outside/file", tarfile.REGTYPE, "")],
        [LINK, FILE],
        [LINK, ("a", tarfile.DIRTYPE, "")],
        [("a", tarfile.DIRTYPE, ""), LINK, FILE],
        [(".", tarfile.SYMTYPE, "outside")],
        [("b", tarfile.LNKTYPE, "../outside/file")],
        [LINK, ("b", tarfile.LNKTYPE, "a/file")],
        [("null", tarfile.CHRTYPE, "")],
    ],
)
@pytest.mark.usefixtures("source")
def test_archive_cannot_reach_outside(tmp_path, members):
    before = describe(tmp_path / "outside")
    with pytest.raises((TransferError, OSError)):
        Unpacker(tmp_path / "copy").unpack(
            archive_of(*((name.format(tmp_path), *rest) for name, *rest in members))
        )
    assert describe(tmp_path / "outside") == before


def test_archive_cannot_create_a_setuid_program(tmp_path):
    (unpacker := Unpacker(tmp_path / "copy")).unpack(archive_of(FILE, mode=0o6755))
    assert stat.S_IMODE((tmp_path / "copy/a/file").stat().st_mode) == 0o755
    assert unpacker.omitted == {"setuid and setgid bits": "a/file"}


@pytest.mark.parametrize("end", [0, 1536, 1700, 100_000, -1024])
def test_truncated_archive_is_refused(source, tmp_path, end):
    with pytest.raises((TransferError, tarfile.TarError)):
        Unpacker(tmp_path / "copy").unpack(io.BytesIO(b"".join(pack(source))[:end]))


def test_full_disk_is_refused(source, tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.agent.transfer.unpack.MIN_FREE_BYTES", 1 << 60)
    with pytest.raises(TransferError, match="MiB free"):
        Unpacker(tmp_path / "copy").unpack(io.BytesIO(b"".join(pack(source))))


def test_file_of_zeros_is_no_archive(tmp_path):
    with pytest.raises(TransferError, match="empty"):
        Unpacker(tmp_path / "copy").unpack(io.BytesIO(bytes(10_240)))


def test_extended_attributes_are_kept(source, tmp_path):
    try:
        os.setxattr(source / "table", "user.a=%3D", b"\xff\0")
    except OSError:
        pytest.skip("the file system has no user attributes")
    Unpacker(tmp_path / "copy").unpack(io.BytesIO(b"".join(pack(source))))
    assert os.getxattr(tmp_path / "copy/table", "user.a=%3D") == b"\xff\0"


def test_export_reports_sockets(source):
    os.mknod(source / "db.sock", stat.S_IFSOCK)
    omitted = {}
    assert b"db.sock" not in b"".join(pack(source, omitted=omitted))
    assert omitted["sockets"] == "./db.sock"


@pytest.mark.skipif(os.geteuid() != 0, reason="trusted attributes need root")
@pytest.mark.parametrize("name", ["table", "closed", "pipe", "out"])
def test_export_reports_other_attributes(source, name):
    os.setxattr(source / name, "trusted.a", b"1", follow_symlinks=False)
    (source / "alias").unlink()
    omitted = {}
    assert b"trusted.a" not in b"".join(pack(source, omitted=omitted))
    assert omitted["the attribute 'trusted.a'"] == f"./{name}"


@pytest.mark.parametrize(
    ("keys", "reported"),
    [
        (["SCHILY.xattr.security.capability"], ["the attribute 'security.capability'"]),
        (["LIBARCHIVE.xattr.user.a"], ["the attribute 'user.a'"]),
        (["RHT.security.selinux"], ["the attribute 'security.selinux'"]),
        (["SCHILY.acl.access"], ["the attribute 'system.posix_acl_access'"]),
        (["LIBARCHIVE.xattr.user.a%20b", "SCHILY.xattr.user.a%20b", "comment"], []),
    ],
)
def test_import_reports_other_attributes(tmp_path, keys, reported):
    (member := tarfile.TarInfo("a")).pax_headers = dict.fromkeys(keys, "mask::r--")
    (unpacker := Unpacker(tmp_path / "copy")).unpack(io.BytesIO(member.tobuf() + bytes(1024)))
    assert unpacker.omitted == dict.fromkeys(reported, "a")


def test_file_that_is_listed_twice_is_kept(source, tmp_path):
    archive = subprocess.check_output(["tar", "-cS", "-C", source, ".", "closed/empty", "out"])
    Unpacker(tmp_path / "copy").unpack(io.BytesIO(archive))
    assert describe(tmp_path / "copy") == describe(source)


@pytest.mark.parametrize("compress", [gzip.compress, lzma.compress])
def test_damaged_compression_is_reported(tmp_path, compress):
    (root := tmp_path / "source").mkdir()
    (root / "a").write_text(str([*range(30_000)]))
    archive = compress(b"".join(pack(root)))
    for at in range(100, len(archive) - 100, len(archive) // 30):
        with pytest.raises((TransferError, tarfile.TarError, gzip.BadGzipFile)):
            Unpacker(tmp_path / str(at)).unpack(io.BytesIO(archive[:at] + b"\xff" * 9 + archive[at + 9 :]))


def test_truncated_sparse_map_is_reported(source, tmp_path):
    archive = b"".join(pack(source))
    with pytest.raises(tarfile.TarError):
        Unpacker(tmp_path / "copy").unpack(io.BytesIO(archive[: archive.index(b"./GNUSparseFile") + 512]))
