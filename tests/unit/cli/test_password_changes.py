"""A changed password ends the user's logins, and the same password again does not."""

import pytest

from raftos import Client
from raftos.errors import Unauthorized

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60)]

OLD = "the first password"
NEW = "the second password"


def put(raftos, password, *options, role="user"):
    ran = raftos("user", "put", "ann", "--role", role, *options, stdin=f"{password}\n".encode())
    assert ran.exit_code == 0, ran.stderr
    return ran.stderr


def log_in(password):
    with Client() as client:
        return client.access.login("ann", password).token


def can_write(cluster, token):
    with Client(cluster, token=token) as client:
        try:
            client.kv.put("ann/a", "1")
        except Unauthorized:
            return False
    return True


def test_only_a_changed_password_ends_logins(raftos, cluster):
    assert "revoked" not in put(raftos, OLD)
    token = log_in(OLD)
    assert "revoked" not in put(raftos, OLD, role="operator")
    put(raftos, NEW, "--keep")
    assert can_write(cluster, token)
    assert can_write(cluster, log_in(OLD))

    assert "revoked" in put(raftos, NEW)
    assert not can_write(cluster, token)
    token = log_in(NEW)
    put(raftos, NEW, "--logout")
    assert not can_write(cluster, token)


@pytest.mark.parametrize(("password", "stays_logged_in"), [(OLD, True), (NEW, False)])
def test_a_disabled_user_keeps_logins_unless_the_password_changes(raftos, cluster, password, stays_logged_in):
    put(raftos, OLD)
    token = log_in(OLD)
    assert raftos("user", "disable", "ann").exit_code == 0
    put(raftos, password)
    with pytest.raises(Unauthorized):
        log_in(password)
    assert raftos("user", "enable", "ann").exit_code == 0
    assert can_write(cluster, token) == stays_logged_in


def test_admin_resets_own_password(raftos, cluster, monkeypatch):
    put(raftos, OLD, role="admin")
    token = log_in(OLD)
    with monkeypatch.context() as patch:
        patch.setenv("RAFTOS_TOKEN", token)
        assert "Warning" not in put(raftos, NEW, role="admin")
    assert not can_write(cluster, token)
    assert can_write(cluster, log_in(NEW))
