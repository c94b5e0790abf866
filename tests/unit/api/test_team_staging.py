"""The SDK stages work in its owner's job folder, and finds a flow for whoever may see it."""

import hashlib
import json
import math
import tomllib

import pytest

from raftos.client.flows.plans import DATA_VARIABLE
from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from raftos.launcher import layout
from raftos.state.domains import agents
from raftos.state.domains.tasks.list_types import GetDefinition, TaskDefinition
from tests.trees import write
from tests.unit.api import test_teams
from tests.unit.api.restricted import client_of

lab = test_teams.lab
CHAIN = '[steps.a]\nscript = "job.sh"\n[steps.b]\ncommand = "true"\nafter = ["a"]\n'


@pytest.fixture(autouse=True)
def scripts(tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("scripts"))
    write({"job.sh": "#!/bin/sh\n", "chain.toml": CHAIN, "one.toml": '[steps.a]\nscript = "job.sh"\n'})


async def add_node(it):
    """Register an isolated node, which never runs anything."""
    labels = {agents.ISOLATED: "yes", layout.CLI_LABEL: "yes"}
    await it.api.member.submit_own(agents.Register(1, "a", "a", labels=labels), math.inf)


async def job_folders(it):
    names = [each.name async for each in it.admin.files.ls("/")]
    return [each.name async for each in it.admin.files.ls("/.jobs")] if ".jobs" in names else []


def test_team_work_is_staged_only_in_the_folder_of_the_team(lab):
    async def scenario(it):
        await add_node(it)
        await it.bob.files.put("/lab/in/a", b"x")
        job = await it.bob.jobs.submit("job.sh", team="lab")
        await it.admin.flows.submit("chain.toml", team="lab")
        await it.bob.services.run("lab--web", script="job.sh")
        await it.admin.services.update("lab--web", ["-v"], script="job.sh")
        await it.admin.triggers.add("lab", flow="chain.toml", cron="@daily")
        await it.bob.triggers.add("lab--each", script="job.sh", each_file="/lab/in/*", cron="@daily")
        async with client_of(it.api, (await it.ann.access.create_token("user", team="lab")).token) as ci:
            await ci.jobs.submit("job.sh")
            await ci.flows.submit("chain.toml")
        assert await job_folders(it) == ["lab"]
        assert {row.owner for row in await it.rex.tasks.submissions()} == {"lab"}
        assert (await it.ann._core.query(GetDefinition(job.id), TaskDefinition)).team == "lab"
        assert tomllib.loads(await it.rex.services.export("lab--web"))["service"]["lab--web"]["team"] == "lab"

    lab(scenario)


def test_every_member_applies_the_same_definition(lab):
    async def scenario(it):
        await add_node(it)
        await it.bob.files.put("/lab/in/a", b"x")
        options = {"script": "job.sh", "each_file": "/lab/in/*", "cron": "@daily"}
        await it.bob.triggers.apply("lab--each", team="lab", **options)
        for client in (it.ann, it.admin):
            assert (await client.triggers.apply("lab--each", **options)).changes == []

    lab(scenario)


def test_update_by_an_admin_is_staged_for_the_owner(lab):
    async def scenario(it):
        await it.eve.triggers.add("eve--nightly", ["true"], cron="@daily")
        await it.eve.services.run("eve--web", ["true"])
        await it.admin.triggers.apply("eve--nightly", script="job.sh", cron="@daily")
        await it.admin.services.update("eve--web", script="job.sh")
        assert await job_folders(it) == ["eve"]
        assert (await it.eve.triggers.apply("eve--nightly", script="job.sh", cron="@daily")).changes == []

    lab(scenario)


def test_update_by_an_admin_needs_inputs_that_the_owner_can_read(lab):
    async def scenario(it):
        await add_node(it)
        await it.eve.triggers.add("eve--nightly", ["true"], cron="@daily")
        for path in ("/lab/a", "/home/eve/a"):
            await it.admin.files.put(path, b"x")
        with pytest.raises(Denied, match="runs as 'eve'"):
            await it.admin.triggers.apply("eve--nightly", script="job.sh", each_file="/lab/*", cron="@daily")
        await it.admin.triggers.apply("eve--nightly", script="job.sh", each_file="/home/eve/*", cron="@daily")
        assert [step.each_file for step in await it.eve.triggers.steps("eve--nightly")] == ["/home/eve/*"]

    lab(scenario)


def test_definition_keeps_the_folder_of_its_owner_until_it_is_transferred(lab):
    async def scenario(it):
        await it.admin.triggers.add("ops--nightly", ["true"], cron="@daily")
        await it.admin.teams.create("ops", owners=["ann"], adopt=True)
        await it.admin.triggers.apply("ops--nightly", script="job.sh", cron="@daily")
        assert "ops" not in await job_folders(it)
        await it.admin.triggers.pause("ops--nightly")
        await it.admin.triggers.chown("ops--nightly", "ops")
        await it.ann.triggers.apply("ops--nightly", script="job.sh", cron="@daily")
        assert (await it.ann.triggers.show("ops--nightly")).spec.job.root == "/.jobs/ops"

    lab(scenario)


