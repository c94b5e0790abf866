"""Encryption at rest with real daemons, on loop-mounted ext4 images."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile

import msgspec
import pytest

from raftos.agent.job_directories import JobDirectories, RootSettings
from raftos.backup.scratch import scratch_file
from raftos.backup.state_copy import open_state_copy
from raftos.config import save, task_directories
from raftos.config.env import apply_overrides
from raftos.encryption import fscrypt, tree
from raftos.host import retained
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK
from tests.cluster.disks.encrypted_nodes import (
    MARKERS,
    init,
    started,
    store_markers,
    wait_ready,
)
from tests.cluster.disks.encrypted_nodes import image as image
from tests.cluster.disks.encrypted_nodes import node as node
from tests.cluster.disks.encryption_commands import cli, key_file
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.disks import Image, fill
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly]

KILLED_AT = """
import importlib, os, sys
from raftos_cli.main import root
setattr(importlib.import_module(sys.argv[1]), sys.argv[2], lambda *_: os.kill(os.getpid(), 9))
root.main(sys.argv[3:])
"""


def refused_start(home):
    command = [sys.executable, "-m", "raftos", "--config", home.config_file]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    return done.stderr


def index_marker(home):
    """Make the member build its search index, and return a word that only the index has in lower case."""
    marker = "qindexed5f1c9e"
    for _ in range(10):
        cli("chat", "send", "room", f"{marker.upper()} " * 4_000)
    cli("chat", "search", "absent")
    wait_until("the index is built", lambda: list(home.data.glob("state/search/*.index")))
    return marker


def test_conversion_leaves_no_directory_of_an_interrupted_job(node, tmp_path):
    work = task_directories(apply_overrides(node.config())).work
    directories = JobDirectories(RootSettings(work.parent), work, lambda _run: True)
    job = asyncio.run(directories.claim("cluster", "7-1"))
    job.mkdir()
    (job / "secret").touch()
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    assert not any(job.parent.iterdir())


@pytest.mark.parametrize("has_tasks", [True, False])
def test_conversion_leaves_no_volume_behind(node, tmp_path, monkeypatch, has_tasks):
    """The node ran without `task_dir`, which is set now because /var/lib cannot be encrypted."""
    monkeypatch.setattr("raftos.config.LASTING_DIR", tmp_path)
    homes = task_directories(apply_overrides(node.config())).homes
    former = tmp_path / homes.name
    (former / "volumes").mkdir(parents=True)
    (former / "volumes" / "table").write_text("rows")
    if not has_tasks:
        save(node.config_file, msgspec.structs.replace(node.config(), tasks=False))
    assert str(former) in cli("encryption", "enable", "--key-file", key_file(tmp_path), code=4)
    assert not fscrypt.key_id_of(node.data)
    save(node.config_file, msgspec.structs.replace(node.config(), tasks=True))
    shutil.move(former, homes)
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    assert fscrypt.key_id_of(homes / "volumes")
    assert (homes / "volumes" / "table").read_text() == "rows"


@pytest.mark.parametrize("encrypted", [True, False])
def test_raw_image_has_markers_only_without_encryption(image, tmp_path, monkeypatch, encrypted):
    with monkeypatch.context() as patch:
        if encrypted:
            patch.setenv("RAFTOS_ENCRYPTION_KEY_COMMAND", f"cat {key_file(tmp_path)}")
        init()
    home = Home(image.folder / "home" / "member")
    with started(home.folder):
        wait_ready()
        store_markers()
        markers = MARKERS | {"secret": home.secret_file.read_text().strip(), "token": cli("token", "show")}
        markers["search index"] = index_marker(home)
    assert image.find(markers) == (set() if encrypted else set(markers))
    assert cli("encryption", "status", "--local") == ("locked" if encrypted else "unencrypted")
    if encrypted:
        assert "locked" in cli("status", code=2)
        with started(home.folder):
            wait_ready()
            assert cli("kv", "get", MARKERS["key"]) == MARKERS["value"]
            assert cli("fs", "cat", f"/{MARKERS['path']}") == MARKERS["small"]


def test_converted_member_rejoins_and_rotates_while_running(image, tmp_path):
    old, new = key_file(tmp_path), key_file(tmp_path, "2")
    with running_cluster(image.folder, 3) as cluster:
        cluster.start()
        first = cluster.members[0]
        where = ("--data-dir", cluster.dev.home(first).folder)
        cli("kv", "put", "before", "1")
        cli("encryption", "enable", "--key-file", old, *where, code=4)
        cluster.stop(first)
        cli("encryption", "enable", "--key-file", old, *where)
        cluster.start(first)
        cli("encryption", "rotate", "--new-key-file", new, *where)
        old.unlink()
        cluster.stop()
        image.reboot()
        cluster.start()
        assert [each["encrypted"] for each in cluster.settle()["nodes"]] == [True, False, False]
        assert "ENCRYPTED" in cli("status")
        assert cli("kv", "get", "before", "--endpoint", first.endpoint) == "1"
        cluster.stop()


@pytest.mark.parametrize("idle", [1], indirect=True)
def test_agent_is_encrypted_with_its_token(cluster, image, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_TOKEN", cluster.dev.context().token)
    monkeypatch.setenv("RAFTOS_ENDPOINTS", cluster.members[0].endpoint)
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    home = Home(image.folder / "agent")
    cli("start", "--agent", "--prepare", "--name", "a1", "--data-dir", home.folder)
    markers = {"token": home.agent().token, "output": MARKERS["output"]}
    image.reboot()
    expected = {"name": "a1", "role": "agent", "encrypted": True}
    with started(home.folder):
        wait_until("it joins", lambda: expected in json.loads(cli("encryption", "status", "-ojson"))["items"])
        script = f"echo {markers['output']} | tee f; sync"
        cli("task", "submit", "--wait", "--label", "disk_encrypted=yes", "--", "sh", "-c", script)
    assert not image.find(markers)


def test_member_with_seeds_keeps_its_data_after_a_reboot(image, tmp_path, monkeypatch):
    for name in ("SEEDS", "LISTEN", "ADVERTISE"):
        monkeypatch.setenv(f"RAFTOS_{name}", os.environ.get("RAFTOS_SEEDS", f"{LOOPBACK}:{free_port()}"))
    monkeypatch.setenv("RAFTOS_SECRET_FILE", str(key_file(tmp_path, "2")))
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    with started(image.folder / "member"):
        wait_ready()
        cli("kv", "put", "key", MARKERS["value"])
    assert not image.find(MARKERS)
    with started(image.folder / "member"):
        wait_ready()
        assert cli("kv", "get", "key") == MARKERS["value"]


def test_conversion_needs_no_root(node, image):
    subprocess.run(["chown", "-R", "1234", image.folder], check=True)
    enable = ["encryption", "enable", "--key-command", f"echo {'1' * 64}"]
    assert "daemon's user" in cli(*enable, code=1)
    script = (  # That user may be unable to read the modules.
        "import os, raftos_cli.encryption, raftos_cli.main, cryptography.hazmat.primitives.ciphers.aead\n"
        "import raftos.agent.job_directories\n"
        "import cryptography.exceptions, locale, logging; os.setuid(1234); raftos_cli.main.main()"
    )
    subprocess.run([sys.executable, "-c", script, *enable], check=True)
    assert cli("encryption", "status", "--local") == "unlocked"


def test_sqlite_temporary_files_are_redirected(tmp_path):
    script = """
