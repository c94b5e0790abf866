"""Nodes on a loop-mounted ext4 image, and markers to find in their data."""

import asyncio
import random
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from raftos.client import AsyncClient
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK
from raftos.state.domains import etcd
from raftos_cli.main import root
from tests.cluster.disks.encryption_commands import cli
from tests.cluster.harness.disks import Image
from tests.ports import free_port
from tests.waiting import wait_until

KINDS = ("key", "value", "chat", "path", "small", "large", "argv", "output", "work", "user", "etcd")
MARKERS = {kind: f"marker-{kind}-5f1c9e" for kind in KINDS}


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
            await client.access.create_token("viewer", policies=["unrestricted"], name=MARKERS["user"])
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
