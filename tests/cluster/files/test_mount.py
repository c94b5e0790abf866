"""The guarantees of `raftos fs mount`, with real FUSE, on this version's member and on one of 0.4.0."""

import ctypes
import errno
import mmap
import os
import random
import re
import shutil
import subprocess
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import raftos.gateways
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.mounts import fails_with, mounted, needs_fuse
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180), *needs_fuse]
ROOT = "/My Docs/sub"
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("mount"), 1) as found:
        found.start()
        yield found


@pytest.fixture
def files(cluster):
    with cluster.client() as client:
        client.files.mkdir(ROOT)
        yield client.files
        client.files.rm(ROOT, recursive=True)


@pytest.fixture
def mount(cluster, files, tmp_path):
    with mounted(cluster, ROOT, tmp_path / "mount"):
        yield tmp_path / "mount"


def unsent_file(process):
    [file] = re.findall(r"raftos fs put (\S+)", process.log.read_text())
    return Path(file)


def test_standard_tools_work(cluster, files, tmp_path):
    source, directory = tmp_path / "source", tmp_path / "mount"
    shutil.copytree(raftos.gateways.__path__[0], source, ignore=shutil.ignore_patterns("__pycache__"))
    (source / "big ü+%.bin").write_bytes(random.Random(1).randbytes(40_000_000))
    (source / "empty").touch()
    files.put(f"{ROOT}/sdk", source / "big ü+%.bin")
    with mounted(cluster, ROOT, directory):
        subprocess.run(["cp", "-r", source, directory], check=True)
        subprocess.run(["cmp", source / "big ü+%.bin", directory / "sdk"], check=True)
        script = "echo a > s; echo b >> s; chmod 755 s; sed -i s/a/c/ s; ln -s s link; touch new"
        subprocess.run(["sh", "-ec", script], cwd=directory, check=True)
        assert files.cat(f"{ROOT}/s") == b"c\nb\n"
        assert (directory / "s").stat().st_mode & 0o777 == 0o755
        assert [each.size_bytes for each in files.log(f"{ROOT}/new")] == [0]
        with zipfile.ZipFile(directory / "zip", "w") as archive:
            archive.write(directory / "link", "member")
        with zipfile.ZipFile(directory / "zip") as archive:
            assert archive.read("member") == b"c\nb\n"
    with mounted(cluster, "/", directory, "--read-only"):
        copy = directory / ROOT[1:] / "source"
        subprocess.run(["diff", "-r", source, copy], check=True)
        with fails_with(errno.EROFS):
            (copy / "new").touch()


def test_shell_redirection_makes_one_version(mount, files):
    for number in range(3):
        subprocess.run(["sh", "-c", f"echo {number} > file"], cwd=mount, check=True)
    assert [each.size_bytes for each in files.log(f"{ROOT}/file")][:3] == [2, 2, 2]


def test_open_gets_the_newest_version_whole(mount, files):
    for content in (b"limit=10", b"limit=25000", b"limit=7") * 3:
        files.put(f"{ROOT}/config", content)
        with (mount / "config").open("rb") as file:
            assert file.read(os.fstat(file.fileno()).st_size) == content
    files.rm(f"{ROOT}/config")
    (mount / "config").write_text("created again")


@pytest.mark.parametrize("options", [(), ("--read-only",)])
def test_each_open_file_stays_one_version(cluster, files, tmp_path, options):
    versions = [bytes([number]) * size for number, size in enumerate((40 << 20, 3 << 20, 50 << 20), 1)]
    path = tmp_path / "mount/file"
    with mounted(cluster, ROOT, path.parent, *options):
        opened = []
        try:
            for content in versions:
                files.put(f"{ROOT}/file", content)
                opened.append(path.open("rb"))
                opened[-1].seek(-1, os.SEEK_END)
                assert opened[-1].read() == content[-1:]
            for file, content in zip(opened, versions, strict=True):
                file.seek(0)
                assert (os.fstat(file.fileno()).st_size, file.read() == content) == (len(content), True)
                with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                    assert mapped[::4096] == content[::4096]
            assert [each.name for each in path.parent.iterdir()] == ["file"]
        finally:
            for file in opened:
                file.close()


