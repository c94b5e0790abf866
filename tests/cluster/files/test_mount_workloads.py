"""Real programs and random operations on a default mount, while members are killed in turn."""

import errno
import os
import random
import shutil
import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

import raftos.gateways
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import needs
from tests.cluster.harness.mounts import killing_members, mounted, needs_fuse, shell

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), needs("git", "vim"), *needs_fuse]
GIT = "git -c user.name=ann -c user.email=ann@example.com"
OPERATIONS = 10_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("workloads"), 3) as found:
        found.start()
        yield found


def test_git_sqlite_vim_and_tar(cluster, tmp_path):
    source, mount = tmp_path / "source", tmp_path / "mount"
    shutil.copytree(raftos.gateways.__path__[0], source, ignore=shutil.ignore_patterns("__pycache__"))
    (source / "link").symlink_to("s3")
    shell(f"tar cf ../source.tar .; git init -q; git add .; {GIT} commit -qm first", source)
    assert cluster.cli("fs", "mkdir", "/work").exit_code == 0
    with mounted(cluster, "/work", mount), killing_members(cluster):
        shell(f"git clone -q file://{source} repo", mount)
        for number in range(3):
            shell(f"echo {number} >> notes; git add notes; {GIT} commit -qm {number}", mount / "repo")
        shell("git gc -q --prune=now", mount / "repo")
        with closing(sqlite3.connect(mount / "db")) as db:
            db.execute("CREATE TABLE numbers (number INTEGER PRIMARY KEY, filler BLOB)")
            for number in range(50):
                with db:
                    db.execute("INSERT INTO numbers VALUES (?, randomblob(5000))", (number,))
        shell("echo one > text; vim -es -u NONE -i NONE -c 'set backup' -c s/one/two/ -c wq text", mount)
        shell("mkdir tree; tar xf ../source.tar -C tree", mount)
    with mounted(cluster, "/work", mount):
        assert (
            shell("git fsck --strict; git status --porcelain; git rev-list --count HEAD", mount / "repo")
            == "4\n"
        )
        with closing(sqlite3.connect(mount / "db")) as db:
            assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            assert db.execute("SELECT count(*) FROM numbers").fetchall() == [(50,)]
        assert (mount / "text").read_text() == "two\n"
        shell(f"diff -r --no-dereference -x .git {source} tree; tar df ../source.tar -C tree", mount)


def snapshot(root):
    def describe(path):
        status = path.lstat()
        if path.is_symlink():
            return str(path.readlink())
        return (status.st_mode, None if path.is_dir() else path.read_bytes())

    folders = (Path(folder, name) for folder, *names in os.walk(root) for each in names for name in each)
    return {str(path.relative_to(root)): describe(path) for path in folders}


class Player:
    """Applies the operations of a seed to a directory, and returns each one's result or error."""

    def __init__(self, root, seed):
        self.root, self.random, self.files = root, random.Random(seed), []

    def path(self):
        return self.root.joinpath(*self.random.choices("abcd", k=self.random.choice((1, 1, 2, 2, 3))))

    def step(self):
        name = self.random.choice([each for each in dir(self) if each.startswith("do_")])
        arguments = (
            self.path(),
            self.path(),
            self.random.randrange(20_000),
            self.random.randbytes(self.random.randrange(9_000)),
        )
        try:
            return name, getattr(self, name)(*arguments)
        except OSError as error:
            return name, errno.errorcode[error.errno]

    def file(self, number):
        return self.files[number % len(self.files)] if self.files else 2**20  # Not a descriptor.

    def close(self):
        while self.files:
            os.close(self.files.pop())

    def do_write(self, path, _other, _number, data):
        return path.write_bytes(data)

    def do_append(self, path, _other, _number, data):
        with path.open("ab") as file:
            return file.write(data)

    def do_read(self, path, *_):
        return path.read_bytes()

    def do_open(self, path, _other, number, _data):
        if len(self.files) == 4:
            os.close(self.files.pop(0))
        self.files.append(
            os.open(path, os.O_RDWR | (0, os.O_CREAT, os.O_CREAT | os.O_EXCL)[number % 3], 0o644)
        )

    def do_pwrite(self, _path, _other, number, data):
        return os.pwrite(self.file(number), data, number)

    def do_pread(self, _path, _other, number, data):
        return os.pread(self.file(number), len(data), number)

    def do_ftruncate(self, _path, _other, number, _data):
        os.ftruncate(self.file(number), number)

    def do_fsync(self, _path, _other, number, _data):
        os.fsync(self.file(number))

    def do_truncate(self, path, _other, number, _data):
        os.truncate(path, number)

    def do_mkdir(self, path, *_):
        path.mkdir()

    def do_rmdir(self, path, *_):
        path.rmdir()

    def do_unlink(self, path, *_):
        path.unlink()

    def do_rename(self, path, other, *_):
        path.rename(other)

    def do_symlink(self, path, other, number, _data):
        if number % 4 == 0:
            path.symlink_to(other.name)

    def do_chmod(self, path, _other, number, _data):
        path.chmod(0o700 | number % 64)

    def do_utime(self, path, _other, number, _data):
        os.utime(path, (number, number))
        return path.stat().st_mtime

    def do_stat(self, path, *_):
        status = path.lstat()
        return status.st_mode, 0 if stat.S_ISDIR(status.st_mode) else status.st_size

    def do_list(self, path, *_):
        return sorted(each.name for each in path.parent.iterdir())


def test_random_operations_agree_with_a_local_directory(cluster, tmp_path):
    local, mount = tmp_path / "local", tmp_path / "mount"
    local.mkdir()
    assert cluster.cli("fs", "mkdir", "/random").exit_code == 0
    with (
        mounted(cluster, "/random", mount),
        killing_members(cluster),
        closing(Player(local, 1)) as expected,
        closing(Player(mount, 1)) as actual,
    ):
        for number in range(OPERATIONS):
            assert actual.step() == expected.step(), number
    with mounted(cluster, "/random", mount):
        assert snapshot(mount) == snapshot(local)


def test_calls_fail_without_a_quorum_and_work_again_after_it(cluster, tmp_path):
    mount = tmp_path / "mount"
    with mounted(cluster, "/", mount, "--timeout", "2s"):
        (mount / "file").write_text("stored")
        cluster.kill(*cluster.members[:2])
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            (mount / "file").read_text()
        cluster.start(*cluster.members[:2])
        cluster.settle()
        assert (mount / "file").read_text() == "stored"
