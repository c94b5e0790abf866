"""Secrets on real daemons: access, delivery to tasks, rotation, backup and restore."""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

import pytest

from raftos.client import Client
from raftos.consensus.snapshots import Decoder
from raftos.errors import Conflict, Denied, NotFound
from raftos.state.command import format_request_id, new_request_id
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

VALUE = "value-7d41c0b2e9"
PRINT_UPPER_CASE = ["sh", "-c", 'echo "$DB_PASSWORD" | tr a-z A-Z']


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("secrets"), 1) as made:
        made.configure(made.members[0], task_user=None)
        made.start()
        ok(made, "secret", "set", "db/password", stdin=f"{VALUE}\r\n".encode())
        yield made
        made.stop()


def ok(cluster, *arguments, stdin=None):
    result = cluster.cli(*map(str, arguments), stdin=stdin)
    assert result.exit_code == 0, result.output
    return result


def user_with(cluster, policy, *grants):
    ok(cluster, "policy", "set", policy, "--write", "tasks", *grants)
    token = ok(cluster, "token", "create", "--role", "user", "--policy", policy).stdout.strip()
    return Client([cluster.members[0].endpoint], token=token)


def wait_blocked(client, task, words):
    wait_until(f"it waits for {words}", lambda: words in (client.tasks.show(task).waits_for or ""))


def wait_success(client, task):
    wait_until("it succeeds", lambda: client.tasks.show(task).state == "succeeded")


def file_contents(directory):
    for parent, _, names in os.walk(directory):
        for file in filter(Path.is_file, (Path(parent, name) for name in names)):
            with suppress(FileNotFoundError):  # The supervisor still cleans up while its daemon is paused.
                yield file.read_bytes()


def alarms(cluster):
    return {each["alarm"] for each in cluster.status(cluster.members[0])["alarms"]}


def test_task_gets_the_value_and_nothing_stores_it(single, tmp_path):
    ok(single, "kv", "put", "control", "plain-7d41c0b2e9")
    ran = ok(single, "task", "submit", "--wait", "--secret", "db/password", "--", *PRINT_UPPER_CASE)
    assert ran.stdout == f"{VALUE.upper()}\n"
    assert ok(single, "secret", "get", "db/password", "--raw").stdout == VALUE
    ok(single, "snapshot", "save", tmp_path / "snapshot")
    with (tmp_path / "snapshot").open("rb") as file:
        state = b"".join(Decoder(file).chunks())
    assert b"secrets.written" in state  # So it has the events too.
    single.pause(single.members[0])
    try:
        disk = b"".join(file_contents(single.directory))
    finally:
        single.resume(single.members[0])
    for content in (state, disk):
        assert b"plain-7d41c0b2e9" in content
        assert VALUE.encode() not in content


@pytest.mark.parametrize(
    ("line", "stdin", "code"),
    [
        ("secret get missing", None, 3),
        ("secret rm missing", None, 3),
        ("secret set a=b", b"x", 2),
        ("secret set empty", b"", 2),
        pytest.param("secret set large --file -", b"x" * 65537, 2, id="large"),
        ("secret unlock --old-secret-file -", b"nonsense", 2),
        ("task submit --secret missing -- true", None, 3),
        ("task submit --secret db/password=1 -- true", None, 2),
        ("task submit --secret db/password=A --env A=1 -- true", None, 2),
        ("task submit --secret db/password --secret db-password -- true", None, 2),
    ],
)
def test_bad_input(single, line, stdin, code):
    assert single.cli(*line.split(), stdin=stdin).exit_code == code


def test_rotation_keeps_values_and_drops_the_old_key(single):
    def key_ids():
        return set(single.request(single.members[0], "/v1/secrets/export_keys", b"{}").json["keys"])

    values = {f"many/\u00e9{size:02}": b"\xff\0" * 2048 * size for size in range(17)}
    with single.client() as client:
        for name, value in values.items():
            client.secrets.set(name, value)
        before, listed = key_ids(), client.secrets.list()
        assert client.secrets.rotate() == len(listed)
        assert len(key_ids()) == 1
        assert key_ids() != before
        assert client.secrets.list() == listed
        assert {each.name: client.secrets.get(each.name) for each in client.secrets.list("many/")} == values
    assert single.cli("task", "submit", "--secret", "many/\u00e901", "--", "true").exit_code == 2


def test_retried_write_is_applied_once(single):
    request_id = format_request_id(new_request_id(int(time.time() * 1000)))
    body = json.dumps({"name": "once", "value": "x", "request_id": request_id}).encode()
    assert [single.request(single.members[0], "/v1/secrets/set", body).json["version"] for _ in "ab"] == [
        1,
        1,
    ]


