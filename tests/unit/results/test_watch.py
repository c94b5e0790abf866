"""A trigger with `watch` runs when its files change, and reports a failed item once."""

import json
import time
from pathlib import Path

import msgspec
import pytest

from raftos.client.flows.plans import PLAN_FILE, read_plan
from raftos.errors import InvalidInput, LimitReached
from raftos.scheduler.triggers.planner import TriggerPlanner
from raftos.scheduler.triggers.watches import CHECK_ALL_MS
from raftos.state import events
from raftos.state.domains import tasks
from raftos.state.domains.access.limit_types import PolicyLimits
from raftos.state.domains.tasks.job_types import KNOWN_FAILURES_CODE, LIMIT_REACHED_CODE
from raftos.state.domains.tasks.queries import submission_of
from raftos.state.domains.tasks.spec import agent_level
from raftos.state.domains.triggers.steps import Checkpoint
from tests.trees import write
from tests.unit.api.harness import advancing
from tests.unit.results.test_order import failing, writing
from tests.unit.results.worker import NODE, named_after_item

pytestmark = pytest.mark.slow

WATCH = {"script": "job.sh", "each_file": "/in/*.png", "output_to": "/out", "watch": True}


class Leader:
    """Plays the leader's planner, and the trigger's own task."""

    def __init__(self, worker, monkeypatch):
        self.worker = worker
        self.client = worker.client
        self.monkeypatch = monkeypatch
        self.planner = TriggerPlanner(1)
        self.now_ms = int(time.time() * 1000)
        self.advance = advancing(monkeypatch)

    async def tick(self, step_ms=1000):
        """Return the unfinished run after one round, if there is one."""
        self.now_ms += step_ms
        member = self.worker.people.api.member
        for command in member.read_now(lambda db: self.planner.plan(db, self.now_ms, [], 0)):
            await self.worker.own(command)
        self.planner.confirm()
        last = (await self.client.triggers.show("thumbs")).last
        return last.task if last and last.state == "pending" else None

    async def hand_over(self):
        """Replace the planner, after a checkpoint that keeps the next one from reading past events."""
        revision = self.worker.people.api.member.read_now(events.last_revision)
        await self.worker.own(Checkpoint(1, revision))
        self.planner = TriggerPlanner(1)

    def spec_of(self, run):
        return self.worker.people.api.member.read_now(lambda db: submission_of(db, run)).spec

    def owner_of(self, run):
        """Return the client of a run's owner, which stands for its task credential."""
        people = self.worker.people
        owner = people.api.member.read_now(lambda db: submission_of(db, run)).owner
        return getattr(people, owner, self.client)

    async def drive(self, run, outputs=named_after_item):
        """Run a trigger's task, and return the items that it has run."""
        spec = self.spec_of(run)
        number = tasks.task_of(run)
        await self.worker.own(tasks.Assign(1, (tasks.Assignment(NODE, (number,), start=True),)))
        for name, value in spec.env.items():
            self.monkeypatch.setenv(name, value)
        folder, _, sha256 = spec.job.manifest.rpartition("/")
        plan = await read_plan(lambda each: self.client.files.cat(f"{folder}/{each}"), sha256)
        Path(PLAN_FILE).write_bytes(msgspec.json.encode(plan))  # noqa: ASYNC240
        try:
            scheduled = await self.owner_of(run).flows.submit_scheduled(run)
        except LimitReached:
            await self.end(number, LIMIT_REACHED_CODE)
            return "rejected"
        array = scheduled.steps[0].task
        ended = await self.worker.finish(array, outputs) if array else []
        code = int(any(task.state == "failed" for task in ended))
        code = KNOWN_FAILURES_CODE if scheduled.plan.failed else code
        await self.end(number, code)
        return [task.item for task in ended]

    async def end(self, number, code):
        await self.worker.own(tasks.Finish((tasks.Ending(NODE, number, 1, code),)))
        await self.tick(0)

    async def run_next(self, outputs=named_after_item):
        run = await self.tick()
        return run and await self.drive(run, outputs)


@pytest.fixture
def watch(play, monkeypatch):
    def run(scenario, **options):
        async def whole(worker):
            leader = Leader(worker, monkeypatch)
            await worker.files.put_many([("/in/a.png", b"a"), ("/model", b"1")])
            await worker.client.triggers.add("thumbs", ["{}"], **WATCH, **options)
            assert await leader.run_next() == ["in/a.png"]
            await scenario(worker, leader)

        play(whole)

    return run