def test_readers_never_see_a_mix_while_the_file_is_replaced(mount, files):
    def content(number):
        return bytes([number % 256]) * (1000 + 70_000 * (number % 256 % 5))

    def read():
        seen = set()
        while not done.is_set():
            data = (mount / "file").read_bytes()
            assert data == content(data[0])
            seen.add(data[0])
        return seen

    files.put(f"{ROOT}/file", content(0))
    done = threading.Event()
    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for number in range(1, 100):
                files.put(f"{ROOT}/file", content(number))
                assert (mount / "file").read_bytes() == content(number)
        finally:
            done.set()
        assert all(len(each.result()) > 1 for each in readers)


def test_append_beside_a_reader_of_an_older_version(mount, files):
    files.put(f"{ROOT}/log", b"one ")
    with (mount / "log").open("rb") as reader:
        files.put(f"{ROOT}/log", b"one two ")
        with (mount / "log").open("ab") as log:
            log.write(b"three")
        assert reader.read() == b"one "
        assert files.cat(f"{ROOT}/log") == b"one two three"


def test_deleted_or_replaced_file_stays_readable(mount):
    for change in ((mount / "a").unlink, lambda: (mount / "b").replace(mount / "a")):
        (mount / "a").write_text("old")
        (mount / "b").write_text("newer")
        with (mount / "a").open("rb", buffering=0) as file:
            change()
            assert os.read(file.fileno(), 10) == b"old"


def test_later_writer_fails_and_its_contents_are_kept(cluster, mount, files, tmp_path):
    (mount / "file").write_text("base ")
    with mounted(cluster, ROOT, tmp_path / "other") as other:
        late = (tmp_path / "other/file").open("r+")
        late.seek(0, os.SEEK_END)
        late.write("late")
        late.flush()
        (mount / "file").write_text("early")
        with fails_with(errno.ESTALE):
            late.close()
        wait_until("the copy is listed", lambda: any(mount.glob("file.conflict-*")))
        [copy] = mount.glob("file.conflict-*")
        assert copy.name in other.log.read_text()
        assert copy.read_text() == "base late"
        assert (tmp_path / "other/file").read_text() == "early"
        (mount / "lock").touch(exist_ok=False)
        with fails_with(errno.EEXIST):
            (tmp_path / "other/lock").touch(exist_ok=False)


def test_writer_does_not_replace_another_file_with_its_version_number(mount, files):
    path = f"{ROOT}/rotated"
    files.put(path, b"old")
    with (mount / "rotated").open("ab", buffering=0) as log:
        log.write(b" mine")
        files.mv(path, f"{path}.1")
        assert files.put(path, b"theirs").version == 1
    assert files.cat(path) == b"theirs"
    assert (mount / "rotated.1").read_bytes() == b"old mine"


def test_open_file_is_written_after_it_replaced_another(mount, files):
    for name, content in (("target", b"1"), ("target", b"2"), ("source", b"old")):
        files.put(f"{ROOT}/{name}", content)
    with (mount / "source").open("ab") as file:
        (mount / "source").replace(mount / "target")
        file.write(b" new")
    assert files.cat(f"{ROOT}/target") == b"old new"


def test_rename_flags_never_replace_a_file(mount, files):
    def rename(to, flags):
        libc = ctypes.CDLL(None, use_errno=True)
        return libc.renameat2(0, bytes(mount / "a"), 0, bytes(mount / to), flags) and ctypes.get_errno()

    files.put(f"{ROOT}/a", b"a")
    files.put(f"{ROOT}/b", b"b")
    assert rename("b", RENAME_EXCHANGE) == errno.EINVAL
    assert rename("b", RENAME_NOREPLACE) == errno.EEXIST
    assert rename("c", RENAME_NOREPLACE) == 0
    assert files.cat(f"{ROOT}/b") == b"b"
    assert files.cat(f"{ROOT}/c") == b"a"


def test_edit_sends_only_changed_chunks(cluster, mount, files):
    def stored_bytes():
        return sum(
            each.stat().st_size for each in cluster.directory.glob("**/files/chunks/**/*") if each.is_file()
        )

    files.put(f"{ROOT}/big", random.Random(2).randbytes(40 << 20))
    before = stored_bytes()
    with (mount / "big").open("r+b") as file:
        file.seek(20 << 20)
        file.write(b"edit")
    assert 0 < stored_bytes() - before <= 8 << 20


