"""File identity, locks, appends and caches on two mounts of one folder, with real FUSE."""

import errno
import fcntl
import mmap
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import needs
from tests.cluster.harness.mounts import fails_with, mounted, needs_fuse, shell
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs("vim", "rsync"), *needs_fuse]
HOME = "/home/ann"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("shared"), 1) as found:
        found.start()
        yield found


@pytest.fixture(scope="module")
def admin(cluster):
    with cluster.client() as client:
        client.files.mkdir(HOME)
        yield client


@pytest.fixture(scope="module")
def mounts(cluster, admin, tmp_path_factory):
    """The first is a restricted user's."""
    token = admin.access.create_token("user", name="ann", policies=["personal"]).token
    a, b = (tmp_path_factory.mktemp("mounts") / name for name in "ab")
    with mounted(cluster, HOME, a, RAFTOS_TOKEN=token), mounted(cluster, HOME, b):
        yield a, b


@pytest.fixture
def root(admin, tmp_path):
    return admin.files.mkdir(f"{HOME}/{tmp_path.name}").path


@pytest.fixture
def a(mounts, root):
    return mounts[0] / Path(root).name


@pytest.fixture
def b(mounts, root):
    return mounts[1] / Path(root).name


def on_both(action, *directories):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(action, directories))


def test_every_save_is_listed_and_can_be_restored(admin, root, a, tmp_path):
    vim = "vim -es -u NONE -i NONE -c 'set nocp writebackup backupskip= backupcopy=no' -c s/.*/{}/ -c wq f"
    saves = (vim, "sed -i s/.*/{}/ f", f"echo {{}} > {tmp_path}/f; rsync -aI {tmp_path}/f f") * 2
    for number, save in enumerate(("echo {} > f", *saves)):
        shell(save.format(number), a)
    texts = []
    for each in admin.files.log(f"{root}/f"):
        if not each.deleted:
            admin.files.restore(f"{root}/f", version=each.version)
            texts.append((a / "f").read_text())
    assert texts == [f"{number}\n" for number in reversed(range(7))]


@pytest.mark.parametrize(
    "change", ["echo new > d/g; mv d/g d/f", "mv d e; rm e/f", "rm -r d; mkdir d; echo > d/f"]
)
def test_open_version_stays_readable(admin, root, a, b, change):
    admin.files.put(f"{root}/d/f", content := random.Random(change).randbytes(500_000))
    with (a / "d/f").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        shell(change, b)
        assert mapped[:] == content
        assert os.fstat(file.fileno()).st_size == len(content)


def test_descriptor_of_a_deleted_file_works(a):
    with tempfile.TemporaryFile(dir=a, buffering=0) as file:
        file.write(b"text")
        os.fchmod(file.fileno(), 0o400)
        os.utime(file.fileno(), (1, 1))
        status = os.fstat(file.fileno())
        assert status.st_nlink == 0
        assert status.st_mode & 0o777 == 0o400
        assert status.st_mtime == 1
        assert status.st_size == 4
    assert not any(a.iterdir())


def test_open_files_follow_their_folder_and_keep_others_attributes(a, b):
    shell("mkdir d; echo old > d/old", a)
    with (b / "d/old").open("r+") as old, (b / "d/new").open("w") as new:
        numbers = [os.fstat(each.fileno()).st_ino for each in (old, new)]
        shell("chmod 600 d/old; mv d e", a)
        old.write("OLD")
        new.write("new")
    assert shell("cat e/old e/new; ls; stat -c %a e/old", a) == "OLD\nnewe\n600\n"
    assert [(a / "e" / name).stat().st_ino for name in ("old", "new")] == numbers


def test_python_imports_a_module_written_after_its_neighbor(a):
    script = "for name in 'abc': open(f'm{name}.py', 'w').close(); print(__import__(f'm{name}').__name__)"
    assert shell(f'{sys.executable} -Bc "{script}"', a).split() == ["ma", "mb", "mc"]


def test_events_invalidate_listings_and_attributes(admin, root, a, b):
    assert not any(a.iterdir())
    before = a.stat().st_mtime_ns
    admin.files.put(f"{root}/d/f", b"")
    wait_until("it is listed", lambda: any(a.glob("*/*")) and a.stat().st_mtime_ns != before, 30)
    assert (a / "d/f").exists()
    (b / "d/f").chmod(0o600)
    wait_until("it has the mode", lambda: (a / "d/f").stat().st_mode & 0o777 == 0o600, 30)
    admin.files.rm(f"{root}/d/f")
    wait_until("it is gone", lambda: not any(a.iterdir()), 30)


