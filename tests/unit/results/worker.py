"""Plays the node of an in-memory cluster: it stores the outputs that a test names, and reports the end."""

import math
from contextlib import suppress

from raftos.errors import NotFound
from raftos.launcher import layout
from raftos.state.domains import agents, tasks
from raftos.state.domains.tasks.list_types import GetDefinition, TaskDefinition

NODE = "a"


def named_after_item(task):
    return {task.item.rpartition("/")[2]: task.id}


class Worker:
    def __init__(self, people):
        self.people = people
        self.client = people.admin
        self.files = people.admin.files

    async def own(self, command):
        await self.people.api.member.submit_own(command, math.inf)

    async def register(self):
        await self.own(
            agents.Register(1, NODE, NODE, labels={agents.ISOLATED: "yes", layout.CLI_LABEL: "yes"})
        )

    async def put(self, **contents):
        for name, text in contents.items():
            await self.files.put(f"/in/{name}", text.encode())

    async def submit(self, *arguments, script="job.sh", by=None, **options):
        options = {"each_file": "/in/*", "output_to": "/out", **options}
        return await (by or self.client).jobs.submit(script, ["{}", *arguments], **options)

    async def plan(self, *arguments, script="job.sh", **options):
        options = {"each_file": "/in/*", "output_to": "/out", **options}
        return await self.client.jobs.plan(script, ["{}", *arguments], **options)

    async def run(self, *arguments, outputs=named_after_item, **options):
        """Submit a job and finish it. Returns its ended tasks."""
        return await self.finish((await self.submit(*arguments, **options)).id, outputs)

    async def finish(self, job, outputs=named_after_item):
        """End a job's pending tasks. `outputs` returns a task's files by name, or None to fail it."""
        pending = [each.id async for each in self.client.tasks.list(submission=job, state="pending")]
        for name in sorted(pending, key=tasks.task_of):
            number = tasks.task_of(name)
            await self.own(tasks.Assign(1, (tasks.Assignment(NODE, (number,), start=True),)))
            task = await self.client.tasks.show(name)
            made = {} if task.command == ("true",) else outputs(task)
            folder = f"{layout.task_folder(task.job.root, name)}/{task.attempt}/output"
            for path, text in (made or {}).items():
                await self.files.put(f"{folder}/{path}", text.encode())
            await self.own(tasks.Finish((tasks.Ending(NODE, number, task.attempt, int(made is None)),)))
        return await self.client.tasks.show_many(sorted(pending, key=tasks.task_of))

    async def copy(self, job):
        """Submit a job's definition again, with its old inputs."""
        found = await self.client._core.query(GetDefinition(job), TaskDefinition)
        command = tasks.Submit(found.spec, items=tuple(found.items))
        return (await self.client._core.command(command, tasks.Submitted)).id

    async def contents(self, folder="/out"):
        found = {}
        with suppress(NotFound):
            async for entry in self.files.ls(folder):
                path = f"{folder}/{entry.name}"
                if entry.kind == "file":
                    found[entry.name] = (await self.files.cat(path)).decode()
                else:
                    found |= {
                        f"{entry.name}/{name}": text for name, text in (await self.contents(path)).items()
                    }
        return found

    async def settle(self):
        """Apply what the leader would, as time passes."""
        while commands := await self.people.api.member.reads.due(self.people.api.machine.time_ms):
            for command in commands:
                await self.own(command)
