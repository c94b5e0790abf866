"""A trigger's task submits only its own plan, whatever other users write to its owner's files and keys."""

import hashlib
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from raftos.client.flows.plans import PLAN_FILE, read_plan
from raftos.client.flows.records import RunRecord, record_key, step_records
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.launcher import layout
from raftos.state.domains import agents, tasks
from raftos.state.domains.tasks.owners import attempts_with_credentials
from tests.trees import write
from tests.unit.api.restricted import client_of
from tests.unit.results.worker import NODE

pytestmark = pytest.mark.slow


def sha256_of(content):
    return hashlib.sha256(content).hexdigest()


async def start(it):
    """Start the run of a trigger with stored inputs, and return its task, its plan and its client."""
    await it.put(a="a")
    await it.client.triggers.add("nightly", ["{}"], script="job.sh", each_file="/in/*", cron="@daily")
    task = await it.client.tasks.show((await it.client.triggers.fire("nightly")).id)
    await it.own(tasks.Assign(1, (tasks.Assignment(NODE, (tasks.task_of(task.id),), start=True),)))
    folder, _, sha256 = task.job.manifest.rpartition("/")
    plan = await read_plan(lambda each: it.files.cat(f"{folder}/{each}"), sha256)
    Path(PLAN_FILE).write_bytes(msgspec.json.encode(plan))  # noqa: ASYNC240
    api = it.people.api
    [running] = api.member.read_now(attempts_with_credentials)
    token = api.member.credentials.task_token(running.task, running.fencing_token, task.principal)
    return task, plan, client_of(api, token)


async def write_note(client, task, plan, run):
    """Name `run` as the run of an earlier attempt."""
    staged = f"{task.job.root}/staged"
    planned = sha256_of(msgspec.json.encode(plan.run_of(task.id, staged)))[:16]
    await client.files.put(f"{staged}/{sha256_of(f'versions of {planned}'.encode())}", run.encode())


def test_later_attempt_continues_the_same_run(play):
    async def scenario(it):
        task, _, driver = await start(it)
        async with driver:
            first = await driver.flows.submit_scheduled(task.id)
            await it.put(b="b")
            second = await driver.flows.submit_scheduled(task.id)
        assert (second.id, second.steps[0].task) == (first.id, first.steps[0].task)

    play(scenario)


def test_manifest_of_another_user_is_not_submitted(play):
    """The task would become the author of whatever it copied from its pinned folder."""

    async def scenario(it):
        await it.client.access.attach_policy("unrestricted", "user:eve")
        eve = it.people.eve
        task, plan, driver = await start(it)
        manifest = plan.run_of(task.id, f"{task.job.root}/staged")
        [step] = manifest.steps
        arguments = {**step.arguments, "argv": [*step.arguments["argv"][:2], "other"]}
        manifest = replace(manifest, steps=[replace(step, arguments=arguments, stored=None)])
        encoded = msgspec.json.encode(manifest)
        record = RunRecord(manifest.name, sha256_of(encoded), 0, step_records(manifest))
        await eve.files.put(f"{task.job.folder}/{record.manifest}", encoded)
        await eve.kv.put_json(record_key(task.owner, record.id), record)
        await write_note(eve, task, plan, record.id)
        async with driver:
            run = await driver.flows.submit_scheduled(task.id)
        assert "./job.sh" in (await it.client.tasks.show(run.steps[0].task)).command
        with pytest.raises((Conflict, NotFound)):
            await it.client.flows.resume(record.id)

    play(scenario)


def test_other_run_of_the_owner_is_not_continued(play):
    async def scenario(it):
        write({"flow.toml": 'steps.other.command = "true"'})
        other = await it.client.flows.submit("flow.toml")
        await it.client.flows.cancel(other.id)
        task, plan, driver = await start(it)
        await write_note(it.client, task, plan, other.id)
        async with driver:
            assert (await driver.flows.submit_scheduled(task.id)).id != other.id
        assert (await it.client.flows.show(other.id)).state == "cancelled"

    play(scenario)


def test_admins_trigger_whose_steps_need_a_secret_is_rejected(play):
    """An admin's task credential can pass on no secret, so each run would fail."""

    async def scenario(it):
        await it.client.secrets.set("lab/key", "value")
        write({"flow.toml": 'steps.a = { command = "true", secrets = ["lab/key"] }'})
        job = {"script": "job.sh", "each_file": "/lab/in/*", "secrets": ["lab/key"]}
        for options in ({"flow": "flow.toml"}, job):
            with pytest.raises(InvalidInput, match=r"cannot pass the secret lab/key.*--team"):
                await it.client.triggers.add("nightly", cron="@daily", **options)
        assert not await it.client.triggers.list()
        await it.client.triggers.add("lab--nightly", cron="@daily", flow="flow.toml")

    play(scenario)


def test_admin_cannot_replace_a_users_trigger_that_no_node_may_run(play):
    async def scenario(it):
        await it.put(a="a")
        await it.client.access.attach_policy("unrestricted", "user:eve")
        await it.people.eve.triggers.add("nightly", ["true"], cron="@daily")
        await it.own(agents.Register(1, NODE, NODE, labels={layout.CLI_LABEL: "yes"}))
        with pytest.raises(Conflict, match="needs an isolated node"):
            await it.client.triggers.apply(
                "nightly", ["{}"], script="job.sh", each_file="/in/*", cron="@daily"
            )

    play(scenario)
