"""A result names its origin for as long as it exists, and its arguments only to those who see the work."""

import hashlib

import msgspec
import pytest

from raftos.launcher import layout
from raftos.state.domains import tasks
from raftos_cli.fs.origins import origin_facts, origin_line
from tests.unit.api.harness import advancing
from tests.unit.results.worker import NODE

pytestmark = pytest.mark.slow


def test_origin_outlives_its_job_and_follows_only_its_content(play, monkeypatch):
    advance = advancing(monkeypatch)

    async def scenario(it):
        await it.put(a="1")
        await it.put(a="2")
        [task] = await it.run("200", env={"PIN": "1234"})
        origin = (await it.files.stat("/out/a")).origin
        assert origin_facts(origin) | {"made": ""} == {
            "made by": f"job job.sh of {task.owner}, task {task.id}",
            "made": "",
            "command": "/bin/sh ./job.sh '{}' 200",
            "script": hashlib.sha256(b"#!/bin/sh\n").hexdigest(),
            "input": "/in/a (version 2)",
        }
        assert b"1234" not in msgspec.json.encode(origin)
        await it.files.rm("/.jobs", recursive=True)
        advance(40)
        await it.client.kv.put("tick", "")
        await it.settle()
        await it.files.mv("/out/a", "/moved")
        await it.files.cp("/moved", "/copy")
        await it.files.put("/moved", b"edited")
        assert (await it.files.stat("/copy")).origin == origin
        assert [each.origin for each in await it.files.log("/moved")] == [None, origin]
        assert "/in/a (version 2)" in origin_line(origin)

        for path in ("/moved", "/copy"):
            await it.files.rm(path)
            await it.files.purge(path)
        runs = it.people.api.member.read_now(lambda db: db.execute("SELECT * FROM result_runs").fetchall())
        assert runs == []

    play(scenario)


def test_job_gives_no_origin_to_a_file_that_it_has_only_copied(play):
    async def scenario(it):
        await it.put(a="1")
        task = await it.client.tasks.show(f"{(await it.submit()).id}.1")
        number = tasks.task_of(task.id)
        await it.own(tasks.Assign(1, (tasks.Assignment(NODE, (number,), start=True),)))
        await it.files.cp("/in/a", f"{layout.task_folder(task.job.root, task.id)}/1/output/a")
        await it.own(tasks.Finish((tasks.Ending(NODE, number, 1, 0),)))
        assert (await it.files.stat("/out/a")).origin.task == task.id
        assert (await it.files.stat("/in/a")).origin is None

    play(scenario)
