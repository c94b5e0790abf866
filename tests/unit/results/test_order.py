"""A folder ends as if its runs had finished in the order in which they listed their inputs."""

import pytest

from raftos.errors import InvalidInput
from tests.trees import write

pytestmark = pytest.mark.slow


def writing(**files):
    return lambda _task: files


def failing(_task):
    return None


@pytest.mark.parametrize("update", [False, True])
@pytest.mark.parametrize("how", ["late", "retry", "copy"])
def test_earlier_run_leaves_the_later_result_and_says_so(play, how, update):
    async def scenario(it):
        await it.put(a="monday")
        monday = (await it.submit()).id
        if how != "late":
            await it.finish(monday, failing)
        await it.put(a="tuesday")
        await it.run(update=update, outputs=writing(a="tuesday"))
        if how == "retry":
            await it.client.tasks.retry(monday)
        [task] = await it.finish(await it.copy(monday) if how == "copy" else monday, writing(a="monday"))
        assert task.state == "succeeded"
        assert task.output_note == "superseded"
        assert await it.contents() == {"a": "tuesday"}

    play(scenario)


def test_retry_of_a_flow_has_the_place_of_its_run(play):
    async def scenario(it):
        write({"flow.toml": '[steps.a]\nscript = "job.sh"\neach-file = "/in/*"\noutput-to = "/out"'})
        await it.put(a="monday")
        monday = await it.client.flows.submit("flow.toml")
        await it.finish(monday.steps[0].task, failing)
        tuesday = await it.client.flows.submit("flow.toml")
        await it.finish(tuesday.steps[0].task, writing(a="tuesday"))
        await it.finish((await it.client.flows.retry(monday.id)).steps[0].task, writing(a="monday"))
        assert await it.contents() == {"a": "tuesday"}
        origin = (await it.files.stat("/out/a")).origin
        assert (origin.kind, origin.name) == ("flow", "flow/a")
        assert (origin.input, origin.input_version) == ("/in/a", 1)

    play(scenario)


def test_run_that_is_overtaken_before_its_claim_lists_again(play, monkeypatch):
    from raftos.client.jobs import batches

    async def scenario(it):
        claim = batches._Run.claim

        async def overtaken(run, selection):
            monkeypatch.setattr(batches._Run, "claim", claim)
            await it.put(a="one")
            assert (await it.submit(update=True)).count == 0
            await claim(run, selection)

        await it.put(a="one")
        await it.run()
        await it.put(a="two")
        monkeypatch.setattr(batches._Run, "claim", overtaken)
        await it.run()
        assert (await it.files.stat("/out/a")).origin.input_version == 3

    play(scenario)


def test_earlier_run_stores_an_item_whose_input_the_later_one_no_longer_saw(play):
    async def scenario(it):
        await it.put(a="a", b="b")
        slow = await it.submit()
        await it.files.rm("/in/a")
        await it.run(update=True)
        await it.finish(slow.id)
        assert (await it.contents()).keys() == {"a", "b"}

    play(scenario)


@pytest.mark.parametrize("update", [False, True])
def test_own_results_are_no_inputs(play, update):
    async def scenario(it):
        await it.put(a="800")
        for _ in range(2):
            ran = await it.run(output_to="/in", update=update, outputs=writing(**{"a.small": "400"}))
            assert {task.item for task in ran} <= {"in/a", None}
        assert [task.item for task in await it.run(name="other", output_to="/next")] == ["in/a", "in/a.small"]

    play(scenario)


def test_result_in_place_is_not_processed_again_and_spares_a_newer_input(play):
    async def scenario(it):
        await it.put(a="800")
        await it.run(output_to="/in", outputs=writing(a="400"))
        with pytest.raises(InvalidInput, match="no stored file"):
            await it.submit(output_to="/in")
        await it.put(a="600")
        slow = await it.submit(output_to="/in")
        await it.put(a="1000")
        [task] = await it.finish(slow.id, writing(a="300"))
        assert task.output_note == "superseded"
        assert await it.contents("/in") == {"a": "1000"}

    play(scenario)


def test_step_comes_after_the_step_that_it_waits_for(play):
    async def scenario(it):
        step = 'script = "job.sh"\noutput-to = "/out"\n'
        write({"flow.toml": f'[steps.last]\n{step}after = ["first"]\n[steps.first]\n{step}'})
        run = await it.client.flows.submit("flow.toml")
        for name in ("first", "last"):
            await it.finish(next(each.task for each in run.steps if each.name == name), writing(report=name))
        assert await it.contents() == {"report": "last"}

    play(scenario)
