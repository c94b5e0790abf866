"""Runs the remedies that `user` and `token` commands print, word for word apart from their placeholders."""

import re
import shlex

import pytest

from raftos import Client
from raftos.errors import Conflict, Unauthorized
from raftos.state.domains.access import MAX_ATTACHED, PolicyLimits

pytestmark = [pytest.mark.timeout(60)]


@pytest.fixture
def admin(cluster):
    with Client() as client:
        client.access.put_user("bob", "user", policies=["personal"])
        yield client


@pytest.fixture
def eve(cluster, admin):
    admin.access.put_user("eve", "admin", password="password")
    with Client(cluster, token=admin.access.login("eve", "password").token) as client:
        yield client


@pytest.fixture
def follow(raftos):
    """A function that runs the commands in an output, except those with a word of `unless`."""

    def run(printed, unless=(), **placeholders):
        results = []
        for command in re.findall("`raftos ([^`]+)`", printed.stderr):
            words = shlex.split(re.sub("[A-Z]{2,}", lambda found: placeholders[found[0]], command))
            if set(unless).isdisjoint(words):
                results.append(raftos(*words, stdin=b"y\n"))
                assert results[-1].exit_code == 0, (command, results[-1].stderr)
        assert results, printed.stderr
        return results

    return run


def works(cluster, token):
    with Client(cluster, token=token) as client:
        try:
            client.access.whoami()
        except Unauthorized:
            return False
    return True


@pytest.mark.parametrize("ending", ["revoke", pytest.param("logout", marks=pytest.mark.slow)])
def test_replacement_outlasts_the_creator_of_its_token(raftos, follow, cluster, admin, monkeypatch, ending):
    parent = admin.access.create_token("admin")
    with Client(cluster, token=parent.token) as client:
        needed = client.access.create_token("user", policies=["unrestricted"])
    if ending == "logout":
        raftos("login", cluster[0], "--token", parent.token, "--as", "parent")
    printed = raftos("logout") if ending == "logout" else raftos("token", "revoke", parent.id)
    monkeypatch.setenv("RAFTOS_CONTEXT", "test")
    *_, rotation, _ = follow(printed, ID=needed.id, NAME="test")
    assert works(cluster, rotation.stdout.strip())
    assert not works(cluster, needed.token)


@pytest.mark.slow
def test_removal_ends_every_secret_that_the_user_saw(raftos, follow, cluster, admin, eve):
    needed = eve.access.create_token("admin")
    second = eve.access.rotate_token(needed.id, overlap_s="1d")
    foreign = eve.access.rotate_token(
        admin.access.create_token("user", policies=["unrestricted"]).id, overlap_s="1d"
    )
    task = eve.tasks.submit(["true"])
    with Client(cluster, token=needed.token) as program:
        child = program.access.create_token("user", policies=["unrestricted"])
        program.triggers.add("report", ["true"], cron="@daily")
    _, rotation, _ = follow(raftos("user", "rm", "eve"), ID=needed.id, TASK=task.id)
    assert works(cluster, rotation.stdout.strip())
    assert admin.triggers.show("report").state == "active"
    for each in (needed, second, foreign, child):
        assert not works(cluster, each.token)


@pytest.mark.slow
def test_only_the_new_secret_can_end_the_old_one(raftos, admin, eve, monkeypatch):
    old = eve.access.create_token("admin")
    new = admin.access.rotate_token(old.id, overlap_s="1h")
    for secret, exit_code in ((old, 4), (new, 0)):
        monkeypatch.setenv("RAFTOS_TOKEN", secret.token)
        assert raftos("user", "rm", "eve", "--revoke-created").exit_code == exit_code


@pytest.mark.slow
def test_transferred_work_runs(raftos, follow, admin, eve):
    eve.services.run("wiki", ["true"], volumes=["pages"])
    eve.triggers.add("backup", ["true"], cron="@daily")
    follow(raftos("user", "rm", "eve"), unless=("--purge",), USER="bob")
    assert admin.services.show("wiki").state != "suspended"
    assert admin.triggers.show("backup").state == "active"
    assert admin.access.check("user:bob", "write", "service:wiki").allowed


@pytest.mark.slow
def test_advised_purge_deletes_the_work(raftos, follow, admin, eve):
    eve.triggers.add("backup", ["true"], cron="@daily")
    follow(raftos("user", "rm", "eve"), unless=("--transfer-to",), USER="bob")
    assert not admin.triggers.list()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "resource"),
    [
        ("backup", {"cron": "@daily", "secrets": ["db=KEY"]}, "secret:db"),
        ("backup", {"event": "kv", "prefix": "my orders/"}, "kv:my orders/1"),
        ("backup", {"event": "files", "prefix": "/in/"}, "files:/in/a"),
        ("pay", {"cron": "@daily"}, "trigger:payroll"),
    ],
)
def test_strict_transfer_waits_for_grants_that_were_not_the_users_own(
    raftos, follow, admin, eve, name, options, resource
):
    admin.access.set_default_policy("personal")
    admin.access.put_user("cid", "user")
    admin.secrets.set("db", "value")
    admin.triggers.add("payroll", ["true"], cron="@daily")
    eve.triggers.add(name, ["true"], **options)
    refused = raftos("user", "rm", "eve", "--strict", "--transfer-to", "cid")
    assert refused.exit_code == 4
    assert not admin.access.belongings("eve").is_removed
    assert not admin.access.check("user:cid", "read", resource).allowed
    follow(refused)
    assert raftos("user", "rm", "eve", "--strict", "--transfer-to", "cid").exit_code == 0
    assert admin.triggers.show(name).state == "active"
    assert admin.access.check("user:cid", "read", resource).allowed
    assert admin.access.check("user:cid", "write", "kv:cid/a").allowed


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"image": "localhost/wiki"}, {"cpu": 4}])
def test_work_that_the_heir_cannot_run_must_be_stopped_first(raftos, follow, admin, eve, options):
    admin.access.set_limits("personal", PolicyLimits(cpu=2_000))
    eve.services.run("wiki", ["true"], **options)
    eve.triggers.add("backup", ["true"], cron="@daily", **options)
    refused = raftos("user", "rm", "eve", "--strict", "--transfer-to", "bob")
    assert refused.exit_code == 4
    assert len(follow(refused)) == 2
    assert raftos("user", "rm", "eve", "--strict", "--transfer-to", "bob").exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize("removal", [(), ("--transfer-to", "bob")])
