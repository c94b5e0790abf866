"""However a member without a key is started, an encrypted cluster sends it nothing."""

import json
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftos.client import Client
from raftos.host.ports import LOOPBACK
from tests.cluster.disks.encrypted_nodes import MARKERS, started, stopping, wait_ready
from tests.cluster.disks.encrypted_nodes import image as image
from tests.cluster.disks.encryption_commands import cli, key_file
from tests.cluster.harness.disks import Image
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly]

RAFTOS = Path(sys.executable).with_name("raftos")
STORED = {kind: MARKERS[kind] for kind in ("key", "value", "path", "small", "large")}
REFUSAL = "would store its data unencrypted"


@pytest.fixture
def other(image):
    """The disk of the member without a key."""
    with Image(image.folder.with_name("other")) as made:
        yield made


def store_values():
    with Client(timeout_s=30) as client:
        client.kv.put(STORED["key"], STORED["value"])
        client.files.put(f"/{STORED['path']}", STORED["small"].encode())
        client.files.put("/large", STORED["large"].encode() + random.Random(1).randbytes(2**21))


def assert_stops(*command):
    """Run a member twice, as a service manager restarts it."""
    for _ in range(2):
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=20)
        assert done.returncode != 0
        assert REFUSAL in done.stderr
        assert "Traceback" not in done.stderr


def is_required():
    return json.loads(cli("encryption", "status", "-ojson"))["required"]


def has_file_with(folder, kind):
    found = subprocess.run(["grep", "-rq", STORED[kind], folder], check=False)
    return found.returncode == 0


def daemon(file):
    return [sys.executable, "-m", "raftos", "--config", file]


@contextmanager
def running(file):
    with subprocess.Popen(daemon(file)) as process, stopping(process, file.parent):
        yield


def edit(file, **settings):
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


@pytest.fixture
def founders(image, other, tmp_path, monkeypatch):
    """Three handwritten `member.json`. The last is on the other disk, and has no key."""
    secret = key_file(tmp_path, "2")
    voters = [
        {
            "id": f"m-{number}",
            "name": f"n{number}",
            "peer_address": f"{LOOPBACK}:{free_port()}",
            "endpoint": f"http://{LOOPBACK}:{free_port()}",
        }
        for number in (1, 2, 3)
    ]
    files = []
    for voter, disk in zip(voters, (image, image, other), strict=True):
        file = disk.folder / voter["name"] / "member.json"
        file.parent.mkdir(mode=0o700)
        config = {
            "cluster": "main",
            "cluster_id": "c-1",
            "member_id": voter["id"],
            "name": voter["name"],
            "data_dir": str(file.with_name("data")),
            "secret_file": str(secret),
            "peer_address": voter["peer_address"],
            "api_address": voter["endpoint"].removeprefix("http://"),
            "voters": voters,
            "tasks": False,
        }
        file.write_text(json.dumps(config))
        if disk is image:
            edit(file, encryption_key_file=str(key_file(tmp_path)))
        files.append(file)
    monkeypatch.setenv("RAFTOS_ENDPOINTS", voters[0]["endpoint"])
    monkeypatch.setenv("RAFTOS_TOKEN", secret.read_text().strip())
    return files


def wait_for_voter(name, *, is_encrypted):
    def votes():
        with Client(timeout_s=30) as client:
            nodes = [node for node in client.status().nodes if node.state == "alive"]
        return (name, is_encrypted) in {
            (each.name, each.encrypted) for each in nodes if each.role != "learner"
        }

    wait_until(f"{name} votes", votes, 60)


@pytest.mark.parametrize("when", ["before the first election", "later"])
def test_founder_without_a_key_gets_nothing(founders, other, when):
    first, second, keyless = founders
    with ExitStack() as members:
        members.enter_context(running(first))
        if when != "later":
            assert_stops(*daemon(keyless))
        members.enter_context(running(second))
        wait_ready()
        store_values()
        assert_stops(*daemon(keyless))
        assert is_required()
        assert not other.find(STORED)
        edit(keyless, plaintext=True)
        with running(keyless):
            wait_for_voter("n3", is_encrypted=False)
            wait_until("it has the value", lambda: has_file_with(keyless.parent, "value"))
    assert "value" in other.find(STORED)


