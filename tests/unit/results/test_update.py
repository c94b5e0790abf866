"""`update` runs exactly the items that are out of date, and deletes only its own former outputs."""

import os

import pytest

from raftos.client.jobs import batches
from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from raftos.state.domains import files
from raftos.state.domains.tasks import pipeline_expiry, pipeline_rows
from raftos.state.domains.tasks import pipeline_types as pipelines
from tests.trees import write
from tests.unit.api.harness import advancing
from tests.unit.results.test_order import failing, writing

pytestmark = pytest.mark.slow

COUNTS = "SELECT (SELECT count(*) FROM pipelines), (SELECT count(*) FROM pipeline_items)"
CURSOR = "SELECT checked_item FROM pipelines"


def test_plan_names_the_cause_of_each_rerun(play):
    async def scenario(it):
        await it.client.secrets.set("key", b"1")
        await it.files.put("/model", b"1")
        write({"local": "1"})
        options = {"env": {"A": "1"}, "secrets": ["key"], "inputs": ["raftos:///model", "local"]}
        await it.put(same="1", changed="1", lost="1", edited="1", gone="1")
        await it.run(**options)

        async def counts(*arguments, **other):
            return (await it.plan(*arguments, **options | other)).counts

        assert await counts(cpu=2, retries=3) == {"current": 5}
        assert await counts("200") == {"changed_settings": 5}
        assert await counts(env={"A": "2"}) == {"changed_settings": 5}
        await it.put(same="1", changed="2", new="1")
        await it.files.rm("/out/lost")
        await it.files.put("/out/edited", b"mine")
        await it.files.rm("/in/gone")
        plan = await it.plan(**options)
        states = ("current", "changed_input", "lost_output", "edited", "new", "no_input")
        assert plan.counts == dict.fromkeys(states, 1)
        assert [task.item for task in await it.run(update=True, **options)] == plan.due
        assert (await it.contents())["edited"] == "mine"
        assert "gone" in await it.contents()

        async def edit_local():
            write({"local": "2"})

        for change in (
            lambda: it.client.secrets.set("key", b"2"),
            lambda: it.files.put("/model", b"2"),
            edit_local,
        ):
            await change()
            assert (await counts())["changed_settings"] == 5
            await it.run(update=True, **options)
        write({"job.sh": "#!/bin/sh\ntrue\n"})
        assert (await counts())["changed_code"] == 5

    play(scenario)


def test_plan_changes_nothing(play):
    async def scenario(it):
        await it.put(a="a")
        revision = it.people.api.machine.revision
        assert (await it.plan()).counts == {"new": 1}
        assert it.people.api.machine.revision == revision

    play(scenario)


@pytest.mark.parametrize(
    ("before", "after"),
    [(["a/1", "a/2"], ["a/1"]), (["a"], ["a/1"]), (["a/1", "a/b/2"], ["a"]), (["a", "b"], [])],
)
def test_outputs_are_replaced_as_a_set(play, before, after):
    async def scenario(it):
        await it.put(a="1")
        await it.run(outputs=writing(**dict.fromkeys(before, "old")))
        await it.put(a="2")
        [task] = await it.run(update=True, outputs=writing(**dict.fromkeys(after, "new")))
        assert task.output_note == "replaced"
        assert await it.contents() == dict.fromkeys(after, "new")
        assert (await it.plan()).counts == {"current": 1}
        await it.files.restore(f"/out/{before[-1]}", to="/restored")
        assert await it.files.cat("/restored") == b"old"

    play(scenario)