@pytest.mark.parametrize("unless", ["--purge", "--inherit"])
def test_new_holder_of_a_name_gets_its_grants(raftos, follow, admin, removal, unless):
    admin.access.put_user("ann", "user", policies=["personal"])
    admin.kv.put("ann/key", "value")
    raftos("user", "rm", "ann", *removal)
    printed = raftos("user", "put", "ann", "--role", "user", "--keep", "--policy", "personal")
    follow(printed, unless=(unless, "login"), HOST="", POLICY="from-ann", USER="bob")
    assert admin.access.check("user:ann", "write", "kv:ann/key").allowed
    assert bool(list(admin.kv.list("ann/"))) == (unless == "--purge")


@pytest.mark.slow
def test_changed_user_can_be_logged_out_and_keep_a_policy(raftos, follow, admin, eve):
    admin.access.put_user("eve", "user", policies=["personal"])
    admin.access.set_policy("team")
    printed = raftos("user", "put", "eve", "--role", "user", "--policy", "team", stdin=b"new password\n")
    follow(printed, unless=("login",), HOST="", POLICY="personal")
    assert admin.access.belongings("eve").logins == 0
    assert admin.access.check("user:eve", "write", "kv:eve/key").allowed


@pytest.mark.slow
def test_disabled_user_is_listed_and_is_no_heir(raftos, follow, cluster, admin, eve):
    created = eve.access.create_token("user", policies=["unrestricted"])
    eve.triggers.add("backup", ["true"], cron="@daily")
    assert "user:eve" in raftos("token", "ls").stdout
    follow(raftos("user", "disable", "eve"), ID=created.id)
    assert eve.access.whoami().name == "eve"
    assert not works(cluster, created.token)
    raftos("user", "disable", "bob")
    assert "disabled" in raftos("user", "ls").stdout
    assert raftos("user", "rm", "eve", "--transfer-to", "bob").exit_code == 4
    follow(raftos("user", "put", "bob", "--role", "user", "--keep"))
    assert raftos("user", "rm", "eve", "--transfer-to", "bob").exit_code == 0


@pytest.mark.slow
def test_user_is_removed_but_the_transfer_waits_for_a_grant(raftos, follow, admin, eve):
    admin.secrets.set("db", "value")
    eve.triggers.add("backup", ["true"], cron="@daily", secrets=["db=KEY"])
    removed = raftos("user", "rm", "eve", "--transfer-to", "bob")
    assert removed.exit_code == 4
    assert "The trigger backup needs secret:db" in removed.stderr
    with pytest.raises(Unauthorized):
        eve.access.whoami()
    assert admin.triggers.show("backup").owner == "eve"
    assert not admin.access.check("user:bob", "read", "secret:db").allowed
    follow(removed)
    assert admin.access.check("user:bob", "read", "secret:db").allowed
    assert admin.triggers.show("backup").owner == "bob"
    assert admin.triggers.show("backup").state == "active"


@pytest.mark.slow
@pytest.mark.parametrize("policies", [1, MAX_ATTACHED])
def test_sdk_transfers_nothing_if_work_could_not_run(admin, eve, policies):
    for number in range(1, policies):
        admin.access.set_policy(f"team-{number}")
        admin.access.attach_policy(f"team-{number}", "user:bob")
    eve.services.run("wiki", ["true"], image="localhost/wiki")
    admin.access.remove_user("eve")
    with pytest.raises(Conflict, match="wiki could not run"):
        admin.access.transfer_removed("eve", "bob")
    assert admin.services.show("wiki").owner == "eve"


@pytest.mark.slow
@pytest.mark.parametrize(("options", "exit_code"), [(("--transfer-to", "bbo"), 3), (("--strict",), 2)])
def test_unknown_or_missing_heir_changes_nothing(raftos, eve, options, exit_code):
    assert raftos("user", "rm", "eve", *options).exit_code == exit_code
    assert eve.access.whoami().name == "eve"


@pytest.mark.parametrize("is_removed", [False, True])
def test_transfer_of_private_data_to_a_team_needs_confirmation(raftos, admin, is_removed):
    admin.teams.create("lab")
    admin.access.put_user("ann", "user")
    admin.secrets.set("ann/key", "private")
    if is_removed:
        admin.access.remove_user("ann")
    rejected = raftos("user", "rm", "ann", "--transfer-to", "lab")
    assert rejected.exit_code == 2
    assert "secret:ann/" in rejected.stderr
    assert "readers" in rejected.stderr
    assert ("ann" in [each.name for each in admin.access.users()]) != is_removed
    assert not admin.access.check("team:lab", "read", "secret:ann/key").allowed
    assert raftos("user", "rm", "ann", "--transfer-to", "lab", "--yes").exit_code == 0
    assert admin.access.check("team:lab", "read", "secret:ann/key").allowed


def test_transfer_to_a_team_without_data_needs_no_confirmation(raftos, admin):
    admin.teams.create("lab")
    admin.access.put_user("ann", "user")
    assert raftos("user", "rm", "ann", "--transfer-to", "lab").exit_code == 0