def test_oversized_file_is_rejected_before_it_changes(a):
    (a / "f").write_text("text")
    with fails_with(errno.EFBIG):
        os.truncate(a / "f", 2**41)
    assert (a / "f").read_text() == "text"


def test_mkdir_has_one_winner(a, b):
    def wins(directory):
        with suppress(FileExistsError):
            return not directory.mkdir()

    for name in map(str, range(20)):
        assert on_both(wins, a / name, b / name).count(True) == 1


@pytest.mark.parametrize("to", ["cur/m", "new/m.taken"])
@pytest.mark.parametrize("kind", ["file", "open file", "folder"])
def test_rename_has_one_winner(a, b, kind, to):
    shell("mkdir new cur", a)
    for _ in range(4):  # Later rounds replace a target that the kernel knows.
        (a / "new/m").mkdir() if kind == "folder" else (a / "new/m").write_text("mail")
        number = (b / "new/m").stat().st_ino
        with (b / "new/m").open() if kind == "open file" else nullcontext():
            (a / "new/m").rename(a / to)
            with fails_with(errno.ENOENT):
                (b / "new/m").rename(b / to)
        wait_until("it has moved", lambda number=number: (b / to).stat().st_ino == number)


def test_descriptors_from_before_and_after_a_rename_share_their_writes(a, b):
    (a / "f").write_text("000")
    with (b / "f").open("r+b", buffering=0) as before:
        before.write(b"1")
        (a / "f").rename(a / "g")
        with (b / "g").open("r+b", buffering=0) as after, mmap.mmap(after.fileno(), 0) as mapped:
            mapped[2:] = b"3"
            before.write(b"2")
            assert mapped[:] == b"123"
            assert before.read() == b"3"
    assert shell("cat *", b) == "123"


def test_lock_refreshes_a_file_that_was_opened_under_a_new_name(a, b):
    (b / "f").write_text("old")
    (a / "f").rename(a / "g")
    with (b / "g").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        assert mapped[:] == b"old"
        (a / "g").write_text("new")
        fcntl.flock(file, fcntl.LOCK_SH)
        assert mapped[:] == b"new"


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_next_holder_of_a_lock_sees_names_and_sizes(a, b, lock):
    shell("touch lock log flag0; mkdir out0", a)
    with (a / "lock").open("r+") as first, (b / "lock").open("r+") as second:
        for turn, (here, other, file) in enumerate([(a, b, first), (b, a, second)] * 8):
            lock(file, fcntl.LOCK_EX)
            assert not any((here / f"{name}{turn - 1}").exists() for name in ("out", "flag"))
            assert (here / "log").stat().st_size == turn
            assert {each.name for each in here.iterdir()} == {"lock", "log", f"flag{turn}", f"out{turn}"}
            shell(f"echo >> log; touch flag{turn + 1}; mkdir out{turn + 1}; rm flag{turn}", here)
            assert (other / f"out{turn}").exists()
            (here / f"out{turn}").rmdir()
            lock(file, fcntl.LOCK_UN)


@pytest.mark.parametrize(("mode", "text", "stored"), [("w", "x", "x"), ("a", "x", "xx"), ("w", "y", "xy")])
def test_file_that_both_create_conflicts_only_if_it_differs(a, b, mode, text, stored):
    with (b / "f").open(mode) as late:
        late.write(text)
        (a / "f").write_text("x")
        with fails_with(errno.ESTALE) if text == "y" else nullcontext():
            late.close()
    assert shell("cat *", b) == stored


def test_append_lands_after_its_version_was_purged_or_replaced(admin, root, a, b):
    admin.files.put(f"{root}/log", b"0\n")
    with (a / "log").open("ab", buffering=0) as log:
        shell("echo 1 >> log", b)
        admin.files.purge(root)
        log.write(b"2\n")
        shell("sed -i s/0/zero/ log", b)
    assert shell("cat *", a) == "zero\n1\n2\n"


