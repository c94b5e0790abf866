"""`raftos fs mount` with real rclone and FUSE."""

import os
import random
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

import raftos.gateways
from tests.cluster.harness.daemons import running_cluster, wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.root,
    pytest.mark.skipif(
        not (shutil.which("rclone") and shutil.which("fusermount3") and Path("/dev/fuse").exists()),
        reason="needs rclone and FUSE",
    ),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("mount"), 1) as found:
        found.start()
        yield found


@pytest.fixture
def files(cluster):
    with cluster.client() as client:
        client.files.mkdir("/My Docs/sub")
        yield client.files


@contextmanager
def mounted(cluster, directory, *options, path="/My Docs/sub", code=0):
    command = [Path(sys.executable).with_name("raftos"), "fs", "mount", path, directory, *options]
    with cluster.environment():
        process = subprocess.Popen(command, env=os.environ | {"AWS_CA_BUNDLE": "/missing"})
    try:
        wait_until("it is mounted", lambda: directory.is_mount() or process.poll() is not None)
        assert directory.is_mount()
        yield process
    finally:
        process.terminate()
        process.wait(60)
    assert process.returncode == code
    assert str(directory) not in Path("/proc/mounts").read_text()


def test_standard_tools_work(cluster, files, tmp_path):
    source, directory = tmp_path / "source", tmp_path / "mount"
    shutil.copytree(raftos.gateways.__path__[0], source, ignore=shutil.ignore_patterns("__pycache__"))
    (source / "big ü+%.bin").write_bytes(random.Random(1).randbytes(20_000_000))
    (source / "empty").touch()
    files.put("/My Docs/sub/sdk", source / "big ü+%.bin")
    directory.mkdir()
    with mounted(cluster, directory):
        subprocess.run(["cp", "-r", source, directory], check=True)
        subprocess.run(["cmp", source / "big ü+%.bin", directory / "sdk"], check=True)
        for number in range(10):
            (directory / "closed").write_bytes(b"%d" % number)
            assert files.cat("/My Docs/sub/closed") == b"%d" % number
    with mounted(cluster, directory, "--read-only", path="/"):
        copy = directory / "My Docs/sub/source"
        subprocess.run(["diff", "-r", source, copy], check=True)
        assert b"s3/call.py" in subprocess.check_output(["grep", "-rl", "class Space", copy])
        with pytest.raises(OSError, match="Read-only"):
            (copy / "new").touch()


def test_rejected_write_fails_at_close(cluster, files, tmp_path):
    files.mkdir("/small")
    files.set("/small", quota_bytes=1)
    with mounted(cluster, tmp_path, path="/small"), pytest.raises(OSError, match="Input/output"):
        (tmp_path / "file").write_text("too long")


def test_cached_writes_are_uploaded_before_a_busy_mount_ends(cluster, files, tmp_path):
    files.put("/My Docs/sub/log", b"one ")
    with mounted(cluster, tmp_path, "--cache"):
        busy = os.open(tmp_path, os.O_RDONLY)
        with (tmp_path / "log").open("a") as log:
            log.write("two")
    os.close(busy)
    assert files.cat("/My Docs/sub/log") == b"one two"


def test_cache_is_kept_if_an_upload_is_missing(cluster, files, tmp_path):
    files.mkdir("/full")
    files.set("/full", quota_bytes=1)
    with mounted(cluster, tmp_path, "--cache", path="/full", code=1) as process:
        (tmp_path / "precious").write_text("content")
        psutil.Process(process.pid).children()[0].kill()
        process.wait(60)
    assert next(cluster.directory.glob("home/mount-*/vfs/**/precious")).read_text() == "content"


def test_only_an_existing_folder_is_mounted(cluster, files, tmp_path):
    files.put("/file", b"")
    assert [cluster.cli("fs", "mount", path, str(tmp_path)).exit_code for path in ("/none", "/file")] == [
        3,
        4,
    ]
