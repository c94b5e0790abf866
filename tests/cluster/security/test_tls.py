"""A cluster of real daemons with TLS: its protocol version, and rotation of the cluster secret."""

from __future__ import annotations

import json
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from raftos.client import contexts
from raftos.client.http import trust
from raftos.dev.cluster import Member
from raftos.dev.rotation import update_authority
from raftos.security import keys
from raftos.security.tls import unverified
from raftos_cli.main import root
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.writers import Writers

WRITES = 30


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Three ready members with TLS enabled."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as made:
        made.start()
        yield made


def version_at(port: int) -> str | None:
    """Return the TLS version that a port negotiates with an unauthenticated client."""
    with (
        socket.create_connection(("127.0.0.1", port), timeout=10) as connection,
        unverified().wrap_socket(connection) as secured,
    ):
        return secured.version()


def restart_with_secrets(cluster: Cluster, *lines: str) -> None:
    """Write `lines` to the secret file, and restart the members one after another."""
    cluster.dev.secret_file.write_text("\n".join(lines))
    update_authority(cluster.dev)
    for member in cluster.members:
        cluster.stop(member)
        cluster.start(member)


def create_contexts(cluster: Cluster, *names: str) -> None:
    """Save a context with its own admin token for each name; the first becomes the current one."""
    with cluster.client() as client:
        tokens = [client.access.create_token("admin", name=name).token for name in names]
    with cluster.environment():
        for name, token in reversed(list(zip(names, tokens, strict=True))):
            contexts.put(name, msgspec.structs.replace(cluster.dev.context(), token=token))


@contextmanager
def enrolled_agent(cluster: Cluster, name: str) -> Iterator[None]:
    """Enroll an agent with its own credential, and run it during the block."""
    agent = Member("", name, 0, 0)
    cluster.dev.record.agents.append(agent)
    with cluster.environment():
        cluster.dev.home(agent).enroll(contexts.resolve(), name, 10)
    cluster.dev.spawn(agent)
    try:
        yield
    finally:
        cluster.kill(agent)


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_secret_rotation_does_not_interrupt_clients(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Contexts and agents follow, and an agent can join with a token from before the rotation."""
    assert {version_at(port) for each in cluster.members for port in (each.api_port, each.peer_port)} == {
        "TLSv1.3"
    }
    create_contexts(cluster, "writers", "ann", "away")
    with cluster.client() as client:
        join_token = client.access.create_token("agent").token
    old, new = cluster.dev.secret().hex(), secrets.token_hex(32)
    with enrolled_agent(cluster, "worker"):
        with Writers(cluster, 1) as writers:
            restart_with_secrets(cluster, old, new)
            writers.progress(WRITES)
            restart_with_secrets(cluster, new, old)
            writers.progress(WRITES)
            assert cluster.cli("whoami", "--context", "ann").exit_code == 0
            restart_with_secrets(cluster, new)
            writers.progress(WRITES)
        writers.check()
        monkeypatch.setattr(trust, "_trusted", {})  # Simulate a new process, which has no cached CAs.
        assert cluster.cli("exec", "--context", "ann", "worker", "--", "echo", "here").output == "here\n"
    with cluster.environment():
        known = contexts.load().contexts
        assert known["ann"].authority == cluster.dev.record.authority
        assert keys.pin_of(cluster.dev.record.authority) in contexts.resolve(context="ann").token
    assert cluster.cli("whoami", "--context", "away").exit_code == 0
    home = cluster.dev.home_named("late")
    access = contexts.Target(tuple(cluster.dev.endpoints), join_token)
    for _ in range(2):  # The second time, it must recognize its cluster, and present its credential.
        assert home.enroll(access, "late", 60).authority == cluster.dev.record.authority


@pytest.mark.nightly
def test_s3_keys_are_printed_without_a_home_directory(cluster, tmp_path, monkeypatch):
    context = cluster.dev.context()
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "new" / "home"))
    monkeypatch.setenv("RAFTOS_ENDPOINTS", context.endpoints[0])
    monkeypatch.setenv("RAFTOS_TOKEN", context.token)
    result = CliRunner().invoke(root, ["token", "create", "--role", "admin", "--s3", "-o", "json"])
    assert result.exit_code == 0, result.output
    assert "BEGIN CERTIFICATE" in Path(json.loads(result.stdout)["AWS_CA_BUNDLE"]).read_text()