import pathlib, sqlite3, sys
from raftos.node.encryption import _redirect_sqlite_temporaries
db = sqlite3.connect(":memory:")
_redirect_sqlite_temporaries(pathlib.Path(sys.argv[1]))
db.execute("CREATE TEMP TABLE large AS SELECT randomblob(9000000)")
print([each.resolve() for each in pathlib.Path("/proc/self/fd").iterdir()])
"""
    assert f"{tmp_path}/etilqs" in subprocess.check_output(
        [sys.executable, "-c", script, tmp_path], text=True
    )


def test_start_is_refused_without_the_right_key(node, image, tmp_path, monkeypatch):
    key = key_file(tmp_path)
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key))
    assert "raftos encryption enable" in refused_start(node)
    cli("encryption", "enable")
    image.reboot()
    key.write_text("2" * 64)
    assert "wrong key" in refused_start(node)
    assert "wrong key" in cli("recover", "--config", node.config_file, "--yes", "main", code=1)
    key.unlink()
    assert "cannot read the key file" in refused_start(node)
    monkeypatch.delenv("RAFTOS_ENCRYPTION_KEY_FILE")
    (node.folder / "data.keyring").unlink()
    assert "data.keyring is missing" in refused_start(node)
    assert "data.keyring is missing" in cli("start", "--prepare", code=1)


def test_rejoin_keeps_chunks_and_sets_the_rest_aside_encrypted(node, image, tmp_path):
    (node.data / "files").mkdir()
    (node.data / "files" / "chunk").write_text("contents")
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    retained.set_aside(node.data, "old")
    image.reboot()
    node.unlock()
    assert fscrypt.key_id_of(former := node.folder / "data.was-old") == fscrypt.key_id_of(node.data)
    assert (former / "journal" / "log").read_text() == "entries"
    assert (node.data / "files" / "chunk").read_text() == "contents"


def test_unsupported_filesystem_names_the_remedy(tmp_path, monkeypatch):
    with Image(tmp_path / "disk", encrypt=False) as plain:
        monkeypatch.setenv("RAFTOS_HOME", str(plain.folder))
        monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
        assert "tune2fs -O encrypt" in init(code=1)
        monkeypatch.delenv("RAFTOS_ENCRYPTION_KEY_FILE")
        init()


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize("step", ["tree._copy_attributes", "tree.swap", "tree.delete"])
def test_killed_conversion_resumes(node, image, tmp_path, step, again):
    secret = node.secret_file.read_text()
    enable = ["encryption", "enable", "--key-file", key_file(tmp_path)]
    if again:
        cli(*enable)
        enable.append("--new-data-key")
    before = fscrypt.key_id_of(node.data)
    command = [sys.executable, "-c", KILLED_AT, *f"raftos.encryption.{step}".rsplit(".", 1), *enable]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    image.reboot()
    assert "not finished" in cli("start", "--prepare", code=1)
    cli(*enable)
    image.reboot()
    node.unlock()
    assert fscrypt.key_id_of(node.data) not in {None, before}
    assert (node.data / "journal" / "log").read_text() == "entries"
    assert node.secret_file.read_text() == secret
    assert not list(node.folder.glob("*.converting"))


def test_conversion_without_space_or_a_stable_key_changes_nothing(node, image, tmp_path):
    command = "head -c 32 /dev/urandom | base64"
    assert "different key" in cli("encryption", "enable", "--key-command", command, code=1)
    assert "inside" in cli("encryption", "enable", "--key-file", key_file(node.data), code=1)
    once = f"test ! -e {node.folder}/data.converting && cat {key_file(tmp_path)}"
    assert "exited with code 1" in cli("encryption", "enable", "--key-command", once, code=1)
    assert (node.data / "journal" / "log").read_text() == "entries"
    fill(image.folder / "ballast")
    assert "are free" in cli("encryption", "enable", "--key-file", key_file(tmp_path), code=1)
    assert cli("encryption", "status", "--local") == "unencrypted"


def test_copy_keeps_owners_and_links_and_damage_is_detected(tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    (source / "file").write_text("right")
    os.chown(source / "file", 1234, 1234)
    (source / "hard").hardlink_to(source / "file")
    (source / "soft").symlink_to("missing")
    tree.copy(source, target)
    tree.verify(source, target)
    assert (target / "hard").samefile(target / "file")
    assert (target / "file").stat().st_uid == 1234
    (target / "file").write_text("wrong")
    with pytest.raises(OSError, match="differs"):
        tree.verify(source, target)


def test_temporary_copies_of_the_state_leave_no_plaintext(image, tmp_path, monkeypatch):
    snapshot = tmp_path / "snapshot"
    init()
    with started(image.folder / "home" / "member"):
        wait_ready()
        cli("kv", "put", "key", MARKERS["value"])
        cli("snapshot", "save", snapshot)
    with Image(tmp_path / "tmp") as temporary:
        monkeypatch.setattr(tempfile, "tempdir", str(temporary.folder))
        with scratch_file() as scratch, snapshot.open("rb") as saved, open_state_copy(saved) as state:
            scratch.write(MARKERS["small"].encode())
            scratch.flush()
            os.fsync(scratch.fileno())
            os.fsync(state.file.fileno())
            assert state.db.execute("SELECT key FROM kv").fetchall() == [("key",)]
            assert [each.name for each in temporary.folder.iterdir()] == ["lost+found"]
        assert temporary.find(MARKERS) == set()
