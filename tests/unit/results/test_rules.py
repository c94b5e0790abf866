"""The main rules of a folder of results. Planted bugs need these tests, so they are not marked `slow`."""

import msgspec
import pytest

from raftos.errors import Denied
from raftos.state.domains import files
from raftos.state.domains.tasks import pipeline_types
from raftos.state.domains.tasks.result_types import ListResults
from tests.unit.results.test_order import writing


def test_order_holds_between_jobs_without_items_and_of_other_names(play):
    async def scenario(it):
        first = await it.submit(each_file=None, name="nightly")
        await it.run(each_file=None, name="arrival", outputs=writing(total="7"))
        await it.finish(first.id, writing(total="4400", other="kept"))
        assert await it.contents() == {"total": "7", "other": "kept"}

    play(scenario)


def test_slow_run_does_not_replace_what_a_later_update_has_kept(play):
    async def scenario(it):
        await it.put(a="one")
        await it.run(outputs=writing(a="one"))
        await it.put(a="two")
        slow = await it.submit()
        await it.put(a="one")
        assert (await it.submit(update=True)).count == 0
        [task] = await it.finish(slow.id, writing(a="two"))
        assert task.output_note == "superseded"
        assert await it.contents() == {"a": "one"}

    play(scenario)


def test_former_output_that_was_edited_stays(play):
    async def scenario(it):
        await it.put(a="1")
        await it.run(outputs=writing(x="old", y="old"))
        await it.files.put("/out/y", b"mine")
        await it.run("2", update=True, outputs=writing(z="new"))
        assert await it.contents() == {"y": "mine", "z": "new"}

    play(scenario)


def test_only_those_who_see_the_work_see_its_arguments_and_input(play):
    async def scenario(it):
        people = it.people
        await people.ann.files.put("/lab/in/merger.txt", b"1")
        options = {"each_file": "/lab/in/*", "output_to": "/lab/out", "team": "lab"}
        await it.run("confidential", by=people.ann, outputs=lambda _task: {"a": "x"}, **options)
        await it.client.access.set_policy("public", read=["files:/lab/out"])
        await it.client.access.attach_policy("public", "user:eve")
        assert (await people.rex.files.stat("/lab/out/a")).origin.input == "/lab/in/merger.txt"
        seen = [
            await people.eve.files.stat("/lab/out/a"),
            await people.eve.files.log("/lab/out/a"),
            await people.eve._core.query(files.Open("/lab/out/a"), dict),
            await people.eve._core.query(files.Walk("/lab/out"), dict),
        ]
        assert seen[0].origin.owner == "lab"
        for private in (b"merger", b"confidential"):
            assert private not in msgspec.json.encode(seen)

    play(scenario)


@pytest.mark.parametrize("exists", [False, True])
def test_states_of_items_do_not_reveal_whether_an_unreadable_file_exists(play, exists):
    async def scenario(it):
        if exists:
            await it.files.put("/home/bob/salary", b"1")
        core = it.people.eve._core
        own = pipeline_types.Pipeline("/home/eve/out", "job", "user:eve")
        began = await core.command(pipeline_types.BeginRun(own), dict)
        claim = pipeline_types.ItemClaim("home/bob/salary", version=1, content=1)
        recipe = pipeline_types.SharedRecipe()
        await core.command(pipeline_types.ClaimItems(own, began["as_of"], recipe, (claim,)), dict)
        with pytest.raises(Denied, match="files:/home/bob/salary"):
            await core.query(ListResults(own), dict)

    play(scenario)