def test_arrivals_and_moves_check_only_their_own_files(watch):
    async def scenario(it, leader):
        await it.files.put("/in/notes.txt", b"")
        await it.files.put("/inner/b.png", b"")
        await it.files.rm("/out/a.png")
        assert await leader.run_next() is None
        await it.files.put("/in/b.png", b"b")
        run = await leader.tick()
        assert json.loads(leader.spec_of(run).env["RAFTOS_TRIGGER_DATA"]) == {"paths": ["/in/b.png"]}
        for name in "cd":  # These arrive during that run.
            await it.files.put(f"/{name}.png", b"")
            await it.files.mv(f"/{name}.png", f"/in/{name}.png")
            await leader.tick()
        assert (await it.client.triggers.show("thumbs")).queued == 1
        assert await leader.drive(run) == ["in/b.png"]
        assert await leader.run_next() == ["in/c.png", "in/d.png"]
        assert await leader.drive(await leader.tick(CHECK_ALL_MS)) == ["in/a.png"]

    watch(scenario)


@pytest.mark.parametrize("event", ["replace", "resume", "folder", "shared input", "cancelled run"])
def test_all_files_are_checked_when_events_cannot_tell(watch, event):
    async def scenario(it, leader):
        triggers = it.client.triggers
        await it.files.rm("/out/a.png")
        if event == "replace":
            await triggers.apply("thumbs", ["{}"], **WATCH, cpu=2, inputs=["raftos:///model"])
        elif event == "resume":
            await triggers.pause("thumbs")
            await triggers.resume("thumbs")
        elif event == "folder":
            await it.files.mv("/in", "/away")
            await it.files.mv("/away", "/in")
        elif event == "shared input":
            await it.files.put("/model", b"1")
        else:
            await it.files.put("/in/a.png", b"a")
            await it.client.tasks.cancel(await leader.tick())
            await it.files.put("/in/b.png", b"b")
        assert "in/a.png" in await leader.run_next()

    watch(scenario, inputs=["raftos:///model"])


@pytest.mark.parametrize("repair", ["replace", "delete", "fire"])
def test_failed_item_is_left_out_and_fails_the_trigger_until_it_is_repaired(watch, repair):
    async def scenario(it, leader):
        async def is_failing():
            await leader.tick()
            return (await it.client.triggers.show("thumbs")).failing

        await it.files.put("/in/bad.png", b"bad")
        assert await leader.run_next(failing) == ["in/bad.png"]
        await it.files.put("/in/b.png", b"b")
        assert await leader.run_next() == ["in/b.png"]
        assert await is_failing()
        if repair == "fire":
            assert await leader.drive((await it.client.triggers.fire("thumbs")).id) == ["in/bad.png"]
        elif repair == "replace":
            await it.files.put("/in/bad.png", b"good")
            assert await leader.run_next() == ["in/bad.png"]
        else:
            await it.files.rm("/in/bad.png")
            assert await leader.run_next() == []
        assert not await is_failing()

    watch(scenario)


def test_trigger_has_the_recipe_of_the_same_job(watch):
    async def scenario(it, leader):
        options = {"each_file": "/in/*.png", "env": {"SIZE": 4}}
        assert (await it.plan(name="thumbs", **options)).counts == {"current": 1}
        assert (await it.submit(reuse="thumbs", **options)).reused == 1
        origin = (await it.files.stat("/out/a.png")).origin
        assert (origin.kind, origin.name) == ("trigger", "thumbs")
        assert agent_level(leader.spec_of((await it.client.triggers.fire("thumbs")).id)) == 14

    watch(scenario, env={"SIZE": 4})


@pytest.mark.parametrize(
    ("source", "is_rejected"),
    [
        ({"event": "files.written", "prefix": "/in/"}, True),
        ({"event": "files"}, True),
        ({"event": "kv,files.moved", "prefix": "/i"}, True),
        ({"event": "files.written", "prefix": "/in/READY"}, False),
        ({"event": "files.written", "prefix": "/other/"}, False),
        ({"event": "kv", "prefix": "go"}, False),
    ],
)
def test_new_trigger_on_the_events_of_its_own_inputs_names_watch(play, source, is_rejected):
    async def scenario(it):
        options = WATCH | source | {"watch": False}
        for define in (it.client.triggers.add, it.client.triggers.apply):
            if is_rejected:
                with pytest.raises(InvalidInput, match="--watch"):
                    await define("thumbs", ["{}"], **options)
            else:
                await define("thumbs", ["{}"], **options)
        assert len(await it.client.triggers.list()) == (not is_rejected)

    play(scenario)


