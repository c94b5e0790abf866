"""An ordinary user's flows finish without the client."""

import json
import os
import subprocess
import sys

import pytest

from tests.cluster.harness.agents import client_of_token, needs_root
from tests.cluster.harness.team import team_cluster
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [needs_root, pytest.mark.nightly, pytest.mark.timeout(240)]

SPLIT = """
[steps.split]
access = "user"
command = "until raftos kv get ann/gate; do sleep 1; done; echo [1,2] > $RAFTOS_RESULT"
[steps.parts]
after = "split"
each = { result = "split" }
command = "echo {} > $RAFTOS_RESULT"
"""
CHAIN = """
[steps.again]
after = "parts"
command = "cp steps/parts.json $RAFTOS_RESULT"
[steps.sizes]
after = "again"
each = { result = "again" }
secret-files = ["ann/key=key"]
command = "expr {} + $(wc -c < key) > $RAFTOS_RESULT"
[steps.total]
after = "sizes"
command = "cp steps/sizes.json $RAFTOS_RESULT"
"""


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with team_cluster(tmp_path_factory.mktemp("team")) as made:
        yield made


@pytest.fixture
def ann(team, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTOS_TOKEN", team[1])
    monkeypatch.setenv("RAFTOS_ENDPOINTS", team[0].members[0].endpoint)
    with client_of_token(*team) as client:
        client.secrets.set("ann/key", b"\0\xff\0")
        client.kv.put("ann/gate", "open")
        yield client


def outcome(client, run):
    """Unlike `flows.wait`, this submits nothing."""
    wait_until("the run ends", lambda: client.flows.show(run).state != "running", 120)
    return client.flows.show(run)


def findings(team):
    return {each["subject"]: each for each in json.loads(team[0].cli("doctor", "-o", "json").stdout)["items"]}


def test_flow_finishes_after_its_client_is_killed(ann):
    write({"flow.toml": SPLIT + CHAIN})
    ann.kv.delete("ann/gate")
    command = [sys.executable, "-c", "from raftos_cli.entry import main; main()", "flow", "run", "flow.toml"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as client:
        started = client.stderr.readline()
        client.kill()
    assert started.startswith("Started run")
    ann.kv.put("ann/gate", "open")
    done = outcome(ann, ann.flows.list()[0].id)
    assert done.state == "succeeded"
    assert done.steps[-1].result == [4, 5]


def test_following_client_submits_the_steps_under_its_own_uid(ann):
    step = '[steps.{}]\nafter = "{}"\ncommand = "id -u > $RAFTOS_RESULT"\n'
    write({"flow.toml": SPLIT + step.format("early", "split") + step.format("late", "parts")})
    results = {step.name: step.result for step in ann.flows.wait(ann.flows.submit("flow.toml").id).steps}
    assert results["early"] == results["late"] > 0


def test_all_steps_share_a_uid_and_home_without_a_client(ann, caplog):
    step = """[steps.{}]\nafter = "{}"\ncommand = 'echo \\"$(id -u) $HOME\\" > $RAFTOS_RESULT'\n"""
    steps = {"early": "split", "late": "parts", "last": "sizes"}
    write({"flow.toml": SPLIT + CHAIN + "".join(step.format(*each) for each in steps.items())})
    results = {step.name: step.result for step in outcome(ann, ann.flows.submit("flow.toml").id).steps}
    assert results["early"] == results["late"] == results["last"] is not None
    assert "has no driver" not in caplog.text


def test_driver_adopts_a_step_that_the_client_did_not_record(ann):
    write({"flow.toml": SPLIT})
    done = ann.flows.wait(ann.flows.submit("flow.toml").id)
    record = ann.kv.get_json(key := f".flows/ann/{done.id}")
    del record["steps"][1]["task"], record["succeeded"]
    ann.kv.put_json(key, record)
    assert (
        ann.tasks.wait(ann.tasks.submit(["raftos", "flow", "drive", done.id], access="user").id).exit_code
        == 0
    )
    assert ann.flows.show(done.id) == done


def test_cancel_stops_the_driver(team, ann):
    write({"cancelled.toml": SPLIT})
    run = ann.flows.submit("cancelled.toml")
    ann.tasks.wait(run.steps[0].task)
    ann.flows.cancel(run.id)
    assert [each.state for each in ann.tasks.submissions(name=f"flow-{run.id}")] == ["cancelled"]
    assert "flow cancelled" not in findings(team)
    assert [step.state for step in ann.flows.wait(run.id).steps] == ["succeeded", "cancelled"]


@pytest.mark.parametrize("action", ["resume", "retry"])
def test_run_without_a_driver_says_how_to_continue_and_can_be_cancelled(team, ann, action):
    write({"waiting.toml": SPLIT})
    with client_of_token(team[0], team[0].cli("token", "jwt").stdout.strip()) as client:
        run = outcome(client, client.flows.submit("waiting.toml").id)
        assert run.state == "incomplete"
        assert f"flow resume {run.id}" in run.steps[1].reason
        assert client.flows.cancel(run.id).steps[1].state == "cancelled"
        assert client.flows.wait(run.id).state == client.flows.list()[0].state == "cancelled"
        assert "flow waiting" not in findings(team)
        assert client.flows.wait(getattr(client.flows, action)(run.id).id).state == "succeeded"


def test_scheduled_flow_passes_on_secret_files(ann):
    write({"flow.toml": 'steps.a = { command = "test -s key", secret-files = ["ann/key=key"] }'})
    ann.triggers.add("ann--files", flow="flow.toml", cron="@yearly")
    assert ann.tasks.wait(ann.triggers.fire("ann--files").id).state == "succeeded"


def test_commit_without_changes_leaves_a_scheduled_flow_unchanged(ann):
    write({"flow.toml": 'steps.a = { project = ".", command = "true" }', "a": ""})
    commit = "git init -q && git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a"
    for is_new in (True, False):
        subprocess.run(["sh", "-c", commit], check=True)
        assert bool(ann.triggers.apply("ann--git", flow="flow.toml", cron="@yearly").changes) == is_new


def test_scheduled_flow_has_the_order_of_its_inputs_and_another_is_no_change(ann):
    write({"flow.toml": 'steps.a = { inputs = ["a", "b"], command = "test a -nt b" }', "a": "", "b": ""})
    os.utime("b", (1, 1))
    ann.triggers.apply("ann--order", flow="flow.toml", cron="@yearly")
    os.utime("a", (0, 0))
    assert not ann.triggers.apply("ann--order", flow="flow.toml", cron="@yearly").changes
    assert ann.tasks.wait(ann.triggers.fire("ann--order").id).state == "succeeded"


def test_reuse_repeats_the_steps_whose_secret_changed(ann):
    text = """
        steps.a = { command = "echo $N > $RAFTOS_RESULT", secrets = ["ann/n=N"] }
        steps.b = { command = "cp n $RAFTOS_RESULT", secret-files = ["ann/n=n"] }
        steps.c = { command = "true", secret-files = ["ann/key=key"] }
    """
    write({"flow.toml": text})
    ann.secrets.set("ann/n", "1")
    run = ann.flows.wait(ann.flows.submit("flow.toml").id)
    ann.secrets.set("ann/n", "2")
    run = ann.flows.wait(ann.flows.submit("flow.toml", reuse=run.id).id)
    assert [step.reason or step.result for step in run.steps] == [2, 2, "reused"]
    assert {step.reason for step in ann.flows.submit("flow.toml", reuse=run.id).steps} == {"reused"}


def test_doctor_names_a_flow_until_all_its_steps_succeed(team, ann):
    text = 'steps.a = { command = "raftos kv get ann/gate", access = "user" }\n'
    text += 'steps.b = { command = "true", after = "a" }'
    write({"daily.toml": text})
    ann.kv.delete("ann/gate")
    run = ann.flows.wait(ann.flows.submit("daily.toml").id)
    ann.kv.put("ann/gate", "open")
    ann.tasks.retry(run.steps[0].task)
    ann.tasks.wait(run.steps[0].task)
    assert f"flow retry {run.id}" in findings(team)["flow daily"]["remedy"]
    ann.flows.wait(ann.flows.retry(run.id).id)
    assert "flow daily" not in findings(team)


def test_doctor_names_an_incomplete_flow(team, ann):
    write({"stuck.toml": SPLIT.replace("[1,2]", "7")})
    run = outcome(ann, ann.flows.submit("stuck.toml").id)
    assert f"flow resume {run.id}" in findings(team)["flow stuck"]["remedy"]


def test_doctor_omits_solved_and_foreign_problems(team, ann, monkeypatch):
    for command, is_listed in (("true", False), ("false", True), ("true", False)):
        ann.tasks.wait(ann.tasks.submit([command], name="load").id)
        assert ("task load" in findings(team)) == is_listed
    with monkeypatch.context() as admin:
        admin.delenv("RAFTOS_TOKEN")
        admin.delenv("RAFTOS_ENDPOINTS")
        team[0].cli("trigger", "add", "other", "--cron", "@yearly", "--", "false")
        team[0].cli("trigger", "fire", "other")
        monitor = team[0].cli("token", "create", "--role", "viewer", "--policy", "unrestricted")
        assert monitor.exit_code == 0, monitor.stderr
        wait_until("the alarm is raised", lambda: "TRIGGER_FAILED" in findings(team), 60)
    assert "TRIGGER_FAILED" not in findings(team)
    monkeypatch.setenv("RAFTOS_TOKEN", monitor.stdout.strip())
    assert "TRIGGER_FAILED" in findings(team)


def test_run_has_no_driver_if_that_would_change_its_rights(team, ann, monkeypatch):
    write({"flow.toml": SPLIT + CHAIN, "plain.toml": SPLIT})

    def needs_client(file):
        ran = team[0].cli("flow", "run", file, "--detach")
        assert team[0].cli("flow", "cancel", ran.stdout.strip()).exit_code == 0, ran.output
        return "flow resume" in ran.stderr

    ann.kv.delete("ann/gate")
    assert not needs_client("flow.toml")
    monkeypatch.setenv("RAFTOS_TOKEN", team[0].cli("token", "jwt").stdout.strip())
    assert needs_client("plain.toml")
    monkeypatch.delenv("RAFTOS_TOKEN")
    monkeypatch.delenv("RAFTOS_ENDPOINTS")
    assert needs_client("flow.toml") is True
    assert needs_client("plain.toml") is False
