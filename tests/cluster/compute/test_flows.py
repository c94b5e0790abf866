"""`raftos flow` on a real daemon."""

import hashlib
import json
import re
from pathlib import Path

import pytest

from raftos.client import Client
from raftos.client.core import Core
from raftos.errors import Conflict, NotFound
from raftos.state.domains.tasks import Cancel, Extend
from raftos.state.domains.tasks.spec import MAX_COUNT
from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.trees import read, write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180), pytest.mark.usefixtures("project")]

FLOW = """
[steps.report]
after = ["total"]
command = "cp steps/total.json $RAFTOS_RESULT"
[steps.parts]
each = ["2", "3"]
command = "echo {} | tee $RAFTOS_RESULT > $RAFTOS_OUTPUT/{}"
[steps.total]
after = ["parts"]
script = "total.sh"
"""
OUTPUTS = {"parts/2": "2\n", "parts/3": "3\n", "total/both": "2\n3\n"}


@pytest.fixture
def client(node, project):
    script = f"set -e; cat {Path.cwd()}/gate; cp steps/parts.json $RAFTOS_RESULT; "
    write({"f/flow.toml": FLOW, "f/total.sh": script + "cat steps/parts/* > $RAFTOS_OUTPUT/both"})
    with node.client() as opened:
        yield opened


@pytest.fixture
def failed(client):
    """A run whose second step failed, and will succeed when it is retried."""
    run = client.flows.wait(client.flows.submit("f/flow.toml").id)
    assert [step.state for step in run.steps] == ["succeeded", "failed", "skipped"]
    write({"gate": ""})
    return run


def test_retry_keeps_successful_steps_and_passes_their_results_on(node, failed):
    assert "gate" in node.cli("flow", "show", failed.id).stdout
    assert node.cli("flow", "resume", failed.id).exit_code == 1
    ran = node.cli("flow", "retry", failed.id, "--output-dir", "out", "-o", "json")
    parts, _, report = json.loads(ran.stdout)["steps"]
    assert ran.exit_code == 0
    assert parts["task"] == failed.steps[0].task
    assert report["result"] == [2, 3]
    assert read("out") == OUTPUTS
    assert node.cli("flow", "retry", failed.id).exit_code == 4
    assert node.cli("flow", "ls", "-o", "name").stdout.split()[0] == failed.id


def test_retry_resume_and_reuse_accept_the_name_of_a_flow(node, failed):
    assert node.cli("flow", "resume", failed.name).exit_code == 1
    retried = node.cli("flow", "retry", failed.name, "-o", "name")
    assert retried.exit_code == 0
    assert retried.stdout.split() == [failed.id]
    assert "reused" in node.cli("flow", "run", "f/flow.toml", "--reuse", failed.name).stdout


def test_rejected_retry_can_be_repeated(node, client, failed):
    client.quota.set("tasks.kept", len(list(client.tasks.list())))
    rejected = node.cli("flow", "retry", failed.id)
    client.quota.set("tasks.kept", 10_000)
    assert "the run is incomplete" in rejected.stderr
    assert node.cli("flow", "retry", failed.id, "--output-dir", "out").exit_code == 0
    assert read("out") == OUTPUTS


def test_resume_completes_an_interrupted_submission(node, client):
    write({"gate": ""})
    before = len(list(client.tasks.list()))
    client.quota.set("tasks.kept", before + 2)
    ran = node.cli("flow", "run", "f/flow.toml")
    client.quota.set("tasks.kept", 10_000)
    [run] = re.findall(r"flow resume (\w+)", ran.stderr)
    assert client.flows.wait(run).state == "incomplete"
    record = client.kv.get_json(f".flows/admin/{run}")
    del record["steps"][0]["task"]  # As if the client had been killed before it saved the record.
    client.kv.put_json(f".flows/admin/{run}", record)
    assert node.cli("flow", "resume", run, "--output-dir", "out").exit_code == 0
    assert read("out") == OUTPUTS
    assert len(list(client.tasks.list())) == before + 4


def test_step_that_is_cancelled_during_its_submission_can_be_retried(node, client, monkeypatch):
    command = Core.command

    async def cancel_first(core, request, *args, **options):
        if isinstance(request, Extend):
            await command(core, Cancel(request.id), bytes)
        return await command(core, request, *args, **options)

    items = [str(number) for number in range(MAX_COUNT + 1)]
    write({"f/many.toml": f'[steps.many]\neach = {items}\ncommand = "echo {{}}"\nlabels = {{ no = "node" }}'})
    with monkeypatch.context() as patch:
        patch.setattr(Core, "command", cancel_first)
        run = client.flows.submit("f/many.toml")
    assert client.flows.wait(run.id).state == "cancelled"
    assert node.cli("flow", "resume", run.id).exit_code == 1
    [step] = client.flows.retry(run.id).steps
    assert client.tasks.show(step.task).states == {"pending": len(items)}
    client.flows.cancel(run.id)


def test_deleted_outputs_are_not_taken_for_none(node, client, failed):
    deleted = f"{failed.steps[0].task}.1"
    client.files.rm(f"{client.jobs.folder(failed.steps[0].task)}/{deleted}/1/output", recursive=True)
    with pytest.raises(NotFound, match=f"task {deleted} have expired or were deleted"):
        client.flows.fetch(failed.id, "out")
    assert read("out") == {"parts/3": "3\n"}
    assert node.cli("run", "--attach", failed.steps[0].task, "--output-dir", "job").exit_code != 0
    total = client.flows.wait(client.flows.retry(failed.id).id).steps[1]
    assert f"task {deleted} have expired or were deleted" in total.reason


