"""Commands that take access away name each member that has not confirmed it."""

import pytest

from raftos.client import contexts

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
PASSWORD = "long enough password"


def revoke_everything(cluster, endpoint, name):
    """Run each command that revokes, for a new user and token of this name. Yield it with its stderr."""
    with cluster.client() as admin:
        admin.access.set_policy(name, write=["kv:a/", "kv:b/"])
        admin.access.put_user(name, "user", password=PASSWORD)
        admin.teams.create(f"{name}-team", owners=[name])
        login = admin.access.login(name, PASSWORD).token
        admin.access.login(name, PASSWORD)
        token = admin.access.create_token("user", policies=["unrestricted"], name=f"{name}-program").id
    with cluster.environment():
        contexts.put(name, contexts.Context((endpoint,), login, name), use=False)
    for line, stdin in {
        f"token rotate {token} --overlap 0": None,
        f"token revoke {token}": None,
        f"logout --context {name}": None,
        f"policy attach {name} user:{name}": None,
        f"policy update {name} --remove kv:a/": None,
        f"policy set {name} --read kv:b/": None,
        f"policy detach {name} user:{name}": None,
        f"team remove {name}-team {name}": None,
        "policy default personal": None,
        "policy default unrestricted": None,
        "secret scope named": None,
        f"user put {name} --role user": b"another long password\n",
        f"user disable {name}": None,
        f"user rm {name}": None,
    }.items():
        ran = cluster.cli(*line.split(), "--endpoint", endpoint, stdin=stdin)
        assert ran.exit_code == 0, (line, ran.stderr)
        yield line, ran.stderr


def test_member_that_is_down_is_named(cluster):
    absent, other = cluster.followers()
    for line, stderr in revoke_everything(cluster, other.endpoint, "ann"):
        assert "confirmed" not in stderr, line
    cluster.kill(absent)
    for line, stderr in revoke_everything(cluster, other.endpoint, "bob"):
        assert stderr.count("has not confirmed this") == 1, line
        assert f"stop the daemon on {absent.name}" in stderr, line