def test_rejected_write_fails_at_close_and_is_kept(cluster, files, tmp_path):
    files.set(ROOT, quota_bytes=1)
    with mounted(cluster, ROOT, tmp_path / "mount", code=1) as process, fails_with(errno.EDQUOT):
        (tmp_path / "mount/file").write_text("too long")
    kept = unsent_file(process)
    assert kept.read_text() == "too long"
    shutil.rmtree(kept.parent)


def test_killed_mount_leaves_the_last_version_and_the_unsent_data(cluster, files, tmp_path):
    with mounted(cluster, ROOT, tmp_path / "mount", code=-9) as process:
        file = os.open(tmp_path / "mount/file", os.O_WRONLY | os.O_CREAT)
        os.write(file, b"synced")
        os.fsync(file)
        os.write(file, b" unsent")
        process.kill()
        process.wait()
        with suppress(OSError):
            os.close(file)
    with mounted(cluster, ROOT, tmp_path / "mount") as process:
        assert (tmp_path / "mount/file").read_text() == "synced"
    assert cluster.cli("fs", "put", str(unsent_file(process)), f"{ROOT}/file").exit_code == 0
    assert files.cat(f"{ROOT}/file") == b"synced unsent"
    shutil.rmtree(unsent_file(process).parent)


def test_full_buffer_gives_enospc(cluster, files, tmp_path):
    (home := tmp_path / "home").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "buffer", home], check=True)
    try:
        shutil.copy2(cluster.directory / "home/contexts.json", home)
        with mounted(cluster, ROOT, tmp_path / "mount", RAFTOS_HOME=str(home)):
            with fails_with(errno.ENOSPC):
                (tmp_path / "mount/big").write_bytes(bytes(2 << 20))
            (tmp_path / "mount/big").unlink()
            (tmp_path / "mount/small").write_text("fits")
    finally:
        subprocess.run(["umount", home], check=True)


def test_restricted_user_works_in_a_home(cluster, tmp_path):
    with cluster.client() as admin:
        token = admin.access.create_token("user", name="ann", policies=["personal"]).token
        admin.files.mkdir("/home/ann")
    with mounted(cluster, "/home/ann", home := tmp_path / "mount", RAFTOS_TOKEN=token):
        script = "mkdir d; head -c 200000 /dev/zero > d/a; chmod 700 d/a; echo x >> d/a; ln -s d/a l; mv d e"
        subprocess.run(["sh", "-ec", script], cwd=home, check=True)
    with mounted(cluster, "/home", home, RAFTOS_TOKEN=token):
        status = (home / "ann/e/a").stat()
        assert status.st_size == 200_002
        assert status.st_mode & 0o777 == 0o700
        assert (home / "ann/l").readlink() == Path("d/a")
        with fails_with(errno.EACCES):
            (home / "other").write_text("denied")


@pytest.mark.parametrize("role", ["viewer", "user"])
def test_forbidden_write_fails_before_close(cluster, files, tmp_path, role):
    for name in ("file", "own"):
        files.put(f"{ROOT}/{name}", b"old")
    files.put(f"{ROOT}/lock", b"")
    with cluster.client() as admin:
        admin.access.set_policy("reader", read=[f"files:{ROOT}"], write=[f"files:{ROOT}/own"])
        token = admin.access.create_token(role, policies=["reader"]).token
    with mounted(cluster, ROOT, mount := tmp_path / "mount", RAFTOS_TOKEN=token):
        for name, mode in (("new", "w"), ("file", "w"), ("file", "w+")):
            with fails_with(errno.EACCES):
                (mount / name).open(mode)
        assert [os.access(mount / each, os.W_OK) for each in ("", "file", "own")] == [0, 0, role == "user"]
        with (mount / "file").open("r+b", buffering=0) as file:
            for change in (lambda: file.write(b"new"), file.truncate):
                with fails_with(errno.EACCES):
                    change()
            assert file.read() == b"old"
        for target in (">>file", ">>lock", ">lock"):
            script = f"exec 9{target}; flock 9 && echo locked; echo new >&9 || echo denied; cat file lock"
            assert subprocess.check_output(["sh", "-c", script], cwd=mount) == b"locked\ndenied\nold"


def test_only_an_existing_folder_is_mounted(cluster, files, tmp_path):
    files.put("/file", b"")
    assert [cluster.cli("fs", "mount", path, str(tmp_path)).exit_code for path in ("/none", "/file")] == [
        3,
        4,
    ]
