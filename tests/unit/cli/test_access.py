"""Tests of the token, user and login commands against the real API of three members."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftos.client import contexts
from tests.unit.cli.conftest import Raftos

pytestmark = [pytest.mark.timeout(60)]


def test_token_grants_its_role_until_revoked(
    raftos: Raftos, cluster: list[str], home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = json.loads(
        raftos(
            "token", "create", "--role", "viewer", "--policy", "unrestricted", "--name", "board", "-o", "json"
        ).stdout
    )
    assert made.keys() == {"id", "token", "role", "expires_ms"}
    monkeypatch.setenv("RAFTOS_HOME", str(home / "another"))
    result = raftos("login", cluster[0], "--token-file", "-", "-o", "json", stdin=made["token"].encode())
    assert json.loads(result.stdout) == {
        "name": "board",
        "role": "viewer",
        "cluster": "test",
        "context": "test",
    }
    assert contexts.load().contexts["test"].endpoints == tuple(cluster)
    assert raftos("kv", "ls").exit_code == 0
    denied = raftos("kv", "put", "a", "1")
    assert denied.exit_code == 6
    assert "requires the role user" in denied.stderr
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    listed = json.loads(raftos("token", "ls", "-o", "json").stdout)["items"]
    assert listed[0].pop("creator") == "cluster"
    assert listed[0].pop("created_ms") > 0
    assert listed == [
        {"id": made["id"], "name": "board", "role": "viewer", "expires_ms": None, "uses_left": None}
    ]
    assert made["token"].rpartition("_")[2] not in raftos("token", "ls").stdout
    assert raftos("token", "revoke", made["id"]).exit_code == 0
    assert raftos("whoami", "--endpoint", cluster[0]).stdout.startswith("admin  admin  test")
    monkeypatch.setenv("RAFTOS_TOKEN", made["token"])
    assert raftos("whoami", "--endpoint", cluster[0]).exit_code == 6


def test_each_token_has_its_own_stable_s3_keys(raftos: Raftos, cluster: list[str]) -> None:
    own, made = (
        raftos("token", "show", "--s3"),
        raftos("token", "create", "--role", "user", "--policy", "unrestricted", "--s3"),
    )
    assert own.stdout == raftos("token", "show", "--s3").stdout
    for result in (own, made):
        names = [line.partition("=")[0].removeprefix("export ") for line in result.stdout.splitlines()]
        assert names[:2] == ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
    listed = json.loads(raftos("token", "ls", "-o", "json").stdout)["items"]
    assert f"RAFTOS{listed[0]['id'].upper()}" in made.stdout
    assert "RAFTOSADMIN" in own.stdout
    assert raftos("token", "create", "--role", "member", "--s3").exit_code == 2


@pytest.mark.slow
def test_password_login_creates_a_context_and_logout_removes_it(raftos: Raftos, cluster: list[str]) -> None:
    """The password must not appear in the output."""
    assert raftos("user", "put", "ann", "--role", "operator", stdin=b"correct horse\n").exit_code == 0
    wrong = raftos("login", cluster[0], "--user", "ann", "--as", "mine", stdin=b"wrong\n")
    assert wrong.exit_code == 6
    assert contexts.load().current == "test"
    done = raftos("login", cluster[0], "--user", "ann", "--as", "mine", stdin=b"correct horse\n")
    assert done.exit_code == 0
    assert "operator" in done.stderr
    assert "horse" not in done.output
    assert raftos("whoami").stdout.startswith("ann  operator  test, until ")
    assert raftos("logout").exit_code == 0
    assert "mine" not in contexts.load().contexts
    assert [
        each["name"]
        for each in json.loads(raftos("user", "ls", "-o", "json", "--context", "test").stdout)["items"]
    ] == ["ann"]


@pytest.mark.parametrize("words", [(), ("--token", "x"), ("--token", "x", "--token-file", "-")])
def test_join_and_login_require_a_valid_token(raftos: Raftos, words: tuple[str, ...]) -> None:
    for command in ("join", "login"):
        refused = raftos(command, "127.0.0.1", *words)
        assert refused.exit_code == 6
        assert refused.stdout == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("password", "piped", "exit_code"),
    [
        (b"correct horse", b"y\ncorrect horse\n", 0),
        (b"correct horse", b"\xef\xbb\xbfYes\r\ncorrect horse\r\n", 0),
        (b"correct horse", b"correct horse\nlater input\n", 0),
        (b"correct horse", b"n\ncorrect horse\n", 6),
        (b"yes", b"yes\n", 0),
    ],
)
def test_login_skips_a_needless_confirmation(raftos, cluster, password, piped, exit_code):
    assert raftos("user", "put", "ann", "--role", "user", stdin=password).exit_code == 0
    assert raftos("login", cluster[0], "--user", "ann", "--as", "mine", stdin=piped).exit_code == exit_code
