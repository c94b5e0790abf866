"""A cluster that speaks TLS, on real daemons: what its ports say to strangers, and how its secret changes."""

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
from raftos.security import keys
from raftos.security.tls import believing_anybody
from raftos_cli.dev.cluster import Member
from raftos_cli.main import root
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.writers import Writers

WRITES = 30


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Three members that speak TLS, ready."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 3) as made:
        made.start()
        yield made


def version_at(port: int) -> str | None:
    """The version of TLS that a port speaks with anybody."""
    with (
        socket.create_connection(("127.0.0.1", port), timeout=10) as connection,
        believing_anybody().wrap_socket(connection) as secured,
    ):
        return secured.version()


def restarted_with(cluster: Cluster, *lines: str) -> None:
    """One round: the new content of the secret file, and every member restarted, one after another."""
    cluster.dev.secret_file.write_text("\n".join(lines))
    cluster.dev.speak_tls()
    for member in cluster.members:
        cluster.stop(member)
        cluster.start(member)


def logged_in(cluster: Cluster, *names: str) -> None:
    """Contexts of people with tokens of their own; the first is the current one."""
    with cluster.client() as client:
        tokens = [client.access.create_token("admin", name=name).token for name in names]
    with cluster.environment():
        for name, token in reversed(list(zip(names, tokens, strict=True))):
            contexts.put(name, msgspec.structs.replace(cluster.dev.context(), token=token))


@contextmanager
def enrolled_agent(cluster: Cluster, name: str) -> Iterator[None]:
    """An agent that runs, with a credential of its own."""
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
def test_the_secret_changes_in_three_rounds_of_restarts_and_nobody_notices(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writers go on through all of them; a context that was used before the last is good after it."""
    assert {version_at(port) for each in cluster.members for port in (each.api_port, each.peer_port)} == {
        "TLSv1.3"
    }
    logged_in(cluster, "writers", "ann", "away")
    old, new = cluster.dev.secret().hex(), secrets.token_hex(32)
    with enrolled_agent(cluster, "worker"):
        with Writers(cluster, 1) as writers:
            restarted_with(cluster, old, new)
            writers.progress(WRITES)
            restarted_with(cluster, new, old)
            writers.progress(WRITES)
            assert cluster.cli("whoami", "--context", "ann").exit_code == 0
            restarted_with(cluster, new)
            writers.progress(WRITES)
        writers.check()
        monkeypatch.setattr(trust, "_successors", {})  # As in another process.
        assert cluster.cli("exec", "--context", "ann", "worker", "--", "echo", "here").output == "here\n"
    with cluster.environment():
        known = contexts.load().contexts
        assert known["ann"].authority == cluster.dev.record.authority
        assert keys.pin_of(cluster.dev.record.authority) in contexts.resolve(context="ann").token
    refused = cluster.cli("whoami", "--context", "away")
    assert refused.exit_code == 6
    assert "log in again" in refused.output


@pytest.mark.nightly
def test_s3_keys_are_printed_without_a_home_directory(cluster, tmp_path, monkeypatch):
    context = cluster.dev.context()
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "new" / "home"))
    monkeypatch.setenv("RAFTOS_ENDPOINTS", context.endpoints[0])
    monkeypatch.setenv("RAFTOS_TOKEN", context.token)
    result = CliRunner().invoke(root, ["token", "create", "--role", "user", "--s3", "-o", "json"])
    assert result.exit_code == 0, result.output
    assert "BEGIN CERTIFICATE" in Path(json.loads(result.stdout)["AWS_CA_BUNDLE"]).read_text()