def test_conversion_requires_encryption_after_its_last_member(founders, other, tmp_path):
    first, second, last = founders
    for file in (first, second):
        edit(file, encryption_key_file=None)
    with running(first), running(second), running(last):
        wait_ready()
        wait_for_voter("n3", is_encrypted=False)
    for file in (first, second):
        cli("encryption", "enable", "--key-file", key_file(tmp_path), "--config", file)
    with running(first), running(second):
        with running(last):
            wait_ready()
            wait_for_voter("n3", is_encrypted=False)
        assert not is_required()
        shutil.copytree(last.parent, other.folder / "before")
        cli("encryption", "enable", "--key-file", key_file(tmp_path), "--config", last)
        with running(last):
            wait_until("encryption is required", is_required)
        shutil.copytree(last.with_name("data"), other.folder / "decrypted")
        store_values()
        for copy in ("before/data", "decrypted"):
            edit(last, data_dir=str(other.folder / copy))
            assert_stops(*daemon(last))
    assert not other.find(STORED)


@pytest.fixture
def cluster(image, tmp_path, monkeypatch):
    """The `--seeds` options of an encrypted member with values, which runs no tasks."""
    first = f"{LOOPBACK}:{free_port()}"
    seeds = ["--seeds", first, "--secret-file", key_file(tmp_path, "2")]
    monkeypatch.setenv("RAFTOS_TASKS", "false")
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    with started(image.folder / "home/member", *seeds, "--advertise", first, "--listen", first):
        monkeypatch.delenv("RAFTOS_ENCRYPTION_KEY_FILE")
        monkeypatch.setenv("RAFTOS_ENDPOINTS", f"https://{first}")
        monkeypatch.setenv("RAFTOS_SECRET_FILE", str(seeds[-1]))
        wait_ready()
        store_values()
        token = json.loads(cli("token", "create", "--role", "admin", "-ojson"))["token"]
        monkeypatch.delenv("RAFTOS_SECRET_FILE")
        monkeypatch.setenv("RAFTOS_TOKEN", token)
        yield seeds


def join_options(seeds, folder):
    address = ["--advertise", LOOPBACK, "--port", str(free_port())]
    return ["--join", f"https://{seeds[1]}", *address, "--name", "second", "--data-dir", folder]


@pytest.mark.parametrize("way", ["join", "learner", "seeds", "first start", "member.json"])
def test_joining_member_without_a_key_gets_nothing(cluster, other, tmp_path, monkeypatch, way):
    folder = other.folder / "second"
    join = [RAFTOS, "start", *join_options(cluster, folder)]
    if way in {"join", "learner"}:
        assert_stops(*join, *(["--learner"] if way == "learner" else []))
    elif way == "seeds":
        own = f"{LOOPBACK}:{free_port()}"
        address = ["--advertise", own, "--listen", own]
        assert_stops(RAFTOS, "start", *cluster, *address, "--name", "second", "--data-dir", folder)
    else:
        with monkeypatch.context() as joining:
            joining.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
            subprocess.run([*join, "--prepare"], check=True, timeout=60)
        if way == "first start":
            shutil.rmtree(folder / "data")
            secret = (folder / "secret").read_bytes()
            (folder / "secret").unlink()
            (folder / "secret").touch(0o600)
            (folder / "secret").write_bytes(secret)
            shutil.rmtree(folder / "data.private")
            (folder / "data.keyring").unlink()
            assert_stops(RAFTOS, "start", "--data-dir", folder)
        else:
            edit(folder / "member.json", data_dir=str(folder / "elsewhere"))
            assert_stops(*daemon(folder / "member.json"))
    store_values()
    assert not other.find(STORED)


def test_plaintext_is_declared_once(cluster, other):
    folder = other.folder / "second"
    subprocess.run([RAFTOS, "start", *join_options(cluster, folder), "--plaintext", "--prepare"], check=True)
    with started(folder):
        wait_for_voter("second", is_encrypted=False)
        wait_until("it has the contents", lambda: has_file_with(folder, "large"), 60)
        assert is_required()
    assert {"value", "large"} <= other.find(STORED)


def test_snapshot_is_restored_without_a_key_only_on_request(founders, other, tmp_path):
    first, second, keyless = founders
    with running(first), running(second):
        wait_ready()
        store_values()
        wait_until("encryption is required", is_required)
        cli("snapshot", "save", tmp_path / "saved", "--plaintext")
    restore = ["snapshot", "restore", tmp_path / "saved", "--config"]
    for file in founders:
        edit(file, cluster_id="c-2", data_dir=str(file.with_name("restored")))
        file.with_suffix(".begun").unlink(missing_ok=True)
    assert_stops(RAFTOS, *restore, keyless)
    assert not other.find(STORED)
    cli(*restore, first)
    cli(*restore, keyless, "--plaintext")
    with running(first), running(keyless):
        wait_ready()
        wait_until("encryption is required again", is_required)
        assert STORED["value"] in cli("kv", "get", STORED["key"])
