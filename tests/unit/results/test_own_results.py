"""A pipeline whose folder is among its inputs neither feeds on its results, nor mistakes an input for one."""

import pytest

from raftos.errors import InvalidInput
from tests.trees import write
from tests.unit.results.test_order import writing

pytestmark = pytest.mark.slow


def test_original_that_replaces_its_result_runs_again(play):
    async def scenario(it):
        for _ in range(2):
            await it.put(a="800")
            await it.run(output_to="/in", update=True, outputs=writing(a="400"))
            assert await it.contents("/in") == {"a": "400"}

    play(scenario)


@pytest.mark.parametrize("how", ["move", "move folder", "delete", "copy of the job"])
def test_result_spares_an_input_that_has_taken_the_place_of_its_own(play, how):
    async def scenario(it):
        await it.put(a="800")
        slow = (await it.submit(output_to="/in")).id
        if how == "move":
            await it.files.put("/new", b"1000")
            await it.files.mv("/in/a", "/old")
            await it.files.mv("/new", "/in/a")
        elif how == "move folder":
            await it.files.mv("/in", "/old")
        elif how == "delete":
            await it.files.rm("/in/a")
            await it.files.purge("/in/a")
        else:
            await it.client.tasks.cancel(slow)
            slow = await it.copy(slow)
        if how != "move":
            await it.put(a="1000")
        [task] = await it.finish(slow, writing(a="400"))
        assert await it.contents("/in") == {"a": "1000"}
        assert task.output_note == "superseded"

    play(scenario)


def test_update_takes_no_result_of_its_script_under_another_name_as_an_input(play):
    async def scenario(it):
        await it.put(a="800")
        await it.run(output_to="/in", outputs=writing(**{"a.small": "400"}))
        assert (await it.plan(output_to="/in", name="watcher")).due == ["in/a"]
        write({"next.sh": "#!/bin/sh\ntrue\n"})
        assert (await it.plan(output_to="/in", script="next.sh")).due == ["in/a", "in/a.small"]

    play(scenario)


def test_run_says_that_it_leaves_its_own_results_out(play, caplog):
    async def scenario(it):
        await it.put(a="1")
        await it.run("split", output_to="/in", outputs=writing(**{"a.part": "1"}))
        with pytest.raises(InvalidInput, match=r"own results.*--name"):
            await it.submit("convert", each_file="/in/*.part", output_to="/in")
        await it.put(**{"b.part": "1"})
        assert (await it.submit("convert", each_file="/in/*.part", output_to="/in")).count == 1
        assert "'in/a.part'" in caplog.text

    play(scenario)


def test_update_is_rejected_if_all_tasks_would_read_its_folder(play):
    async def scenario(it):
        await it.put(a="1")
        options = {"each_file": "/in/*", "inputs": ["raftos:///in"], "output_to": "/in/out"}
        with pytest.raises(InvalidInput, match="--exclude"):
            await it.submit(update=True, **options)
        with pytest.raises(InvalidInput, match="--exclude"):
            await it.client.triggers.add("thumbs", ["{}"], script="job.sh", watch=True, **options)
        await it.run(update=True, exclude=["out"], **options)
        assert (await it.plan(exclude=["out"], **options)).due == []

    play(scenario)


@pytest.mark.parametrize(
    ("names", "state"),
    [(["a"], "replaced_input"), (["a", "a.small"], "replaced_input"), (["a.small"], "current")],
)
def test_update_in_place_does_not_report_its_input_as_gone(play, names, state):
    async def scenario(it):
        await it.files.mkdir("/in")
        await it.put(a="800")
        await it.run(output_to="/in", update=True, outputs=writing(**dict.fromkeys(names, "400")))
        for _ in range(2):
            job = await it.submit(output_to="/in", update=True)
            assert job.plan.counts == {state: 1}
        await it.files.rm("/in/a")
        assert (await it.plan(output_to="/in")).counts == {"no_input": 1}

    play(scenario)
