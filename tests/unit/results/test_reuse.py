"""`reuse` forgives new contents of the same script, and nothing else."""

import os

import pytest

from raftos.errors import InvalidInput
from tests.trees import write
from tests.unit.results.test_order import writing

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("folder", ["/out", None])]


def test_only_the_script_may_change_and_each_run_says_so(play, folder, caplog):
    async def scenario(it):
        await it.put(a="1", b="1")
        options = {"output_to": folder, "env": {"A": "1"}}
        await it.run(outputs=lambda task: {"a": "1"} if task.item == "in/a" else None, **options)
        write({"job.sh": "#!/bin/sh\ntrue\n"})
        for reused in (1, 2, 2):
            caplog.clear()
            job = await it.submit(reuse="job.sh", **options)
            await it.finish(job.id)
            assert job.reused == reused
            if folder:
                assert job.plan.counts["earlier_script"] == 1
            else:
                assert "1 of the reused tasks ran an earlier script" in caplog.text
        if folder:
            assert (await it.plan(**options)).due == ["in/a"]

    play(scenario)


@pytest.mark.parametrize(
    "change", ["argument", "variable", "input", "added input", "script", "project", "module"]
)
def test_any_other_change_runs_all_items(play, folder, change):
    async def scenario(it):
        write({"one/job.sh": "", "one/lib.sh": "", "one/data/x": "1", "one/other.sh": "", "two/data/x": "1"})
        write({"two/job.sh": "true", "two/lib.sh": ""})
        os.chdir("one")
        await it.put(a="1")
        options = {"output_to": folder, "env": {"A": "1"}, "inputs": ["data"], "name": "job"}
        if change == "module":
            options["project"] = "."
        await it.run(**options)
        edits = {"input": {"data/x": "2"}, "added input": {"data/y": "1"}, "module": {"lib.sh": "true"}}
        write(edits.get(change, {}))
        if change == "project":
            os.chdir("../two")
        options |= {"variable": {"env": {"A": "2"}}, "script": {"script": "other.sh"}}.get(change, {})
        arguments = ["200"] if change == "argument" else []
        assert (await it.submit(*arguments, reuse="job", **options)).reused == 0

    play(scenario)


def test_script_in_a_project_may_change(play, folder):
    async def scenario(it):
        await it.put(a="1")
        await it.run(output_to=folder, project=".")
        write({"job.sh": "#!/bin/sh\ntrue\n"})
        assert (await it.submit(output_to=folder, project=".", reuse="job.sh")).reused == 1

    play(scenario)


def test_job_of_another_user_is_not_reused(play, folder):
    async def scenario(it):
        await it.people.ann.files.put("/home/ann/a", b"1")
        [task] = await it.run(by=it.people.ann, each_file="/home/ann/*", output_to=folder and "/home/ann/out")
        with pytest.raises(InvalidInput, match="belongs to 'ann'"):
            await it.submit(each_file="/home/ann/*", output_to=folder, reuse=task.id.partition(".")[0])

    play(scenario)


def test_rerun_leaves_no_former_outputs(play, folder):
    async def scenario(it):
        await it.put(a="3")
        await it.run(output_to=folder, outputs=writing(one="old", two="old"))
        await it.put(a="1")
        [task] = await it.run(output_to=folder, reuse="job.sh", outputs=writing(one="new"))
        fetched = await it.client.jobs.fetch(task.id.partition(".")[0], "fetched")
        assert [path.name for path in fetched] == ["one"]
        assert await it.contents() == ({"one": "new"} if folder else {})

    play(scenario)
