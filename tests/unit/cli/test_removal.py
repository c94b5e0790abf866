"""`token revoke`, `logout` and `user rm` say what they stop, and can revoke what was created."""

import json

import pytest

from raftos import Client

pytestmark = [pytest.mark.timeout(60)]


def create(cluster, creator, name):
    with Client(cluster, token=creator) as client:
        return client.access.create_token("admin", name=name)


def token_names(raftos):
    return {each["name"] for each in json.loads(raftos("token", "ls", "-o", "json").stdout)["items"]}


@pytest.mark.slow
def test_tokens_of_a_removed_admin_are_listed_and_revoked(raftos, cluster, monkeypatch):
    assert "easy to guess" in raftos("user", "put", "eve", "--role", "admin", stdin=b"x\n").stderr
    with Client() as admin:
        eve = admin.access.login("eve", "x").token
    laptop = create(cluster, eve, "laptop")
    hidden = create(cluster, laptop.token, "hidden")
    needed = create(cluster, eve, "needed")
    seen = create(cluster, None, "seen")
    with Client(cluster, token=eve) as client:
        client.access.rotate_token(seen.id, overlap_s=0)
    assert hidden.id in raftos("token", "revoke", laptop.id).stderr
    with monkeypatch.context() as patch:
        patch.setenv("RAFTOS_TOKEN", needed.token)
        assert raftos("user", "rm", "eve", "--revoke-created").exit_code == 4
    report = raftos("user", "rm", "eve").stderr
    assert all(each.id in report for each in (hidden, needed, seen))
    assert raftos("token", "rotate", needed.id, "--overlap", "0").exit_code == 0
    assert raftos("user", "rm", "eve", "--revoke-created").exit_code == 0
    assert token_names(raftos) == {"needed"}


def test_revoked_token_can_still_have_its_tokens_revoked(raftos, cluster):
    parent = create(cluster, None, "parent")
    create(cluster, parent.token, "child")
    codes = [
        raftos("token", "revoke", parent.id, *["--revoke-created"][:turn]).exit_code for turn in range(3)
    ]
    assert (codes, token_names(raftos)) == ([0, 0, 3], set())


@pytest.mark.slow
def test_logout_ends_the_context_and_names_its_work(raftos, cluster, monkeypatch):
    creation = ("token", "create", "--role", "user", "--name", "app", "--policy", "personal")
    app = raftos(*creation).stdout.strip()
    with Client(cluster, token=app) as client:
        task = client.tasks.submit(["true"])
        client.services.run("app--db", ["true"], volumes=["data"])
        client.secrets.set("app/key", "value")
    other = create(cluster, None, "other")
    raftos("login", cluster[0], "--token", app, "--as", "app")
    monkeypatch.setenv("RAFTOS_TOKEN", other.token)
    report = raftos("logout").stderr
    for text in (f"tasks {task.id}", "service app--db", "volume data", "secret:app/"):
        assert text in report
    monkeypatch.setenv("RAFTOS_CONTEXT", "test")
    assert token_names(raftos) == {"other"}
    unconfirmed = raftos("user", "put", "app", "--role", "user", "--keep", "--purge")
    assert unconfirmed.exit_code != 0
    assert "secret:app/" in unconfirmed.stderr
    assert "secret:app/" in raftos(*creation).stderr