def test_stored_trigger_on_its_own_inputs_can_be_applied_again(play, monkeypatch):
    async def scenario(it):
        options = WATCH | {"watch": False, "event": "files.written", "prefix": "/in/"}
        with monkeypatch.context() as patch:
            patch.setattr("raftos.client.triggers._fires_on_own_inputs", lambda *_: False)
            await it.client.triggers.add("thumbs", ["{}"], **options)
        assert (await it.client.triggers.apply("thumbs", ["{}", "200"], **options)).changes

    play(scenario)


@pytest.mark.parametrize(
    "options", [{"cron": "@daily"}, {"overlap": "skip"}, {"each_file": None}, {"output_to": None}]
)
def test_watch_rejects_what_contradicts_it(play, options):
    async def scenario(it):
        with pytest.raises(InvalidInput, match="--watch"):
            await it.client.triggers.add("thumbs", ["{}"], **WATCH | options)

    play(scenario)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_files_that_arrive_during_a_suspension_are_processed_after_it(watch, has_new_leader):
    async def scenario(it, leader):
        access = it.client.access
        await access.attach_policy("unrestricted", "user:ann")
        await it.client.triggers.chown("thumbs", "ann")
        await leader.run_next()
        await access.disable_user("ann")
        await it.files.put("/in/b.png", b"b")
        for _ in range(3):
            assert await leader.tick() is None
        if has_new_leader:
            await leader.hand_over()
        await access.enable_user("ann")
        assert await leader.run_next() == ["in/b.png"]
        assert await leader.tick() is None

    watch(scenario)


def test_trigger_of_a_former_member_names_the_missing_grant(play, monkeypatch):
    async def scenario(it):
        bob = it.people.bob
        options = WATCH | {"each_file": "/home/bob/*", "output_to": "/lab/out"}
        await it.client.access.update_policy("personal", write=["trigger:thumbs"])
        await bob.triggers.add("thumbs", ["{}"], **options)
        await it.people.ann.teams.remove("lab", "bob")
        assert await Leader(it, monkeypatch).tick() is None
        assert "files:/lab/out" in (await bob.triggers.show("thumbs")).warning

    play(scenario)


async def give_to_ann(it, leader):
    """Make ann the trigger's owner, with the policy `inputs` as her only access to /in."""
    access = it.client.access
    await access.update_policy(
        "personal", read=["files:/.jobs/admin"], write=["trigger:thumbs", "files:/out"]
    )
    await access.set_policy("inputs", read=["files:/in"])
    for policy in ("personal", "inputs"):
        await access.attach_policy(policy, "user:ann")
    await it.client.triggers.chown("thumbs", "ann")
    await leader.run_next()


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_files_that_become_visible_are_processed(watch, has_new_leader):
    async def scenario(it, leader):
        await give_to_ann(it, leader)
        await it.client.access.set_policy("inputs", read=["files:/in/a.png"])
        await leader.run_next()
        await it.files.put("/in/b.png", b"b")
        assert await leader.tick() is None
        await it.client.access.set_policy("inputs", read=["files:/in"])
        if has_new_leader:
            await leader.hand_over()
        assert await leader.run_next() == ["in/b.png"]
        assert await leader.tick() is None

    watch(scenario)


def test_change_of_another_users_access_starts_no_run(watch):
    async def scenario(it, leader):
        await give_to_ann(it, leader)
        await it.client.access.attach_policy("inputs", "user:bob")
        assert await leader.tick() is None
        await leader.hand_over()
        assert await leader.tick() is None

    watch(scenario)


def test_alarm_names_the_missing_grant_of_a_blocked_trigger(watch):
    async def scenario(it, leader):
        await give_to_ann(it, leader)
        await it.client.triggers.add("page", ["true"], alarm="TRIGGER_FAILED")
        await it.client.access.update_policy("personal", remove=["files:/out"])
        await it.files.put("/in/b.png", b"b")
        for _ in range(2):
            assert await leader.tick() is None
        run = (await it.client.triggers.show("page")).last.task
        [alarm] = json.loads(leader.spec_of(run).env["RAFTOS_TRIGGER_DATA"])["alarms"]
        assert "files:/out" in alarm["message"]

    watch(scenario)


async def transfer(it, owner):
    await it.client.access.attach_policy("unrestricted", f"user:{owner}")
    await it.client.triggers.chown("thumbs", owner)