def test_plain_run_deletes_nothing_and_an_update_only_the_outputs_of_other_recipes(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run(outputs=writing(monday="1"))
        await it.run(outputs=writing(tuesday="1"))
        await it.run("200", outputs=writing(large="1"))
        assert len(await it.contents()) == 3
        plan = await it.plan("200")
        assert plan.counts == {"leftover_output": 1}
        assert plan.unrecorded == ["monday"]
        await it.run("200", update=True, outputs=writing(large="1"))
        assert (await it.contents()).keys() == {"monday", "large"}

    play(scenario)


def test_failed_rerun_keeps_the_result_and_stays_out_of_date(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run(update=True, outputs=writing(a="old"))
        await it.put(a="2")
        await it.run(update=True, outputs=failing)
        assert await it.contents() == {"a": "old"}
        assert (await it.plan()).counts == {"changed_input": 1}

    play(scenario)


def test_records_follow_the_folder(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run()
        await it.files.mv("/out", "/moved")
        await it.files.rm("/moved", recursive=True)
        assert (await it.plan(output_to="/moved")).counts == {"new": 1}
        await it.files.restore("/moved")
        assert (await it.plan(output_to="/moved")).counts == {"current": 1}

    play(scenario)


def test_folder_that_is_deleted_during_a_run_gets_a_result_that_runs_again(play):
    async def scenario(it):
        await it.put(a="1")
        job = await it.submit(update=True)
        await it.files.rm("/out", recursive=True)
        await it.finish(job.id)
        assert (await it.plan()).counts == {"unknown_recipe": 1}

    play(scenario)


def test_renamed_input_takes_over_a_name_but_a_current_one_clashes(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run(update=True, outputs=writing(thumb="a"))
        await it.put(b="2")
        [clash] = await it.run(update=True, outputs=writing(thumb="b"))
        assert "both wrote" in clash.reason
        await it.files.rm("/in/a")
        await it.run(update=True, outputs=writing(thumb="b"))
        assert await it.contents() == {"thumb": "b"}

    play(scenario)


def test_items_may_swap_their_names(play):
    async def scenario(it):
        await it.put(a="1", b="2")
        await it.run(update=True)
        await it.run(
            "swap", update=True, outputs=lambda task: {{"in/a": "b", "in/b": "a"}[task.item]: task.item}
        )
        assert await it.contents() == {"a": "in/b", "b": "in/a"}

    play(scenario)


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
def test_two_pipelines_leave_each_other_alone_or_clash(play, first, second):
    async def scenario(it):
        await it.put(a="1")
        await it.run("100", name="small", update=first, outputs=writing(small="1"))
        await it.run("200", name="large", update=second, outputs=writing(large="1"))
        [clash] = await it.run("300", name="large", update=second, outputs=writing(small="2"))
        assert clash.state == "failed"
        assert "'small'" in clash.reason
        assert await it.contents() == {"small": "1", "large": "1"}
        assert (await it.plan("100", name="small")).unrecorded == ["large"]

    play(scenario)


def test_pipeline_with_the_same_recipe_takes_results_over(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run(update=True)
        [task] = await it.run(name="other", update=True)
        assert task.state == "succeeded"
        assert (await it.plan()).due == []

    play(scenario)


def test_other_project_of_that_name_clashes(play):
    async def scenario(it):
        write({"one/job.sh": "echo 1", "two/job.sh": "echo 2", "renamed/job.sh": "echo 1"})
        await it.put(a="1")
        os.chdir("one")
        await it.run(update=True, outputs=writing(one="1"))
        os.chdir("../two")
        for attempt in (it.submit(update=True), it.plan()):
            with pytest.raises(Conflict, match="one/job"):
                await attempt
        assert (await it.submit(reuse="job.sh")).reused == 0
        await it.run(outputs=writing(two="2"))
        os.chdir("../renamed")
        assert (await it.submit(update=True)).count == 0
        assert await it.contents() == {"one": "1", "two": "2"}

    play(scenario)


def test_results_of_an_earlier_release_are_listed_and_stay(play):
    async def scenario(it):
        await it.put(a="1")
        await it.files.put("/out/notes", b"no result")
        await it.own(files.Copy("/in/a", "/out/a.2", headers={"task": '[1048577,1,"in/a"]'}))
        assert (await it.submit(update=True)).plan.unrecorded == ["a.2"]
        assert len(await it.contents()) == 2

    play(scenario)


def test_records_of_deleted_inputs_expire_and_their_results_stay(play, monkeypatch):
    advance = advancing(monkeypatch)
    monkeypatch.setattr("raftos.state.domains.tasks.pipeline_expiry.RECORDS_PER_COMMAND", 2)

    async def scenario(it):
        async def wait(days):
            advance(days)
            await it.client.kv.put("tick", "")
            await it.settle()
            return it.people.api.member.read_now(lambda db: [*db.execute(COUNTS).fetchone()])

        await it.put(a="1", b="1", c="1")
        await it.run()
        await it.files.rm("/in/a")
        await it.files.rm("/in/c")
        assert await wait(8) == [1, 3]
        assert await wait(31) == [1, 1]
        plan = await it.plan()
        assert plan.counts == {"current": 1}
        assert plan.unrecorded == []
        assert (await it.files.stat("/out/a")).origin.input == "/in/a"
        await it.files.rm("/out", recursive=True)
        await it.files.purge("/out")
        await wait(1)
        assert await wait(8) == [0, 0]

    play(scenario)


@pytest.mark.parametrize("deleted", [None, "/out/sub/a", "/out/sub"])
def test_earlier_result_that_is_uploaded_again_is_no_edit(play, deleted):
    async def scenario(it):
        for text in ("old", "new"):
            await it.put(a=text)
            await it.run(update=True, outputs=writing(**{"sub/a": text, "other": text}))
        if deleted:
            await it.files.rm(deleted, recursive=True)
        for text, state in (("old", "lost_output"), ("new", "current"), ("mine", "edited")):
            await it.files.put("/out/sub/a", text.encode())  # As `backup restore-files` does.
            assert (await it.plan()).counts == {state: 1}

    play(scenario)


def test_emptied_inbox_is_no_error_but_a_mistyped_one_is(play):
    async def scenario(it):
        with pytest.raises(InvalidInput, match="no stored file"):
            await it.submit(update=True)
        with pytest.raises(NotFound):
            await it.files.status("/out")
        await it.put(a="1")
        await it.run(update=True)
        for mistyped in ("/inn/*", "/in/*.tx", "/*", "/in/*/*"):
            with pytest.raises(InvalidInput, match="no stored file"):
                await it.submit(update=True, each_file=mistyped)
        await it.files.rm("/in/a")
        for emptied in ("/in/*", "/in/a", "/**", "raftos:///i*/[a-c]"):
            job = await it.submit(update=True, each_file=emptied, exclude=["/out", ".jobs"])
            assert job.plan.counts == {"no_input": 1}

    play(scenario)


def test_items_of_a_list_are_compared_by_their_local_files(play):
    async def scenario(it):
        write({"in/a": "1", "in/b": "1"})
        options = {"each_file": None, "items": ["in/a", "in/b", "plain"], "inputs": ["in"], "update": True}
        await it.run(**options)
        write({"in/b": "2"})
        assert [task.item for task in await it.run(**options)] == ["in/b"]

    play(scenario)


@pytest.mark.parametrize(
    "options",
    [
        {"output_to": None},
        {"each_file": None, "count": 2},
        {"together": 2},
        {"reuse": "job.sh"},
        {"script": "index.sh"},
    ],
)
def test_update_is_rejected_where_it_cannot_be_right(play, options):
    async def scenario(it):
        write({"index.sh": "touch $RAFTOS_OUTPUT/$RAFTOS_TASK_INDEX"})
        await it.put(a="1", b="2")
        with pytest.raises(InvalidInput, match="--update"):
            await it.submit(update=True, **options)

    play(scenario)


def test_team_shares_a_pipeline_that_no_reader_or_outsider_can_probe(play):
    async def scenario(it):
        people = it.people
        await people.ann.files.put("/lab/in/a", b"1")
        options = {"each_file": "/lab/in/*", "output_to": "/lab/out", "team": "lab", "env": {"PIN": "1234"}}
        [task] = await it.run(by=people.ann, update=True, **options)
        assert (await it.submit(by=people.bob, update=True, **options)).count == 0
        pipeline = pipelines.Pipeline("/lab/out", "job.sh", "team:lab")
        guess = pipelines.variables_digest({"PIN": "1234"})
        await it.client.access.set_policy("output", write=["files:/lab/out"])
        for name in ("rex", "eve"):
            await it.client.access.attach_policy("output", f"user:{name}")
            await it.client.access.attach_policy("personal", f"user:{name}")
            core = getattr(people, name)._core
            with pytest.raises(Denied):
                await core.query(pipelines.ListRecords(pipeline), dict)
            with pytest.raises(Denied):
                await core.command(pipelines.BeginRun(pipeline, skips=True), dict)
            with pytest.raises(NotFound):
                await core.query(pipelines.CompareVariables(task.id, guess), dict)
        other = await it.submit(by=people.bob, **options | {"env": {"PIN": "9999"}})
        assert (await people.rex.tasks.show(other.id)).job.recipe == task.job.recipe

    play(scenario)


def test_result_of_another_item_with_the_same_recipe_is_not_the_own(play):
    async def scenario(it):
        async def update(item, **options):
            options |= {"each_file": None, "items": [item], "update": True}
            return await it.run(outputs=writing(report=item), **options)

        for item in ("north", "south", "north"):
            await update(item)
            assert await it.contents() == {"report": item}
        [clash] = await update("south", name="other")
        assert clash.state == "failed"

    play(scenario)


def test_projects_that_begin_together_still_clash(play, monkeypatch):
    async def scenario(it):
        claim = batches._Run.claim

        async def overtaken(run, selection):
            monkeypatch.setattr(batches._Run, "claim", claim)
            await it.run(script="one/job.sh", update=True)
            await claim(run, selection)

        write({"one/job.sh": "echo 1", "two/job.sh": "echo 2"})
        await it.put(a="1")
        monkeypatch.setattr(batches._Run, "claim", overtaken)
        with pytest.raises(Conflict, match="one/job"):
            await it.submit(script="two/job.sh", update=True)

    play(scenario)


def test_record_of_many_outputs_is_not_read_for_each_of_them(play, monkeypatch):
    async def scenario(it):
        pages = writing(**{f"page{number}": "" for number in range(20)})
        await it.put(a="1")
        await it.run(update=True, outputs=pages)
        await it.files.put("/out/notes", b"")
        reads = []
        decode = pipeline_rows.decode_record
        monkeypatch.setattr(pipeline_rows, "decode_record", lambda blob: reads.append(1) or decode(blob))
        await it.files.mv("/in/a", "/in/renamed")
        await it.run(update=True, outputs=pages)
        assert len(reads) < 10

    play(scenario)


def test_expiry_of_records_with_many_outputs_takes_several_commands(play, monkeypatch):
    advance = advancing(monkeypatch)
    monkeypatch.setattr(pipeline_expiry, "OUTPUTS_PER_COMMAND", 2)

    async def scenario(it):
        await it.put(a="1", b="1")
        await it.run(outputs=lambda task: {f"{task.item}/{number}": "" for number in range(2)})
        advance(8)
        await it.client.kv.put("tick", "")
        for checked in ("in/a", "in/b", None):
            await it.own(pipeline_expiry.ExpireRecords(1))
            cursor = it.people.api.member.read_now(lambda db: db.execute(CURSOR).fetchone())
            assert cursor == (checked,)

    play(scenario)


def test_input_that_a_grant_hides_is_not_taken_for_a_deleted_one(play):
    async def scenario(it):
        ann = it.people.ann
        access = it.client.access
        await access.update_policy("personal", read=["files:/in"])
        await it.put(**{"open/a": "1", "open/gone": "1", "closed/b": "1", "closed/c.old": "1", "d": "1"})
        options = {"by": ann, "update": True, "each_file": "/in/**", "output_to": "/home/ann/out"}
        await it.run(**options)
        await it.files.rm("/in/open/gone")
        await access.update_policy("personal", read=["files:/in/open"], remove=["files:/in"])
        job = await it.submit(**options | {"each_file": "/in/**/?"})
        assert job.plan.counts == {"current": 1, "no_input": 2, "hidden": 2}
        assert "2 hidden by your grants" in job.plan.lines()[1]
        pipeline = pipelines.Pipeline("/home/ann/out", "job.sh", "user:ann")
        query = pipelines.ListRecords(pipeline)
        records = (await ann._core.query(query, pipelines.ItemRecords)).items
        assert [each.item for each in records if each.is_unlisted] == ["in/closed/c.old", "in/open/gone"]

    play(scenario)


def test_outputs_that_were_swapped_by_hand_are_stored_again(play):
    async def scenario(it):
        await it.put(a="1", b="2")
        await it.run(update=True)
        for source, target in (("a", "spare"), ("b", "a"), ("spare", "b")):
            await it.files.mv(f"/out/{source}", f"/out/{target}")
        a, b = await it.run(update=True)
        assert await it.contents() == {"a": a.id, "b": b.id}

    play(scenario)
