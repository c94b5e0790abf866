"""The copies and new members of an encrypted cluster are plaintext only on request."""

import json
import os
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftos.client import Client
from raftos.errors import InvalidInput
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK
from raftos_cli.main import root
from tests.cluster.disks.encrypted_nodes import MARKERS, init, started, stopping, wait_ready
from tests.cluster.disks.encrypted_nodes import image as image
from tests.cluster.disks.encrypted_nodes import node as node
from tests.cluster.disks.encryption_commands import cli, key_file
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly]


def test_copies_of_an_encrypted_cluster_are_plaintext_only_on_request(image, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    init()
    with started(image.folder / "home" / "member"):
        put = ["kv", "put", "key", "value"]
        wait_until("the member serves", lambda: CliRunner().invoke(root, put).exit_code == 0, 60)
        for command in (("snapshot", "save", tmp_path / "saved"), ("backup", "create", tmp_path / "plain")):
            assert "--plaintext" in cli(*command, code=2)
            assert not list(tmp_path.glob(f"{command[2].name}*"))
            cli(*command, "--plaintext")
        assert "--plaintext" in cli("backup", "create", tmp_path / "plain", code=2)
        assert "not encrypted" in cli("backup", "create", tmp_path / "plain", "--plaintext")
        phrase = ("--passphrase-file", key_file(tmp_path, "2"))
        assert "added, encrypted" in cli("backup", "create", tmp_path / "locked", "--new-target", *phrase)


@pytest.fixture
def backup(image, tmp_path, monkeypatch):
    """The target with a backup of a converted member, which has stopped. No key is set."""
    monkeypatch.setenv("RAFTOS_BACKUP_PASSPHRASE", "sesame")
    init()
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    with started(image.folder / "home" / "member"):
        wait_ready()
        with Client(timeout_s=30) as client:
            client.kv.put("key", MARKERS["value"])
            client.files.put("/large", MARKERS["large"].encode() + random.Random(1).randbytes(2**21))
            client.backup.create(tmp_path / "target", passphrase="sesame")
    monkeypatch.setenv("RAFTOS_HOME", str(image.folder / "new"))
    return tmp_path / "target"


def assert_refused(command, folder):
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0
    assert "Traceback" not in done.stderr
    assert "RAFTOS_ENCRYPTION_KEY_FILE" in done.stderr
    assert "--plaintext" in done.stderr
    assert not list(folder.glob("**/data/*"))


def apply_remedy(remedy, monkeypatch, tmp_path):
    """Set the key, or return the option that declares plaintext."""
    if remedy == "plaintext":
        return ["--plaintext"]
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    return []


def assert_restored(*, is_encrypted):
    with Client(timeout_s=30) as client:
        assert client.files.cat("/large").startswith(MARKERS["large"].encode())
        assert {node.encrypted for node in client.status().nodes} == {is_encrypted}


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
def test_local_restore_is_plaintext_only_on_request(backup, image, tmp_path, monkeypatch, remedy):
    program = Path(sys.executable).with_name("raftos")
    restore = [program, "backup", "restore", backup, "--nodes", "2", "--detach"]
    try:
        assert_refused(restore, image.folder / "new")
        subprocess.run([*restore, *apply_remedy(remedy, monkeypatch, tmp_path)], check=True, timeout=120)
        assert_restored(is_encrypted=remedy == "key")
    finally:
        CliRunner().invoke(root, ["dev", "stop"])


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
def test_restore_by_a_seed_is_plaintext_only_on_request(backup, image, tmp_path, monkeypatch, remedy):
    folder = image.folder / "new" / "member"
    seed = f"{LOOPBACK}:{free_port()}"
    monkeypatch.setenv("RAFTOS_SECRET_FILE", str(key_file(tmp_path, "2")))
    options = ["--seeds", seed, "--advertise", seed, "--listen", seed, "--restore-from", backup]
    command = [Path(sys.executable).with_name("raftos"), "start", "--data-dir", folder, *options]
    assert_refused(command, folder)
    monkeypatch.setenv("RAFTOS_ENDPOINTS", f"https://{seed}")
    with started(folder, *options, *apply_remedy(remedy, monkeypatch, tmp_path)):
        wait_ready()
        wait_until("the contents are sent", lambda: not (folder / "restore.json").exists(), 60)
        assert_restored(is_encrypted=remedy == "key")


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
@pytest.mark.parametrize("way", ["join", "start", "seeds"])
def test_new_member_of_an_encrypted_cluster_is_plaintext_only_on_request(
    image, tmp_path, monkeypatch, way, remedy
):
    program = Path(sys.executable).with_name("raftos")
    first = f"{LOOPBACK}:{free_port()}"
    second = f"{LOOPBACK}:{free_port()}"
    seeds = ["--seeds", first, "--secret-file", key_file(tmp_path, "2")]
    folder = image.folder / "second"
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    # As in the systemd unit and the chart, the first member runs no tasks, so it has no labels.
    with started(image.folder / "home/member", *seeds, "--advertise", first, "--listen", first, "--no-tasks"):
        monkeypatch.delenv("RAFTOS_ENCRYPTION_KEY_FILE")
        monkeypatch.setenv("RAFTOS_ENDPOINTS", f"https://{first}")
        monkeypatch.setenv("RAFTOS_SECRET_FILE", str(seeds[-1]))
        wait_ready()
        token = json.loads(cli("token", "create", "--role", "member", "-ojson"))["token"]
        address = ["--advertise", LOOPBACK, "--port", second.rpartition(":")[2]]
        with monkeypatch.context() as joining:
            joining.delenv("RAFTOS_SECRET_FILE")
            joining.setenv("RAFTOS_TOKEN", token)
            options = ["--name", "second", "--data-dir", folder]
            arguments = {
                "join": ["join", first, "--token", token, *address, *options],
                "start": ["start", "--join", f"https://{first}", *address, *options],
                "seeds": ["start", *seeds, "--advertise", second, "--listen", second, *options],
            }[way]
            assert_refused([program, *arguments], folder)
            daemon = subprocess.Popen([program, *arguments, *apply_remedy(remedy, joining, tmp_path)])
        with daemon, stopping(daemon, folder):
            wait_until_it_votes("second", is_encrypted=remedy == "key")


def wait_until_it_votes(name, *, is_encrypted):
    expected = {"name": name, "role": "follower", "encrypted": is_encrypted}
    wait_until("it votes", lambda: expected in json.loads(cli("encryption", "status", "-ojson"))["items"])


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
@pytest.mark.parametrize("way", ["add", "rejoin"])
def test_local_member_is_plaintext_only_on_request(image, tmp_path, monkeypatch, way, remedy):
    program = Path(sys.executable).with_name("raftos")
    folder = image.folder / "home/dev/data/n3"
    try:
        with monkeypatch.context() as starting:
            starting.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
            size = "2" if way == "add" else "3"
            subprocess.run([program, "dev", "start", "--detach", "--nodes", size], check=True, timeout=120)
        command = [program, "dev", way]
        if way == "rejoin":
            subprocess.run([program, "dev", "crash", "3"], check=True, timeout=120)
            shutil.rmtree(folder)
            command.append("3")
        assert_refused(command, folder)
        mistyped = {**os.environ, "RAFTOS_ENCRYPTION_KEY_FILE": str(tmp_path / "absent")}
        assert subprocess.run(command, check=False, env=mistyped, timeout=120).returncode != 0
        assert subprocess.run([program, "dev", "restart", "3"], check=False, timeout=120).returncode != 0
        assert not list(folder.glob("data/*"))
        subprocess.run([*command, *apply_remedy(remedy, monkeypatch, tmp_path)], check=True, timeout=120)
        wait_until_it_votes("n3", is_encrypted=remedy == "key")
    finally:
        CliRunner().invoke(root, ["dev", "stop"])


@pytest.fixture
def third_seed(image, tmp_path, monkeypatch):
    """The options of a third seed, beside two encrypted ones. The test's environment has no key."""
    hosts = {name: f"{LOOPBACK}:{free_port()}" for name in ("first", "second", "third")}
    options = {name: ("--name", name, "--advertise", at, "--listen", at) for name, at in hosts.items()}
    monkeypatch.setenv("RAFTOS_SEEDS", ",".join(hosts.values()))
    monkeypatch.setenv("RAFTOS_ENDPOINTS", f"https://{hosts['first']}")
    monkeypatch.setenv("RAFTOS_SECRET_FILE", str(key_file(tmp_path, "2")))
    monkeypatch.setenv("RAFTOS_TASKS", "false")
    with ExitStack() as running:
        with monkeypatch.context() as starting:
            apply_remedy("key", starting, tmp_path)
            for name in ("first", "second"):
                running.enter_context(started(image.folder / name, *options[name]))
        yield options["third"]


def wait_until_third_votes(*, is_encrypted):
    wait_ready()

    def votes():
        with Client(timeout_s=30) as client:
            nodes = client.status().nodes
        return [
            node.id
            for node in nodes
            if (node.name, node.encrypted) == ("third", is_encrypted) and node.role in {"follower", "leader"}
        ]

    return wait_until("it votes", votes, 60)


@pytest.mark.parametrize("lost", [["data*"], ["data*", "member.*"]], ids=["repair", "only its id"])
def test_member_that_lost_its_data_and_keyring_needs_the_key(third_seed, image, tmp_path, monkeypatch, lost):
    folder = image.folder / "third"
    with monkeypatch.context() as starting:
        apply_remedy("key", starting, tmp_path)
        with started(folder, *third_seed):
            old_id = wait_until_third_votes(is_encrypted=True)
            cli("kv", "put", "key", MARKERS["value"])
    for entry in [each for pattern in lost for each in folder.glob(pattern)]:
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    command = [Path(sys.executable).with_name("raftos"), "start", "--data-dir", folder, *third_seed]
    for _ in range(2):  # As a service manager restarts it.
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        assert "would store its data unencrypted" in done.stderr
    assert subprocess.run(["grep", "-rq", MARKERS["value"], folder], check=False).returncode == 1
    if "raftos encryption enable" in done.stderr:
        cli("encryption", "enable", "--key-file", key_file(tmp_path), "--data-dir", folder)
    with started(folder, *third_seed, *apply_remedy("key", monkeypatch, tmp_path)):
        assert wait_until_third_votes(is_encrypted=True) != old_id


def test_plaintext_member_rejoins_and_can_be_encrypted(third_seed, image, tmp_path):
    folder = image.folder / "third"
    with started(folder, *third_seed, "--plaintext"):
        wait_until_third_votes(is_encrypted=False)
        with Client(timeout_s=30) as client:
            client.files.put("/file", b"content")
    cli("start", "--rejoin", "--offline", "--data-dir", folder)
    with started(folder, *third_seed):
        wait_until_third_votes(is_encrypted=False)
    cli("encryption", "enable", "--key-file", key_file(tmp_path), "--data-dir", folder)
    with started(folder, *third_seed):
        wait_until_third_votes(is_encrypted=True)
    assert not (folder / "data.plaintext").exists()


def test_member_can_be_encrypted_after_its_rejoin_was_rejected(third_seed, image, tmp_path):
    folder = image.folder / "third"
    with started(folder, *third_seed, "--plaintext"):
        wait_until_third_votes(is_encrypted=False)
        with Client(timeout_s=30) as client:
            client.files.put("/file", b"content")
    (folder / "data.plaintext").unlink()
    cli("start", "--rejoin", "--offline", "--data-dir", folder)
    command = [Path(sys.executable).with_name("raftos"), "start", "--data-dir", folder, *third_seed]
    assert subprocess.run(command, check=False, timeout=90).returncode == 1
    cli("encryption", "enable", "--key-file", key_file(tmp_path), "--data-dir", folder)
    with started(folder, *third_seed):
        wait_until_third_votes(is_encrypted=True)


def test_unlocked_member_without_its_keyring_is_rejected_before_a_rejoin(node, tmp_path):
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    (node.folder / "data.keyring").unlink()
    rejoin = CliRunner().invoke(root, ["start", "--rejoin", "--prepare", "--timeout", "1"])
    assert "data.keyring is missing" in rejoin.stderr


def test_unlocked_member_with_a_wrong_key_is_rejected_before_a_rejoin(node, tmp_path, monkeypatch):
    cli("encryption", "enable", "--key-file", key_file(tmp_path))
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path, "2")))
    rejoin = CliRunner().invoke(root, ["start", "--rejoin", "--timeout", "1"])
    assert "gives the wrong key" in rejoin.stderr