def test_new_file_stays_in_the_folder_that_replaced_a_moved_one(a, b):
    (a / "d").mkdir()
    with (a / "d/f").open("w") as old:
        shell("mv d e; mkdir d; touch d/marker", b)
        wait_until("the new folder is seen", lambda: any(a.glob("d/m*")))
        with (a / "d/f").open("w") as new:
            old.write("old")
            new.write("new")
            (a / "e/f").unlink()
    assert shell("cat */f", b) == "new"


def test_reader_sees_both_mounts_appends(a, b):
    (a / "log").write_text("0")
    with (a / "log").open("ab", buffering=0) as log:
        log.write(b"a")
        with (b / "log").open("a") as other:
            other.write("b")
        assert (a / "log").read_text() == "0ba"


def test_pid_file_that_both_create_and_one_deletes(a, b):
    with (a / "pid").open("wb", buffering=0) as first, (b / "pid").open("wb") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        first.write(b"1")
        os.fsync(first)
        with fails_with(errno.EAGAIN):
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        (a / "pid").unlink()
        fcntl.flock(first, fcntl.LOCK_UN)
        fcntl.flock(second, fcntl.LOCK_EX)
        assert os.fstat(second.fileno()).st_nlink == 0
        assert not (b / "pid").exists()
        with fails_with(errno.EAGAIN):
            fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert not any(a.iterdir())


def test_counter_under_a_lock_file(a, b):
    (a / "count").write_text("0")
    loop = "for n in $(seq 15); do (flock 9; n=$(cat count); echo $((n + 1)) > count) 9> lock; done"
    on_both(lambda each: shell(loop, each), a, b)
    assert shell("cat count; ls", a) == "30\ncount\nlock\n"


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_lock_refreshes_and_unlock_commits(a, b, lock):
    (a / "f").write_text("0")
    with (a / "f").open("r+b", buffering=0) as first, (b / "f").open("r+b", buffering=0) as second:
        for number, (file, other) in enumerate([(first, second), (second, first)] * 6):
            lock(file, fcntl.LOCK_EX)
            with fails_with(errno.EAGAIN):
                lock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
            assert int(os.pread(file.fileno(), 9, 0)) == number
            os.pwrite(file.fileno(), b"%d" % (number + 1), 0)
            lock(file, fcntl.LOCK_UN)


def test_lock_follows_a_rename_and_a_signal_ends_the_wait(a, b):
    with (a / "f").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        (b / "f").rename(b / "g")
        assert [shell("flock -w 0.3 g echo taken || true", each) for each in (a, b)] == ["", ""]
    assert shell("flock -w 10 g echo taken", b) == "taken\n"


@pytest.mark.parametrize(("mode", "kept"), [("r+b", "stale"), ("ab", "firststale")])
def test_paused_mount_loses_its_lock_and_overwrites_nothing(cluster, root, b, tmp_path, mode, kept):
    (b / "data").write_text("first")
    with mounted(cluster, root, paused := tmp_path / "paused") as process:
        with (paused / "lock").open("w") as lock, (paused / "data").open(mode, buffering=0) as data:
            fcntl.flock(lock, fcntl.LOCK_EX)
            data.write(b"stale")
            process.send_signal(signal.SIGSTOP)
            try:
                with (b / "lock").open() as other:
                    fcntl.flock(other, fcntl.LOCK_EX)
            finally:
                process.send_signal(signal.SIGCONT)
            for write in (lambda: os.fsync(data), lambda: data.write(b"x"), (paused / "data").unlink):
                with fails_with(errno.EIO):
                    write()
            fcntl.flock(lock, fcntl.LOCK_UN)
            with fails_with(errno.ESTALE):
                data.close()
        assert f"'{root}/lock' (pid {os.getpid()})" in process.log.read_text()
        assert "another client has changed" not in process.log.read_text()
        assert (b / "data").read_text() == "first"
        assert shell("flock lock sh -c 'echo again > data'; cat data data.*", paused) == f"again\n{kept}"


def test_wal_mode_fails_for_the_second_mount_only(a, b):
    with closing(sqlite3.connect(b / "db", isolation_level=None)) as second:
        with closing(sqlite3.connect(a / "db", isolation_level=None)) as first:
            first.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")
            for _ in range(3):
                with pytest.raises(sqlite3.OperationalError):
                    second.execute("SELECT * FROM t")
                first.execute("INSERT INTO t VALUES (1)")
        assert second.execute("SELECT count(*) FROM t").fetchall() == [(3,)]
    assert not list(a.glob("*conflict*"))