@pytest.mark.parametrize("role", ["user", "operator"])
def test_secrets_need_a_grant(single, role):
    token = ok(single, "token", "create", "--role", role, "--policy", "unrestricted").stdout.strip()
    with Client([single.members[0].endpoint], token=token) as client:
        assert client.secrets.list() == []
        for call in (
            client.secrets.get,
            client.secrets.remove,
            lambda name: client.secrets.set(name, "x"),
            lambda name: client.tasks.submit(["true"], secrets=[name]),
        ):
            for name in ("db/password", "missing"):
                with pytest.raises(Denied, match=f"secret:{name}"):
                    call(name)


@pytest.mark.slow
def test_read_grant_covers_its_prefix_only(single):
    ok(single, "secret", "set", "other", "x")
    with user_with(single, "reader", "--read", "secret:db/") as client:
        assert [each.name for each in client.secrets.list()] == ["db/password"]
        assert client.secrets.get("db/password") == VALUE.encode()
        with pytest.raises(NotFound):
            client.secrets.get("db/missing")
        with pytest.raises(Denied):
            client.secrets.set("db/password", "x")


@pytest.mark.nightly
@pytest.mark.skipif(os.geteuid() != 0, reason="a user's tasks need an isolated node")
def test_queued_task_waits_for_a_lost_secret_or_grant(single):
    with user_with(single, "team", "--write", "secret:team/") as client:
        client.secrets.set("team/a", "old")
        wait_until("it is drained", lambda: single.cli("node", "drain", "n1").exit_code == 0)
        task = client.tasks.submit(["sh", "-c", 'test "$A" = new'], secrets=["team/a=A"]).id
        client.secrets.remove("team/a")
        ok(single, "node", "undrain", "n1")
        wait_blocked(client, task, "no secret")
        ok(single, "policy", "set", "team", "--write", "tasks")
        ok(single, "secret", "set", "team/a", "new")
        wait_blocked(client, task, "missing grant")
        wait_success(client, client.tasks.submit(["true"]).id)
        ok(single, "policy", "set", "team", "--write", "tasks", "--read", "secret:team/")
        wait_success(client, task)


@pytest.mark.nightly
def test_secrets_survive_rotation_of_the_cluster_secret(cluster):
    token = ok(cluster, "token", "create", "--role", "admin").stdout.strip()
    old, new = cluster.dev.secret_file.read_text(), "ab" * 32
    with Client(cluster.endpoints(cluster.members[0]), token=token, timeout_s=30) as client:
        client.secrets.set("a", VALUE)
        for content in (f"{old} {new}", f"{new} {old}", new):
            cluster.dev.secret_file.write_text(content)
            for member in cluster.members:
                cluster.stop(member)
                cluster.start(member)
                assert client.secrets.get("a") == VALUE.encode()
            wait_until("the key is wrapped", lambda: "SECRET_KEY" not in alarms(cluster))
            if content != new:
                with pytest.raises(Conflict):
                    client.secrets.rotate()
        assert client.secrets.rotate() == 1
        assert client.secrets.get("a") == VALUE.encode()


@pytest.mark.nightly
@pytest.mark.parametrize("encrypted", [True, False])
def test_restore_under_a_new_cluster_secret(single, tmp_path, monkeypatch, encrypted):
    if encrypted:
        monkeypatch.setenv("RAFTOS_BACKUP_PASSPHRASE", "passphrase")
    target, state = tmp_path / "target", tmp_path / "state"
    with single.client() as client:
        logged = client.tasks.submit(["echo", "kept"], keep_logs=True).id
        wait_success(client, logged)
    assert ("no store key" in ok(single, "backup", "create", target, "--new-target").stderr) != encrypted
    ok(single, "backup", "restore", target, "--state-file", state)
    with running_cluster(tmp_path, 1) as restored, restored.client() as client:
        ok(
            restored,
            "snapshot",
            "restore",
            state,
            "--config",
            restored.dev.home(restored.members[0]).config_file,
        )
        restored.start()
        ok(restored, "backup", "restore", target, "--contents-only")
        ok(restored, "quota", "set", "tasks.scheduling", "1")
        task = client.tasks.submit(["sh", "-c", f"test $A = {VALUE}"], secrets=["db/password=A"]).id
        if not encrypted:
            wait_blocked(client, task, "secret unlock")
            assert "SECRET_KEY" in alarms(restored)
            wrong = f"unlock --old-secret-file {restored.dev.secret_file}"
            for line in ("get db/password", "set a b", "rotate", wrong):
                assert restored.cli("secret", *line.split()).exit_code == 4
            ok(restored, "secret", "unlock", "--old-secret-file", single.dev.secret_file)
        wait_success(client, task)
        assert "SECRET_KEY" not in alarms(restored)
        assert ok(restored, "logs", logged).stdout == "kept\n"
