"""Input that would be dropped or misread is rejected before anything changes."""

import json

import pytest

from raftos import Client
from raftos.client.tasks import AsyncTasks
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.domains.services import ServiceInstance, queries

TRIGGERS = """
[trigger.first]
cron = "@daily"
command = ["true"]
[trigger.second]
cron = "@daily"
command = ["true"]
"""
FLOW = """
[steps.first]
command = ["true"]
[steps.second]
command = ["true"]
after = ["first"]
"""


@pytest.fixture
def client(file_cluster, tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    with Client() as connected:
        yield connected


@pytest.fixture
def flow(tmp_path):
    def write(text=FLOW):
        (tmp_path / "work/flow.toml").write_text(text)
        return "flow.toml"

    return write


def test_unknown_excluded_node_is_rejected(raftos, client):
    ran = raftos("task", "submit", "--exclude-node", "n1,m2", "--", "true")
    assert ran.exit_code == 2
    assert "'m2'" in ran.stderr
    assert "raftos node ls" in ran.stderr
    assert list(client.tasks.list()) == []


def test_member_without_an_agent_can_be_excluded(raftos, client):
    ran = raftos("task", "submit", "--exclude-node", "n1", "--", "true")
    assert ran.exit_code == 0
    assert "exclude" not in ran.stderr


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
@pytest.mark.parametrize(("line", "exit_code"), [('notify = "typo"', 3), ('exclude-nodes = ["typo"]', 2)])
def test_apply_checks_every_table_first(raftos, client, options, line, exit_code):
    ran = raftos("apply", "-f", "-", *options, stdin=(TRIGGERS + line).encode())
    assert ran.exit_code == exit_code
    assert "'typo'" in ran.stderr
    assert client.triggers.list() == []


def test_apply_checks_the_owners_rights_first(raftos, client, as_colleague):
    as_colleague(write=["tasks", "service:"])
    document = b'[service.first]\ncommand = ["true"]\n[service.second]\nimage = "nginx"'
    assert raftos("apply", "-f", "-", stdin=document).exit_code == 6
    assert client.services.list() == []


@pytest.mark.parametrize(
    ("text", "error"),
    [('notify = "typo"' + FLOW, NotFound), (FLOW + 'exclude-nodes = ["typo"]', InvalidInput)],
    ids=["room", "node"],
)
def test_flow_with_a_mistyped_name_leaves_nothing(client, flow, text, error):
    with pytest.raises(error, match="'typo'"):
        client.flows.submit(flow(text))
    assert client.flows.list() == []
    assert list(client.tasks.list()) == []
    assert list(client.files.ls("/")) == []


def test_scheduled_flow_with_a_mistyped_node_is_rejected(raftos, client, flow):
    file = flow(FLOW + 'exclude-nodes = ["typo"]')
    ran = raftos("trigger", "add", "nightly", "--cron", "@daily", "--flow", file)
    assert ran.exit_code == 2
    assert "'typo'" in ran.stderr


def test_cancelled_flow_is_listed_as_cancelled(client, flow):
    run = client.flows.submit(flow())
    assert client.flows.cancel(run.id).state == "cancelled"
    assert [each.state for each in client.flows.list()] == ["cancelled"]


def test_quota_below_its_use_needs_force(raftos, client):
    for key in "ab":
        client.kv.put(key, "1")
    before = client.quota.list()
    ran = raftos("quota", "set", "kv.keys", "1")
    assert ran.exit_code == 4
    assert "--force" in ran.stderr
    with pytest.raises(Conflict):
        client.quota.set("kv.keys", 1)
    assert {each.name: each.most for each in client.quota.list()} == {each.name: each.most for each in before}
    assert raftos("quota", "set", "kv.keys", "2").exit_code == 0
    assert raftos("quota", "set", "kv.keys", "1", "--force").exit_code == 0


@pytest.mark.parametrize("form", ["table", "json", "name"])
def test_listing_a_missing_task_exits_3(raftos, client, form):
    ran = raftos("task", "ls", "999999", "-o", form)
    assert ran.exit_code == 3
    assert "items" not in ran.stdout


@pytest.fixture
def as_colleague(client, file_cluster, monkeypatch):
    """Return a function that switches the CLI to a user who may read services, but not others' tasks."""

    def switch(write=("tasks",)):
        client.access.set_policy("team", read=["service:"], write=write)
        token = client.access.create_token("user", name="bob", policies=["team"])
        monkeypatch.setenv("RAFTOS_ENDPOINTS", ",".join(file_cluster))
        monkeypatch.setenv("RAFTOS_TOKEN", token.token)

    return switch


def test_listing_a_hidden_task_exits_3(raftos, client, as_colleague):
    array = client.tasks.submit(["true"], count=2).id
    assert raftos("task", "ls", array, "--state", "failed").exit_code == 0
    as_colleague()
    assert raftos("task", "ls", array, "--state", "failed").exit_code == 3


def run_instance(monkeypatch, task):
    """Make a task the instance of every service, because no scheduler runs here."""
    instance = ServiceInstance(
        id=task,
        address="",
        port=None,
        ports={},
        node="n1",
        zone="",
        region="",
        version=1,
        state="healthy",
        detail="",
    )
    monkeypatch.setattr(queries, "instances_of", lambda *_: [instance])


def test_missing_output_of_a_service_exits_3(raftos, client, monkeypatch):
    async def evicted(*_, **__):
        raise NotFound("this output was deleted to free space for newer output")
        yield

    client.services.run("web", ["true"])
    run_instance(monkeypatch, client.tasks.submit(["true"]).id)
    monkeypatch.setattr(AsyncTasks, "logs", evicted)
    ran = raftos("logs", "web")
    assert ran.exit_code == 3
    assert "deleted to free space" in ran.stderr


@pytest.mark.parametrize("command", ["logs web", "logs web -f", "service logs web"])
def test_hidden_output_of_a_service_exits_6(raftos, client, as_colleague, monkeypatch, command):
    client.services.run("web", ["true"])
    run_instance(monkeypatch, client.tasks.submit(["true"]).id)
    as_colleague()
    ran = raftos(*command.split())
    assert ran.exit_code == 6
    assert "expired" not in ran.stderr


@pytest.mark.parametrize(
    "line",
    [
        "kv put lock/job x",
        "kv put lock/job x --expect-version 1",
        "kv txn --put lock/job=x",
        "kv import . --prefix lock/",
        "kv edit lock/job",
    ],
)
def test_overwriting_a_held_lock_needs_yes(raftos, client, tmp_path, monkeypatch, line):
    (tmp_path / "work/job").write_text("x")
    monkeypatch.setenv("VISUAL", "cp job")
    held = client.lock.acquire("job", ttl_s=600)
    ran = raftos(*line.split())
    assert ran.exit_code == 2
    assert "raftos lock acquire" in ran.stderr
    assert client.lock.show("job").token == held.token
    assert raftos(*line.split(), "--yes").exit_code == 0
    assert client.kv.get("lock/job").value == b"x"


def test_free_lock_can_be_taken_with_a_put(raftos, client):
    assert raftos("kv", "put", "lock/job", "me", "--ttl", "1m").exit_code == 0
    assert raftos("kv", "put", "lock/job", "you", "--expect-version", "0").exit_code == 4
    assert json.loads(raftos("lock", "show", "job", "-o", "json").stdout)["owner"] == "me"


@pytest.mark.parametrize("mode", ["r+b", "r+"])
def test_updating_a_missing_file_creates_none(client, mode):
    with pytest.raises(NotFound) as raised:
        client.files.open("/typo", mode)
    assert isinstance(raised.value, FileNotFoundError)
    assert client.files.version("/typo") == 0