def test_local_member_with_a_wrong_key_keeps_its_id(image, tmp_path, monkeypatch):
    program = Path(sys.executable).with_name("raftos")
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    wrong = {**os.environ, "RAFTOS_ENCRYPTION_KEY_FILE": str(key_file(tmp_path, "2"))}
    try:
        subprocess.run([program, "dev", "start", "--detach"], check=True, timeout=120)
        with Client(timeout_s=30) as client:
            ids = {member.id for member in client.members.show().items}
            rejoin = [program, "dev", "rejoin", "3", "--yes"]
            done = subprocess.run(rejoin, check=False, env=wrong, capture_output=True, text=True, timeout=120)
            assert done.returncode != 0
            assert "gives the wrong key" in done.stderr
            assert {member.id for member in client.members.show().items} == ids
    finally:
        CliRunner().invoke(root, ["dev", "stop"])


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
def test_seeds_with_and_without_a_key_create_a_cluster_only_on_request(image, tmp_path, monkeypatch, remedy):
    hosts = {name: f"{LOOPBACK}:{free_port()}" for name in ("first", "second")}
    monkeypatch.setenv("RAFTOS_SEEDS", ",".join(hosts.values()))
    monkeypatch.setenv("RAFTOS_SECRET_FILE", str(key_file(tmp_path, "2")))

    def seed(name, *options):
        address = ("--advertise", hosts[name], "--listen", hosts[name])
        return started(image.folder / name, "--name", name, *address, *options)

    def is_waiting_for_a_key():
        probe = ["curl", "--silent", "--insecure", "--noproxy", "*", f"https://{hosts['first']}/readyz"]
        return b"--plaintext" in subprocess.run(probe, check=False, capture_output=True, timeout=30).stdout

    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", str(key_file(tmp_path)))
    with seed("first"):
        monkeypatch.delenv("RAFTOS_ENCRYPTION_KEY_FILE")
        with seed("second"):
            wait_until("the first seed waits", is_waiting_for_a_key, poll_s=0.2)
        assert not list(image.folder.glob("second/data/*"))
        with seed("second", *apply_remedy(remedy, monkeypatch, tmp_path)):
            wait_ready()
            nodes = json.loads(cli("encryption", "status", "-ojson"))["items"]
    assert {node["name"]: node["encrypted"] for node in nodes} == {"first": True, "second": remedy == "key"}


