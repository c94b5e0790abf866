"""Runs that overlap, fail and are repeated leave the folder that they would have left one after another."""

import random
from contextlib import suppress

import pytest

from raftos.errors import Conflict
from tests.trees import write

pytestmark = pytest.mark.slow

STEPS = 30


def outputs_of(item, inputs, edition, argument):
    """An input has the number of its outputs."""
    name = item.rpartition("/")[2]
    return {f"{name}/{argument}{part}": f"{edition} {inputs[name]}" for part in range(int(inputs[name]))}


class History:
    def __init__(self, worker, seed, modes):
        self.worker = worker
        self.random = random.Random(seed)
        self.modes = modes
        self.inputs = {}
        self.edition = "p"
        self.argument = "x"
        self.recipes = {}
        """What each job was submitted with, in the order of the listings."""
        self.waiting = []
        self.ended = []

    async def edit_input(self):
        name = self.random.choice("abc")
        self.inputs[name] = self.random.choice("012")
        await self.worker.put(**{name: self.inputs[name]})

    async def edit_recipe(self):
        self.edition = self.random.choice("pq")
        self.argument = self.random.choice("xxy")

    async def submit(self, mode=None):
        write({"job.sh": f"# {self.edition}"})
        job = await self.worker.submit(
            self.argument, update=(mode or self.random.choice(self.modes)) == "update"
        )
        self.recipes[job.id] = (dict(self.inputs), self.edition, self.argument)
        self.waiting.append(job.id)
        return job

    async def end(self, job=None, failures=0.0):
        def outputs(task):
            return None if self.random.random() < failures else outputs_of(task.item, *self.recipes[job])

        if self.waiting:
            job = job or self.random.choice(self.waiting)
            await self.worker.finish(job, outputs)
            self.waiting.remove(job)
            self.ended.append(job)

    async def fail(self):
        await self.end(failures=0.6)

    async def cancel(self):
        if self.waiting:
            job = self.random.choice(self.waiting)
            await self.worker.client.tasks.cancel(job)
            await self.worker.settle()
            await self.end(job)

    async def retry(self, job=None):
        if self.ended:
            job = job or self.random.choice(self.ended)
            with suppress(Conflict):
                await self.worker.client.tasks.retry(job)
                self.ended.remove(job)
                self.waiting.append(job)

    async def copy(self):
        if self.ended:
            original = self.random.choice(self.ended)
            job = await self.worker.copy(original)
            self.recipes[job] = self.recipes[original]
            self.waiting.append(job)

    async def play(self, *more):
        await self.edit_input()
        edits = [self.edit_input, self.edit_input, self.edit_recipe]
        steps = [*edits, self.submit, self.submit, self.end, self.fail, self.cancel, self.retry, *more]
        for step in self.random.choices(steps, k=STEPS):
            await step()

    async def finish_all(self):
        for job in list(self.ended):
            await self.retry(job)
        while self.waiting:
            await self.end()


def folder_of(recipe):
    return {name: text for item in recipe[0] for name, text in outputs_of(item, *recipe).items()}


@pytest.mark.parametrize("seed", range(8))
def test_last_update_leaves_the_folder_of_a_fresh_run(play, seed):
    async def scenario(worker):
        history = History(worker, seed, ["plain", "update"])
        await history.play(history.copy)
        last = await history.submit("update")
        await history.finish_all()
        assert await worker.contents() == folder_of(history.recipes[last.id])
        assert (await history.submit("update")).count == 0

    play(scenario)


@pytest.mark.parametrize("seed", range(4))
def test_plain_runs_end_as_if_in_order(play, seed):
    async def scenario(worker):
        history = History(worker, seed, ["plain"])
        await history.play()
        await history.finish_all()
        expected = {}
        for recipe in history.recipes.values():
            expected |= folder_of(recipe)
        assert await worker.contents() == expected

    play(scenario)