def test_other_locks_on_a_name_like_sqlites_are_ordinary(a, b):
    shell(f"touch app-shm; flock -s app-shm flock -sn {b}/app-shm true", a)


def test_local_locks_exclude_only_programs_on_their_mount(cluster, root, a, tmp_path):
    with mounted(cluster, root, local := tmp_path / "local", "--local-locks"):
        script = f"flock -n {a}/lock echo other; flock -n lock echo same || true"
        assert shell(f"touch lock; flock lock sh -c '{script}'", local) == "other\n"


def test_small_writes_and_holes_store_few_bytes(cluster, admin, root, a):
    def stored_bytes():
        files = cluster.directory.glob("**/files/**/*")
        return sum(each.stat().st_size for each in files if each.is_file() and "-wal" not in each.name)

    admin.files.put(f"{root}/log", content := random.Random(1).randbytes(10**6))
    before = stored_bytes()
    shell("for n in $(seq 100); do echo $n >> log; done", a)
    assert stored_bytes() - before < 3 << 20
    assert admin.files.cat(f"{root}/log") == content + b"".join(b"%d\n" % n for n in range(1, 101))
    shell("truncate -s 100M sparse; cat log log log log >> sparse", a)
    assert stored_bytes() - before < 12 << 20
    assert admin.files.cat(f"{root}/sparse") == bytes(100 << 20) + (a / "log").read_bytes() * 4


def test_growing_file_is_stored_and_followed_only_with_the_option(cluster, admin, root, a, tmp_path):
    with mounted(cluster, root, synced := tmp_path / "synced", "--sync-appends", "0.2s"):
        with (
            (a / "hidden").open("wb", buffering=0) as hidden,
            (synced / "log").open("wb", buffering=0) as log,
        ):
            hidden.write(b"half")
            log.write(b"one")
            wait_until("it is stored", (a / "log").exists)
            assert not (synced / "hidden").exists()
        with (synced / "log").open("rb", buffering=0) as reader:
            assert reader.read() == b"one"
            shell("printf two >> log", a)
            wait_until("the reader follows", lambda: reader.read() == b"two")
            admin.files.put(f"{root}/log", b"other contents")
            assert (synced / "log").read_bytes() == b"other contents"
            assert shell(f"stat -L --cached=never -c %s /proc/{os.getpid()}/fd/{reader.fileno()}", a) == "6\n"


def test_damaged_cache_costs_nothing_and_is_private(cluster, a):
    (a / "f").write_bytes(content := random.Random(3).randbytes(400_000))
    cached = list(cluster.directory.glob("home/mount-*/*.cached"))
    assert {each.parent.stat().st_mode & 0o777 for each in cached} == {0o700}
    for each in cached:
        each.write_bytes(b"x" * each.stat().st_size)
    with (a / "f").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert file.read() == content


def test_other_users_are_bound_by_modes(cluster, admin, root):
    def runs(uid, script, **options):
        done = subprocess.run(["sh", "-ec", script], cwd=shared, user=uid, group=uid, check=False, **options)
        return not done.returncode

    (folder := Path(tempfile.mkdtemp())).chmod(0o755)
    with mounted(cluster, root, shared := folder / "mount", "--allow-other"):
        assert not runs(1001, "touch f")
        shared.chmod(0o1777)
        assert runs(1001, "mkdir d; echo a > d/public; echo b >> d/public; umask 077; echo c > secret")
    with mounted(cluster, root, shared, "--allow-other"):
        assert runs(1001, "cat secret; touch d/more")
        assert runs(1002, "cat d/public")
        assert not any(
            runs(1002, each) for each in ("cat secret", "rm -f secret", "echo >> d/public", "chmod 777 d")
        )
        with (shared / "secret").open() as old:
            admin.files.put(f"{root}/secret", b"now root's")
            wait_until("it has another owner", lambda: (shared / "secret").stat().st_uid == 0)
            assert not runs(1001, "chmod 666 /dev/stdin", stdin=old)
    shutil.rmtree(folder)