@pytest.mark.parametrize("remedy", ["key", "plaintext"])
def test_restore_by_hand_is_plaintext_only_on_request(backup, image, tmp_path, monkeypatch, remedy):
    state = tmp_path / "state"
    assert "--plaintext" in cli("backup", "restore", backup, "--state-file", state, code=2)
    assert not list(tmp_path.glob("state*"))
    cli("backup", "restore", backup, "--state-file", state, "--plaintext")
    init()
    home = Home(image.folder / "new" / "member")
    restore = ["snapshot", "restore", state, "--config", home.config_file]
    assert "--plaintext" in cli(*restore, code=2)
    cli(*restore, "--plaintext")
    contents = ["backup", "restore", backup, "--contents-only"]
    with started(home.folder):
        wait_ready()
        refusal = cli(*contents, code=2)
        assert "raftos encryption enable" in refusal
        assert "--plaintext" in refusal
        with Client(timeout_s=30) as client:
            with pytest.raises(InvalidInput):
                client.backup.restore_contents(backup, passphrase="sesame")
            with pytest.raises(InvalidInput):
                client.backup.export_state(backup, state, passphrase="sesame")
            client.backup.export_state(backup, state, passphrase="sesame", plaintext=True)
    stored = (each.read_bytes() for each in home.data.rglob("*") if each.is_file())
    assert not any(MARKERS["large"].encode() in each for each in stored)
    if remedy == "key":
        cli("encryption", "enable", "--key-file", key_file(tmp_path))
    else:
        contents.append("--plaintext")
    with started(home.folder):
        wait_ready()
        cli(*contents)
        assert_restored(is_encrypted=remedy == "key")