@pytest.mark.parametrize("options", [{}, {"each_file": "/lab/*"}])
def test_chown_rejects_a_user_who_cannot_read_the_script(lab, options):
    async def scenario(it):
        await add_node(it)
        await it.admin.access.update_policy("personal", write=["trigger:ann--"])
        await it.ann.files.put("/lab/a", b"x")
        await it.ann.triggers.add("ann--t", script="job.sh", cron="@daily", **options)
        with pytest.raises(Conflict, match="trigger pause"):
            await it.admin.triggers.chown("ann--t", "bob")
        await it.admin.triggers.pause("ann--t")
        await it.admin.triggers.chown("ann--t", "bob")
        await it.bob.triggers.apply("ann--t", script="job.sh", cron="@daily", **options)
        assert (await it.bob.triggers.show("ann--t")).spec.job.root == "/.jobs/bob"

    lab(scenario)


def test_chown_rejects_work_that_would_store_outputs_for_its_former_owner(lab):
    async def scenario(it):
        await add_node(it)
        await it.ann.services.run("ann--web", script="job.sh")
        await it.ann.triggers.add("ann--t", script="job.sh", cron="@daily")
        await it.ann.triggers.pause("ann--t")
        for work, name in ((it.admin.services, "ann--web"), (it.admin.triggers, "ann--t")):
            with pytest.raises(Conflict, match="former owner"):
                await work.chown(name, "cluster")
        await it.admin.triggers.chown("ann--t", "bob")
        with pytest.raises(Conflict, match="former owner"):
            await it.admin.triggers.chown("ann--t", "cluster")

    lab(scenario)


def test_admin_takes_over_work_whose_outputs_stay_private(lab):
    async def scenario(it):
        await add_node(it)
        await it.ann.triggers.add("ann--flow", flow="chain.toml", cron="@daily")
        await it.admin.triggers.chown("ann--flow", "cluster")

    lab(scenario)


def test_chown_rejects_outputs_that_a_disabled_owner_could_read_once_enabled(lab):
    async def scenario(it):
        await add_node(it)
        await it.eve.triggers.add("eve--t", script="job.sh", cron="@daily")
        await it.admin.access.disable_user("eve")
        with pytest.raises(Conflict, match="former owner"):
            await it.admin.triggers.chown("eve--t", "cluster")

    lab(scenario)


@pytest.mark.parametrize(
    ("options", "step"),
    [
        ({"inputs": ["raftos:///home/bob/a"]}, 'inputs = ["raftos:///home/bob/a"]'),
        ({"each_file": "/home/bob/*"}, 'each-file = "/home/bob/*"'),
        ({"output_to": "/home/bob/out"}, 'output-to = "/home/bob/out"'),
        ({"secrets": ["bob/key"]}, 'secrets = ["bob/key"]'),
        ({"notify": "bob"}, ""),
    ],
)
def test_what_only_the_author_may_use_is_rejected_before_staging(lab, options, step):
    async def scenario(it):
        await add_node(it)
        await it.bob.files.put("/home/bob/a", b"x")
        await it.bob.secrets.set("bob/key", "x")
        await it.bob.chat.create("bob")
        write({"bad.toml": CHAIN + step})
        notify = options.get("notify")
        for attempt in (
            it.bob.jobs.submit("job.sh", team="lab", **options),
            it.bob.flows.submit("bad.toml", team="lab", notify=notify),
            it.bob.triggers.add("lab--a", script="job.sh", cron="@daily", **options),
            it.admin.triggers.add("lab--a", flow="bad.toml", cron="@daily", notify=notify),
        ):
            with pytest.raises(Denied, match="runs as the team lab"):
                await attempt
        assert await job_folders(it) == []

    lab(scenario)


def test_wrong_team_is_rejected_before_staging(lab):
    async def scenario(it):
        await add_node(it)
        await it.admin.access.attach_policy("unrestricted", "user:eve")
        cases = ((it.bob, "", InvalidInput), (it.admin, "nope", NotFound), (it.rex, "lab", Denied))
        for client, team, error in (*cases, (it.eve, "lab", Denied)):
            for attempt in (
                client.tasks.submit(["true"], team=team),
                client.jobs.submit("job.sh", team=team),
                client.flows.submit("chain.toml", team=team),
                client.services.run("lab--web", script="job.sh", team=team),
                client.triggers.add("lab--a", script="job.sh", cron="@daily", team=team),
                client.volumes.export_home("a", "/lab/home.tar", team=team),
            ):
                with pytest.raises(error):
                    await attempt
        assert await job_folders(it) == []

    lab(scenario)


def test_definition_of_a_team_needs_a_name_that_its_members_can_manage(lab):
    async def scenario(it):
        for attempt in (
            it.admin.services.run("web", ["true"], team="lab"),
            it.bob.triggers.add("bob--a", ["true"], cron="@daily", team="lab"),
        ):
            with pytest.raises(Denied, match="runs as the team lab"):
                await attempt

    lab(scenario)