def test_job_with_a_deleted_task_folder_is_not_fetched_as_whole(client):
    write({"some.sh": "[ $1 = none ] || echo $1 > $RAFTOS_OUTPUT/$1"})
    job = client.jobs.run("some.sh", ["{}"], items=["a", "b", "none"]).id
    assert len(client.jobs.fetch(job, "whole")) == 2
    client.files.rm(f"{client.jobs.folder(job)}/{job}.1", recursive=True)
    with pytest.raises(NotFound, match=f"task {job}.1 have expired or were deleted"):
        client.jobs.fetch(job, "out")
    assert read("out") == {"b": "b\n"}


def test_results_outlast_their_tasks(client, failed):
    old, runs = failed.steps[0].task, "/.jobs/admin/runs"
    for number in (1, 2):
        client.files.mv(f"{runs}/{old}/{old}.{number}", f"{runs}/999999/999999.{number}")
    record = client.kv.get_json(f".flows/admin/{failed.id}")
    record["steps"][0]["task"] = "999999"
    client.kv.put_json(f".flows/admin/{failed.id}", record)
    done = client.flows.wait(client.flows.retry(failed.id).id)
    client.flows.fetch(done.id, "out")
    assert (done.steps[0].task, done.steps[2].result, read("out")) == ("999999", [2, 3], OUTPUTS)


@pytest.mark.parametrize("change", ["contents", "hash", "author", "task", "driver", "steps"])
def test_altered_run_is_not_retried_or_resumed(node, client, failed, change):
    run, record = failed.id, client.kv.get_json(f".flows/admin/{failed.id}")
    path = f"/.jobs/admin/staged/{record['manifest']}"
    edited = client.files.cat(path).replace(b"cp ", b"mv ")
    if change == "contents":
        client.files.put(path, edited)
    elif change == "task":
        record["steps"][0]["task"] = client.tasks.submit(["true"]).id
    elif change == "driver":
        record["driver"] = {"secrets": {"PYTHONPATH": "other"}, "secret_files": {}}
    elif change == "steps":
        record["steps"][1]["after"] = []
    else:
        record["manifest"] = hashlib.sha256(edited).hexdigest()
        record["steps"] = [{**step, "task": None} for step in record["steps"]]
        token = node.cli("token", "create", "--role", "user", "--policy", "unrestricted").stdout.strip()
        with Client([node.members[0].endpoint], token=token) as other:
            other.files.put(f"/.jobs/admin/staged/{record['manifest']}", edited)
        run = record["manifest"][:16] if change == "author" else run
    client.kv.put_json(f".flows/admin/{run}", record)
    before = len(list(client.tasks.list()))
    for verb in (client.flows.retry, client.flows.resume):
        with pytest.raises(Conflict):
            verb(run)
    client.kv.delete(f".flows/admin/{run}")
    assert len(list(client.tasks.list())) == before


def test_longest_flow_is_submitted_and_cancelled(node, client):
    steps = (f'[steps.s{n}]\ncommand = "true"\nafter = ["s{n - 1}"]\n' for n in range(1, 1000))
    write({"long.toml": '[steps.s0]\ncommand = ["sleep", "999"]\n' + "".join(steps)})
    run = node.cli("flow", "run", "long.toml", "--detach").stdout.strip()
    assert node.cli("flow", "cancel", run, "-o", "json").exit_code == 0
    assert [step.state for step in client.flows.wait(run).steps] == ["cancelled"] * 1000


@needs_root
def test_scheduled_flow_is_refused_until_there_is_an_isolated_node(node, client, tmp_path):
    before = client.flows.list()
    command = ["raftos", "flow", "run", "f/flow.toml", "--detach"]
    client.triggers.add(
        "flow", command, cron="@yearly", inputs=["f"], access="user", env={"PATH": "/usr/bin:/bin"}
    )
    task = client.tasks.wait(client.triggers.fire("flow").id)
    assert task.exit_code == 4
    assert client.flows.list() == before
    by_admin = node.cli("trigger", "add", "other", "--cron", "@yearly", "--flow", "f/flow.toml")
    assert by_admin.exit_code == 0, "an admin needs no isolated node in a cluster without agents"
    client.triggers.remove("other")
    assert len(client.triggers.list()) == 1

    write({"f/total.sh": "cp steps/parts.json $RAFTOS_RESULT"})
    command = ["raftos", "flow", "run", "f/flow.toml"]
    with isolated_agent(node, tmp_path / "agent"):
        if client.machines.show("agent").labels["launcher"] != "yes":
            pytest.skip("needs a python3 that other users can run")
        client.triggers.add(
            "isolated", command, cron="@yearly", inputs=["f"], where={"node": "n1"}, access="user"
        )
        assert client.tasks.wait(client.triggers.fire("isolated").id).state == "succeeded"
        client.triggers.add("planned", flow="f/flow.toml", cron="@yearly", where={"node": "n1"})
        assert client.tasks.wait(client.triggers.fire("planned").id).state == "succeeded"
    assert client.flows.show(client.flows.list()[0].id).steps[-1].result == [2, 3]
