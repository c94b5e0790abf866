"""Encryption at rest with real daemons, on loop-mounted ext4 images."""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import psutil
import pytest
from click.testing import CliRunner

from raftos.agent.job_directories import JobDirectories, RootSettings
from raftos.client import AsyncClient, Client
from raftos.config import save, task_directories
from raftos.config.env import apply_overrides
from raftos.encryption import fscrypt, tree
from raftos.errors import InvalidInput
from raftos.host import retained
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK
from raftos.state.domains import etcd
from raftos_cli.main import root
from tests.cluster.disks.encryption_commands import cli, key_file
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.disks import Image, fill
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly]

KINDS = ("key", "value", "chat", "path", "small", "large", "argv", "output", "work", "user", "etcd")
MARKERS = {kind: f"marker-{kind}-5f1c9e" for kind in KINDS}
KILLED_AT = """
import importlib, os, sys
from raftos_cli.main import root
setattr(importlib.import_module(sys.argv[1]), sys.argv[2], lambda *_: os.kill(os.getpid(), 9))
root.main(sys.argv[3:])
"""


@pytest.fixture
def image(monkeypatch):
    with tempfile.TemporaryDirectory() as name, Image(Path(name) / "disk") as made:
        Path(name).chmod(0o711)
        monkeypatch.setenv("RAFTOS_TASK_DIR", str(made.folder))
        monkeypatch.setenv("RAFTOS_HOME", str(made.folder / "home"))
        yield made


def init(code=0):
    return cli("init", "--prepare", "--advertise", LOOPBACK, "--port", free_port(), code=code)


@pytest.fixture
def node(image):
    """A stopped, unencrypted member with some data."""
    init()
    home = Home(image.folder / "home" / "member")
    (home.data / "journal").mkdir(parents=True)
    (home.data / "journal" / "log").write_text("entries")
    return home


def refused_start(home):
    command = [sys.executable, "-m", "raftos", "--config", home.config_file]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    return done.stderr


@contextmanager
def started(folder, *options):
    command = [Path(sys.executable).with_name("raftos"), "start", "--data-dir", folder, *options]
    with subprocess.Popen(command) as process, stopping(process, folder):
        yield


@contextmanager
def stopping(process, folder):
    try:
        yield
    finally:
        process.terminate()
        process.wait(30)
        if supervisor := Home(folder).supervisor():
            supervisor.terminate()
            psutil.wait_procs([supervisor], 10)


def wait_ready():
    wait_until("it serves", lambda: CliRunner().invoke(root, ["fs", "ls", "/"]).exit_code == 0)


def store_markers():
    async def store():
        async with AsyncClient(timeout_s=30) as client:
            await client.kv.put(MARKERS["key"], MARKERS["value"])
            await client.chat.create("room")
            await client.chat.send("room", MARKERS["chat"])
            await client.access.create_token("viewer", name=MARKERS["user"])
            await client.files.put(f"/{MARKERS['path']}", MARKERS["small"].encode())
            await client.files.put("/large", MARKERS["large"].encode() + random.Random(1).randbytes(2**21))
            branch = etcd.Branch(success=(etcd.Put(MARKERS["etcd"].encode()),))
            await client._core.command(etcd.Txn((branch,)), bytes)

    asyncio.run(store())
    script = "printf marker-%s-5f1c9e output; printf marker-%s-5f1c9e work | tee f $HOME/f >/dev/null; sync"
    cli("task", "submit", "--wait", "--", "sh", "-c", script, MARKERS["argv"])
    with tempfile.NamedTemporaryFile("w", suffix=".sh") as job:
        print(f"{script}; pwd | grep -q /raftos-jobs-", file=job, flush=True)
        cli("run", job.name)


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
        assert "not encrypted" in cli("backup", "create", tmp_path / "plain")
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
            cli("kv", "put", "key", "value")
    for entry in [each for pattern in lost for each in folder.glob(pattern)]:
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    command = [Path(sys.executable).with_name("raftos"), "start", "--data-dir", folder, *third_seed]
    for _ in range(2):  # As a service manager restarts it.
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        assert "would store its data unencrypted" in done.stderr
    assert not list(folder.glob("data/state"))
    if "raftos encryption enable" in done.stderr:
        cli("encryption", "enable", "--key-file", key_file(tmp_path), "--data-dir", folder)
    with started(folder, *third_seed, *apply_remedy("key", monkeypatch, tmp_path)):
        assert wait_until_third_votes(is_encrypted=True) != old_id


def test_plaintext_member_can_be_encrypted_after_its_rejoin_was_rejected(third_seed, image, tmp_path):
    folder = image.folder / "third"
    with started(folder, *third_seed, "--plaintext"):
        wait_until_third_votes(is_encrypted=False)
        with Client(timeout_s=30) as client:
            client.files.put("/file", b"content")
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
    cli("snapshot", "restore", state, "--config", home.config_file)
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
