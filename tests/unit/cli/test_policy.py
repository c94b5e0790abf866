"""Commands that change a part of a definition keep the rest; those that replace it say what they removed."""

import re
import shlex

import pytest

from raftos import Client
from raftos.errors import Denied, LimitReached

READ, WRITE = ("kv:a", "files:/my docs"), ("kv:b", "tasks")


@pytest.fixture
def access(cluster):
    with Client() as client:
        client.access.set_policy("team", read=READ, write=WRITE, rate=5)
        yield client.access


def stored(access, name="team"):
    [found] = (each for each in access.policies().items if each.name == name)
    return found.read, found.write, found.rate


def test_update_changes_only_what_it_names(raftos, access):
    for options, exit_code, expected in (
        ("--rate 100", 0, (READ, WRITE, 100)),
        ("--no-rate", 0, (READ, WRITE, None)),
        ("--write chat:c --write chat:c", 0, (READ, (*WRITE, "chat:c"), 5)),
        ("--read kv:b --write kv:a", 0, (("files:/my docs", "kv:b"), ("tasks", "kv:a"), 5)),
        ("--remove kv:a --remove tasks", 0, (("files:/my docs",), ("kv:b",), 5)),
        ("--remove kv:typo --rate 1", 3, (READ, WRITE, 5)),
        ("--remove kv:a --write kv:a", 2, (READ, WRITE, 5)),
        ("--read keys:a", 2, (READ, WRITE, 5)),
        ("--rate 1 --no-rate", 2, (READ, WRITE, 5)),
        ("", 2, (READ, WRITE, 5)),
    ):
        access.set_policy("team", read=READ, write=WRITE, rate=5)
        assert raftos("policy", "update", "team", *options.split()).exit_code == exit_code, options
        assert stored(access) == expected, options
    assert raftos("policy", "update", "missing", "--rate", "1").exit_code == 3
    with pytest.raises(LimitReached):
        access.update_policy("team", read=[f"kv:{number}" for number in range(253)])


@pytest.mark.parametrize(("saved", "named"), [("files:/w", "files:/w/"), ("files:/w/", "files:/w")])
def test_update_ignores_the_trailing_slash_of_a_folder(raftos, access, saved, named):
    access.put_user("ann", "user", policies=["team"])
    access.set_policy("team", write=[saved, "kv:a", "kv:a/"])
    access.update_policy("team", read=[named])
    assert not access.check("user:ann", "write", "files:/w/file")
    assert raftos("policy", "update", "team", "--read", saved, "--write", named).exit_code == 2
    access.update_policy("team", remove=[saved, "kv:a/"])
    assert stored(access) == ((), ("kv:a",), None)


def test_updated_personal_policy_still_separates_users(access):
    for user in ("ann", "lock", "ann--x"):
        access.put_user(user, "user", policies=["personal"])
    _, grants, _ = stored(access, "personal")
    for rate in (100, 200):
        access.update_policy("personal", rate=rate)
        assert stored(access, "personal") == ((), grants, rate)
        assert access.check("user:ann", "write", "kv:lock/ann/job")
        assert not access.check("user:lock", "write", "kv:lock/ann/job")
        assert not access.check("user:ann--x", "write", "service:ann--x--web")


def test_set_prints_the_options_that_undo_its_removals(raftos, access):
    done = raftos("policy", "set", "team", "--read", "kv:a", "--read", "kv:b")
    assert done.exit_code == 0
    assert stored(access) == (("kv:a", "kv:b"), (), None)
    raftos("policy", "update", "team", *shlex.split(re.search(r"removed: (.*)\. To", done.stderr)[1]))
    assert stored(access) == (READ, WRITE, 5)
    assert "removed" not in raftos("policy", "set", "new", "--read", "kv:a").stderr
    assert "removed" not in raftos("policy", "set", "new", "--write", "kv:a").stderr


def test_user_put_names_the_policies_that_it_detached(raftos, access):
    access.put_user("ann", "user", policies=["personal"])
    command = ("user", "put", "ann", "--role", "user", "--keep", "--policy", "team")
    assert "removed: personal" in raftos(*command).stderr
    assert "removed" not in raftos(*command).stderr


@pytest.mark.parametrize("role", ["viewer", "user"])
def test_user_put_says_that_the_default_policy_is_private(raftos, access, role):
    def is_said(name, *options):
        ran = raftos("user", "put", name, *options, stdin=b"a long password\n")
        assert ran.exit_code == 0, ran.stderr
        return "default policy, personal" in ran.stderr

    assert is_said("ann", "--role", role)
    assert not is_said("bob", "--role", role, "--policy", "unrestricted")
    assert not is_said("bob", "--role", role)
    assert not is_said("cy", "--role", "operator")
    assert raftos("policy", "default", "unrestricted").exit_code == 0
    assert not is_said("dan", "--role", role)


def test_second_registration_names_the_place_that_it_dropped(raftos, access):
    command = ("service", "register", "db", "127.0.0.1:9", "--check", "none")
    assert "removed" not in raftos(*command, "--zone", "a", "--region", "eu").stderr
    assert "removed: --zone a." in raftos(*command, "--region", "eu").stderr


@pytest.mark.slow
def test_limit_keeps_the_other_limits_until_a_reset(raftos, access):
    for options, expected in (
        ("--cpu 2 --gpu 0", {"cpu": 2000, "gpu": 0}),
        ("--session-time 1h", {"cpu": 2000, "gpu": 0, "session_ms": 3_600_000}),
        ("--reset --priority 7", {"priority": 7}),
    ):
        assert raftos("policy", "limit", "team", *options.split()).exit_code == 0
        assert [each.limits.given() for each in access.policies().items if each.name == "team"] == [expected]
    assert raftos("policy", "limit", "team", "-o", "table").stdout == "team: priority 7\n"
    assert raftos("policy", "limit", "unknown").exit_code == 3


@pytest.mark.slow
def test_detaching_the_last_policy_leaves_no_access(raftos, access, cluster):
    token = access.create_token("user", name="bot", policies=["team"])
    assert raftos("policy", "detach", "team", "user:unknown").exit_code == 3
    with Client(cluster, token=token.token) as bot:
        bot.kv.put("b", "1")
        assert raftos("policy", "detach", "team", f"token:{token.id}").exit_code == 0
        with pytest.raises(Denied):
            bot.kv.put("b", "2")


def test_new_default_says_that_it_restricts_open_etcd_clients(raftos, cluster):
    assert "etcd_open" in raftos("policy", "default", "personal").stderr
    assert "etcd_open" not in raftos("policy", "default", "unrestricted").stderr
