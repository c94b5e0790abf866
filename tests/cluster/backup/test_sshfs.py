"""One target through two sshfs mounts, which share no file locks and cache their listings."""

import os
import socket
import subprocess
from contextlib import contextmanager

import pytest

from raftos.backup import leases
from raftos.backup.results import TargetError
from raftos.errors import Conflict
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT, build
from tests.deploy.tools import program
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(240)]


@contextmanager
def mounted(directory, point):
    point.mkdir()
    sshfs = [program("sshfs", "sshfs"), "-f", "-o", "passive", f":{directory}", point]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        far, _ = listener.accept()
    for each in (near, far):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with (
        near,
        far,
        subprocess.Popen(["/usr/lib/openssh/sftp-server"], stdin=far, stdout=far) as server,
        subprocess.Popen(sshfs, stdin=near, stdout=near) as mount,
    ):
        try:
            wait_until("sshfs has mounted", point.is_mount)
            yield point
        finally:
            subprocess.run(["umount", "--lazy", point], check=False)
            mount.kill()
            server.kill()


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("source"), 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            yield client


@pytest.fixture
def mounts(client, tmp_path):
    """The target has a backup, and the cluster a newer file."""
    client.backup.create(target := tmp_path / "target", new_target=True)
    client.files.put("/file", os.urandom(1_000_000))
    with mounted(target, tmp_path / "a") as first, mounted(target, tmp_path / "b") as second:
        yield first, second


def back_up_beside(client, target, action):
    """Run the action once the contents are in packs that no manifest names yet, and return its result."""
    results = []

    def on_phase(phase):
        if phase.name == "storing the state" and not results:
            results.append(action())

    client.backup.create(target, on_phase=on_phase)
    return results[0]


def assert_whole(client, tmp_path):
    assert client.backup.verify(tmp_path / "target").ok
    client.backup.get(tmp_path / "target", "/file", tmp_path / "file")
    assert (tmp_path / "file").read_bytes() == client.files.cat("/file")


def test_prune_beside_a_backup_is_rejected(client, mounts, tmp_path):
    def prune():
        return CURRENT.run("raftos", "backup", "prune", mounts[1], "--keep=1", home=tmp_path, check=False)

    pruned = back_up_beside(client, mounts[0], prune)
    assert_whole(client, tmp_path)
    assert pruned.returncode == 4


def test_backup_beside_a_prune_without_leases_fails(client, mounts, tmp_path):
    release = build("5eec7b5", tmp_path / "release")
    with pytest.raises(Conflict):
        back_up_beside(
            client, mounts[0], lambda: release.cli("backup", "prune", mounts[1], "--keep=1", home=tmp_path)
        )
    client.backup.create(mounts[0])
    assert_whole(client, tmp_path)


def test_backup_that_has_lost_its_lease_fails(client, mounts, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "LEASE_S", 0)
    with pytest.raises(TargetError):
        back_up_beside(client, mounts[0], lambda: client.backup.prune(mounts[1], keep=1))
    assert client.backup.verify(tmp_path / "target").ok


def test_prune_sees_a_backup_that_is_newer_than_its_cached_listing(client, mounts, tmp_path):
    client.backup.list(mounts[1])
    client.backup.create(mounts[0])
    client.backup.prune(mounts[1], keep=1)
    assert_whole(client, tmp_path)