def test_members_control_a_flow_of_a_removed_author_and_readers_look(lab):
    async def scenario(it):
        await add_node(it)
        run = (await it.bob.flows.submit("chain.toml", team="lab")).id
        await it.admin.access.remove_user("bob")
        assert [(each.id, each.team) for each in await it.rex.flows.list()] == [(run, "lab")]
        assert (await it.rex.flows.resume(run)).state == "running"
        with pytest.raises(Denied):
            await it.rex.flows.cancel(run)
        assert (await it.ann.flows.cancel(run)).state == "cancelled"
        with pytest.raises(Denied):
            await it.rex.flows.retry(run)
        retried = await it.ann.flows.retry(run)
        assert {(await it.rex.tasks.show(step.task)).owner for step in retried.steps} == {"lab"}
        assert await it.eve.flows.list() == []
        with pytest.raises(NotFound):
            await it.eve.flows.show(run)

    lab(scenario)


def test_admin_opens_the_flow_of_a_user_and_runs_none_of_it_as_an_admin(lab):
    async def scenario(it):
        await add_node(it)
        chain = (await it.eve.flows.submit("chain.toml")).id
        one = (await it.eve.flows.submit("one.toml")).id
        for run in (chain, one):
            assert (await it.admin.flows.cancel(run)).state == "cancelled"
        with pytest.raises(Denied, match="only its owner"):
            await it.admin.flows.retry(chain)
        assert (await it.admin.flows.show(chain)).state == "cancelled"
        assert (await it.admin.flows.retry(one)).state == "running"
        assert {row.owner for row in await it.admin.tasks.submissions()} == {"eve"}
        with pytest.raises(NotFound):
            await it.bob.flows.show(one)
        await it.bob.kv.put(f".flows/bob/{one}", (await it.eve.kv.get(f".flows/eve/{one}")).value)
        with pytest.raises(Conflict, match="delete the copy"):
            await it.admin.flows.show(one)

    lab(scenario)


def test_run_that_an_outsider_wrote_for_a_team_is_not_submitted(lab):
    async def scenario(it):
        await add_node(it)
        await it.admin.access.attach_policy("unrestricted", "user:eve")
        run = (await it.eve.flows.submit("one.toml")).id
        record = await it.eve.kv.get_json(f".flows/eve/{run}")
        del record["steps"][0]["task"]
        manifest = await it.eve.files.cat(f"/.jobs/eve/staged/{record['manifest']}")
        await it.eve.files.put(f"/.jobs/lab/staged/{record['manifest']}", manifest)
        await it.eve.kv.put_json(f".flows/lab/{run}", record)
        with pytest.raises(Conflict, match="written by eve"):
            await it.ann.flows.resume(run)

    lab(scenario)


def test_reuse_does_not_mix_a_team_with_a_person(lab):
    async def scenario(it):
        await add_node(it)
        own = await it.bob.jobs.submit("job.sh", count=2, name="own")
        shared = await it.bob.jobs.submit("job.sh", count=2, name="shared", team="lab")
        for reuse, team in (("own", "lab"), (own.id, "lab"), ("shared", None), (shared.id, None)):
            with pytest.raises(InvalidInput):
                await it.bob.jobs.submit("job.sh", count=2, reuse=reuse, team=team)
        await it.bob.tasks.cancel(shared.id)
        again = await it.ann.jobs.submit("job.sh", count=2, reuse="shared", team="lab")
        assert (await it.ann.tasks.show(again.id)).owner == "lab"
        run = await it.bob.flows.submit("one.toml")
        with pytest.raises(NotFound, match="the team lab has no flow run"):
            await it.bob.flows.submit("one.toml", reuse=run.id, team="lab")

    lab(scenario)


def test_team_run_gets_no_events_from_a_private_task_of_the_member_who_resumes_it(lab):
    async def scenario(it):
        await add_node(it)
        private = await it.ann.tasks.submit(["true"], env={DATA_VARIABLE: '{"events": ["/home/ann/a"]}'})
        run = (await it.bob.flows.submit("one.toml", team="lab")).id
        record = await it.bob.kv.get_json(f".flows/lab/{run}")
        manifest = json.loads(await it.bob.files.cat(f"/.jobs/lab/staged/{record['manifest']}"))
        manifest["steps"][0]["trigger_task"] = private.id
        encoded = json.dumps(manifest).encode()
        record["manifest"] = hashlib.sha256(encoded).hexdigest()
        del record["steps"][0]["task"]
        changed = record["manifest"][: len(run)]
        await it.bob.files.put(f"/.jobs/lab/staged/{record['manifest']}", encoded)
        await it.bob.kv.put_json(f".flows/lab/{changed}", record)
        with pytest.raises(Conflict, match="cannot read the events"):
            await it.ann.flows.resume(changed)

    lab(scenario)


def test_dask_cluster_is_never_a_teams_because_its_client_unpickles_the_results(lab):
    async def scenario(it):
        with pytest.raises(TypeError, match="team"):
            async with it.bob.dask(team="lab", timeout_s=1):
                pass

    lab(scenario)
