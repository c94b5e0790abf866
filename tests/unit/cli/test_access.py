"""Tokens, users and logins on the command line, against the real API of three members."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftos.client import contexts
from tests.unit.cli.conftest import Raftos

pytestmark = [pytest.mark.timeout(60)]


def test_a_token_is_made_used_and_revoked(
    raftos: Raftos, cluster: list[str], home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another user logs in with it, does what its role may, and nothing once it is revoked."""
    made = json.loads(raftos("token", "create", "--role", "viewer", "--name", "board", "-o", "json").stdout)
    assert made.keys() == {"id", "token", "role", "expires_ms"}
    monkeypatch.setenv("RAFTOS_HOME", str(home / "another"))
    said = raftos("login", cluster[0], "--token-file", "-", "-o", "json", stdin=made["token"].encode())
    assert json.loads(said.stdout) == {
        "name": "board",
        "role": "viewer",
        "cluster": "test",
        "context": "test",
    }
    assert contexts.load().contexts["test"].endpoints == tuple(cluster)
    assert raftos("kv", "ls").exit_code == 0
    denied = raftos("kv", "put", "a", "1")
    assert (denied.exit_code, "requires the role user" in denied.stderr) == (6, True)
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    listed = json.loads(raftos("token", "ls", "-o", "json").stdout)["items"]
    assert listed == [
        {"id": made["id"], "name": "board", "role": "viewer", "expires_ms": None, "uses_left": None}
    ]
    assert made["token"].rpartition("_")[2] not in raftos("token", "ls").stdout
    assert raftos("token", "revoke", made["id"]).exit_code == 0
    assert raftos("whoami", "--endpoint", cluster[0]).stdout.startswith("admin  admin  test")
    monkeypatch.setenv("RAFTOS_TOKEN", made["token"])
    assert raftos("whoami", "--endpoint", cluster[0]).exit_code == 6


def test_each_login_has_keys_for_s3(raftos: Raftos, cluster: list[str]) -> None:
    """The same each time, and of its own token alone."""
    own, made = raftos("token", "show", "--s3"), raftos("token", "create", "--role", "user", "--s3")
    assert own.stdout == raftos("token", "show", "--s3").stdout
    for said in (own, made):
        names = [line.partition("=")[0].removeprefix("export ") for line in said.stdout.splitlines()]
        assert names[:2] == ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
    listed = json.loads(raftos("token", "ls", "-o", "json").stdout)["items"]
    assert f"RAFTOS{listed[0]['id'].upper()}" in made.stdout
    assert "RAFTOSADMIN" in own.stdout
    assert raftos("token", "create", "--role", "member", "--s3").exit_code == 2


def test_a_person_logs_in_with_a_password_and_out_again(raftos: Raftos, cluster: list[str]) -> None:
    """The context goes with the login; the password shows nowhere."""
    assert raftos("user", "put", "ann", "--role", "operator", stdin=b"correct horse\n").exit_code == 0
    wrong = raftos("login", cluster[0], "--user", "ann", "--as", "mine", stdin=b"wrong\n")
    assert (wrong.exit_code, contexts.load().current) == (6, "test")
    done = raftos("login", cluster[0], "--user", "ann", "--as", "mine", stdin=b"correct horse\n")
    assert (done.exit_code, "operator" in done.stderr, "horse" in done.output) == (0, True, False)
    assert raftos("whoami").stdout.startswith("ann  operator  test, until ")
    assert raftos("logout").exit_code == 0
    assert "mine" not in contexts.load().contexts
    assert [
        each["name"]
        for each in json.loads(raftos("user", "ls", "-o", "json", "--context", "test").stdout)["items"]
    ] == ["ann"]


@pytest.mark.parametrize("words", [(), ("--token", "x"), ("--token", "x", "--token-file", "-")])
def test_without_a_token_nobody_joins_or_logs_in(raftos: Raftos, words: tuple[str, ...]) -> None:
    """Said before anybody is asked, and without repeating it."""
    for command in ("join", "login"):
        refused = raftos(command, "127.0.0.1", *words)
        assert (refused.exit_code, refused.stdout) == (6, "")