def test_transferred_trigger_replaces_the_outputs_of_its_former_owners(watch):
    async def scenario(it, leader):
        await it.put(**{"b.png": "1"})
        await leader.run_next(writing(one="old", two="old"))
        await transfer(it, "ann")
        await it.put(**{"a.png": "2"})
        await leader.run_next(lambda task: {task.item[3:]: "ann"})
        assert (await it.contents())["a.png"] == "ann"
        await transfer(it, "bob")
        await it.put(**{"b.png": "2"})
        assert await leader.run_next(writing(one="bob")) == ["in/b.png"]
        assert await it.contents() == {"a.png": "ann", "one": "bob"}

    watch(scenario)


def test_transfer_includes_the_results_of_an_unfinished_run(watch):
    async def scenario(it, leader):
        await it.put(**{"b.png": "1"})
        unfinished = await leader.tick()
        await transfer(it, "ann")
        await leader.drive(unfinished, writing(b="old"))
        await it.put(**{"b.png": "2"})
        assert await leader.run_next(writing(b="new")) == ["in/b.png"]
        assert (await it.contents())["b"] == "new"

    watch(scenario)


@pytest.mark.parametrize("case", ["other name", "later job", "other item"])
def test_transferred_trigger_still_clashes_with_other_results(watch, case):
    async def scenario(it, leader):
        if case == "other name":
            await it.run("1", name="other", outputs=writing(taken="theirs"))
        elif case == "other item":
            await it.put(**{"a.png": "2"})
            await leader.run_next(writing(taken="theirs"))
        await transfer(it, "ann")
        await leader.run_next()
        if case == "later job":
            await it.run("1", name="thumbs", outputs=writing(taken="theirs"))
        await it.put(**{"b.png": "1"})
        await leader.run_next(writing(taken="ann"))
        assert (await it.contents())["taken"] == "theirs"

    watch(scenario)


def test_transferred_trigger_takes_no_former_result_as_an_input(play, monkeypatch):
    async def scenario(it):
        leader = Leader(it, monkeypatch)
        options = WATCH | {"output_to": "/in"}
        await it.put(**{"a.png": "800"})
        await it.client.triggers.add("thumbs", ["{}"], **options)
        await leader.run_next()
        await transfer(it, "ann")
        write({"job.sh": "#!/bin/sh\ntrue\n"})
        await it.client.triggers.apply("thumbs", ["{}"], **options)
        assert await leader.run_next() == []

    play(scenario)


async def limit_queue(it, queued):
    await it.client.access.set_limits("inputs", PolicyLimits(queued=queued))


def test_run_that_a_limit_rejects_is_repeated_with_backoff(watch):
    async def scenario(it, leader):
        async def wait_for_run():
            """Return the next run, and the seconds from the end of the previous one."""
            leader.now_ms = it.people.api.machine.time_ms
            for waited_s in range(5, 60, 5):
                if run := await leader.tick(5000):
                    return run, waited_s
            return None, None

        await give_to_ann(it, leader)
        await limit_queue(it, 1)
        await it.put(**{"b.png": "b", "c.png": "c"})
        assert await leader.run_next() == "rejected"
        run, first_s = await wait_for_run()
        assert await leader.drive(run) == "rejected"
        await leader.hand_over()
        await limit_queue(it, 2)
        run, second_s = await wait_for_run()
        assert (await it.client.triggers.show("thumbs")).failing
        assert 5 < first_s < second_s
        assert await leader.drive(run) == ["in/b.png", "in/c.png"]
        assert await wait_for_run() == (None, None)
        assert not (await it.client.triggers.show("thumbs")).failing

    watch(scenario)


def test_rejections_in_a_row_post_one_notice(play, monkeypatch):
    async def scenario(it):
        async def count_notices():
            await leader.tick()
            leader.advance(1 / 1440)
            await it.client.kv.put("tick", "")
            await it.settle()
            return len((await it.client.chat.page("ops")).items)

        leader = Leader(it, monkeypatch)
        await it.client.chat.create("ops")
        await it.client.access.update_policy("personal", write=["chat:ops"])
        await it.put(**{"a.png": "a"})
        await it.client.triggers.add("thumbs", ["{}"], **WATCH, notify="ops")
        await give_to_ann(it, leader)
        await limit_queue(it, 1)
        await it.put(**{"b.png": "b", "c.png": "c"})
        for _ in range(2):
            assert await leader.drive(await leader.tick(600_000)) == "rejected"
            assert await count_notices() == 1
        await limit_queue(it, 2)
        await leader.drive(await leader.tick(600_000), failing)
        assert await count_notices() == 2

    play(scenario)
