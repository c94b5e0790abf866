"""The leader deletes old job files, except those that a stored job may need."""

import json
import time
from contextlib import asynccontextmanager, closing

import pytest

from raftos.agent.load_sampler import LoadSampler
from raftos.control import job_expiry
from raftos.control.job_expiry import DAY_MS, KEEP_MS, plan
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.state.domains.tasks import queries as task_queries
from tests.unit.api.harness import Api
from tests.unit.enabling import enabled
from tests.unit.state import conftest
from tests.unit.state.files import put

HASH = "a" * 64
feeders = conftest.feeders


async def test_only_old_unused_files_expire(tmp_path, monkeypatch):
    async def submit(manifest):
        return (await api.post("/v1/tasks/submit", {"spec": {"argv": ["raftos-job", manifest]}})).json["id"]

    async def left_after(time_ms):
        monkeypatch.setattr(job_expiry, "plan", lambda ask, read, now_ms: plan(ask, read, now_ms + time_ms))
        await Background(api.member, LoadSampler(), Scanner(api.member), {}).expire_job_files()
        return {
            path
            for path in kept | unused
            if (await api.get(f"/v1/files/stat?path=/.jobs/{path}")).status == 200
        }

    async with Api(tmp_path, keeps_files=True) as api:
        await api.hold_files()
        job = await submit(f"/.jobs/ann/pinned-{0:016}/{HASH}")
        unused = {f"ann/staged/{HASH}", "ann/runs/999/999/1/stdout"}
        kept = {
            f"o'neil/staged/{HASH}",
            f"ann/pinned-{0:016}/{HASH}",
            f"ann/runs/{job}/x",
            "ann/staged/notes",
            "file",
        }
        for number, domain, more in ((1, "services", {}), (2, "triggers", {"source": {"alarm": "DOWN"}})):
            kept.add(path := f"ann/pinned-{number:016}/{HASH}")
            await api.post(
                f"/v1/{domain}/put", {"name": "a", "spec": {"argv": ["raftos-job", f"/.jobs/{path}"]}, **more}
            )
        unused.add(f"ann/pinned-{3:016}/{HASH}")
        for path in kept | unused:
            assert (await api.request("PUT", f"/v1/files/content/.jobs/{path}", b"x")).status == 200
        await submit(f"/.jobs/o'neil/staged/{HASH}")
        assert await left_after(KEEP_MS // 2) == kept | unused
        assert await left_after(2 * KEEP_MS) == kept
        await left_after(2 * KEEP_MS)
        assert (await api.get(f"/v1/files/stat?path=/.jobs/ann/pinned-{3:016}")).status == 404


class Ann:
    """One user's files and jobs, on a cluster whose clock the test advances."""

    def __init__(self, api, monkeypatch):
        self.api, self.paths, self.ahead_ms = api, set(), 0
        monkeypatch.setattr(api.consensus, "_stamp_ms", lambda: int(time.time() * 1000) + self.ahead_ms)

    async def write(self, *paths):
        self.paths.update(paths)
        for path in paths:
            assert (await self.api.request("PUT", f"/v1/files/content/.jobs/ann/{path}", b"x")).status == 200

    async def submit(self, env=None, **more):
        spec = {"argv": ["raftos-job", f"/.jobs/ann/{SCRIPT}"], "env": env or {}}
        return (await self.api.post("/v1/tasks/submit", {"spec": spec, **more})).json["id"]

    async def end(self, job):
        assert (await self.api.post("/v1/tasks/cancel", {"id": job})).status == 200

    async def exists(self, path):
        return (await self.api.get(f"/v1/files/stat?path=/.jobs/ann{path}")).status == 200

    async def left_after(self, days):
        """Each day has a round of expiry, and then loses the tasks that have expired."""
        member = self.api.member
        for _ in range(days):
            self.ahead_ms += DAY_MS
            await Background(member, LoadSampler(), Scanner(member), {}).expire_job_files()
            now_ms = self.api.consensus.cluster_time_ms()
            for command in member.read_now(lambda db, now_ms=now_ms: task_queries.due(db, now_ms)):
                await member.submit_own(command, 1e9)
        return {path for path in self.paths if await self.exists(f"/{path}")}


SCRIPT, LATER, FLOW = (f"staged/{each * 64}" for each in "abc")


@asynccontextmanager
async def cluster(tmp_path, monkeypatch):
    async with Api(tmp_path, keeps_files=True) as api:
        await api.hold_files()
        yield Ann(api, monkeypatch)


@pytest.mark.parametrize("path", [SCRIPT, f"pinned-{0:016}/{HASH}"])
async def test_file_staged_again_survives_an_outdated_plan(tmp_path, monkeypatch, path):
    staged_again = []

    async def outdated(ask, read, now_ms):
        async for batch in plan(ask, read, now_ms + 2 * KEEP_MS):
            if not staged_again:
                moved = await ann.api.post("/v1/files/move", {"path": f"/.jobs/ann/{path}", "to": "/away"})
                assert moved.status == 200
                await ann.write(path)
                staged_again.append(path)
                yield batch

    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(path)
        monkeypatch.setattr(job_expiry, "plan", outdated)
        assert await ann.left_after(1) == {path}
        assert staged_again


@pytest.mark.slow
async def test_copy_of_output_expires_with_its_task(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch) as ann:
        job = await ann.submit()
        await ann.write(f"logs/{job}/{job}-1/{1:015}", "logs/notes/a")
        assert await ann.left_after(9) == ann.paths
        await ann.end(job)
        assert await ann.left_after(6) == ann.paths
        assert await ann.left_after(2) == {"logs/notes/a"}


@pytest.mark.slow
async def test_empty_folder_of_copies_expires(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.api.post("/v1/files/mkdir", {"path": "/.jobs/ann/logs", "keep_ms": 0})
        assert await ann.exists("/logs")
        await ann.left_after(1)
        assert not await ann.exists("")


@pytest.mark.parametrize("count", [None, 3])
@pytest.mark.slow
async def test_long_job_keeps_its_files_for_a_week_after_its_end(tmp_path, monkeypatch, count):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(SCRIPT)
        job = await ann.submit(count=count)
        await ann.write(f"runs/{job}/{job}/1/checkpoint/a")
        assert await ann.left_after(9) == ann.paths
        await ann.end(job)
        assert await ann.left_after(6) == ann.paths
        assert await ann.left_after(2) == set()
        assert not await ann.exists("")


@pytest.mark.parametrize("job", [999, 1_940_000_000_000, 9_999_999_999_999])
@pytest.mark.slow
async def test_outputs_are_as_old_as_their_newest_file(tmp_path, monkeypatch, job):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(f"runs/{job}/1/checkpoint/a")
        await ann.left_after(5)
        await ann.write(f"runs/{job}/1/output/model")
        assert await ann.left_after(6) == ann.paths
        assert await ann.left_after(2) == set()


@pytest.mark.slow
async def test_forgotten_job_holds_only_its_own_files(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(SCRIPT, "runs/1/1/1/stdout")
        await ann.submit()
        await ann.write(LATER, "runs/999/999/1/stdout")
        await ann.left_after(3)
        path = f"/.jobs/ann/{SCRIPT}"  # A later job reuses the script.
        assert (await ann.api.post("/v1/files/copy", {"path": path, "to": path})).status == 200
        assert await ann.left_after(9) == {SCRIPT}


@pytest.mark.parametrize("later", [{"key": f"flow/{'c' * 64}/b/0"}, {"name": f"flow-{'c' * 16}"}])
@pytest.mark.slow
async def test_step_that_is_submitted_late_holds_the_files_of_its_flow(tmp_path, monkeypatch, later):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(SCRIPT, FLOW)
        first = await ann.submit(key=f"flow/{'c' * 64}/a/0")
        await ann.write(f"runs/{first}/{first}/1/result.json", LATER)  # The list of a reused step.
        assert await ann.left_after(9) == ann.paths
        await ann.end(first)
        second, needed = await ann.submit(**later), set(ann.paths)
        await ann.write("runs/999/999/1/stdout")
        assert await ann.left_after(10) == needed
        await ann.end(second)
        assert await ann.left_after(6) == needed
        assert await ann.left_after(2) == set()


@pytest.mark.slow
async def test_waiting_step_holds_reused_outputs_of_any_age(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(SCRIPT)
        old = await ann.submit()
        await ann.write(f"runs/{old}/{old}/1/result.json")
        await ann.left_after(9)
        await ann.end(old)
        await ann.write(SCRIPT, FLOW)
        after = json.dumps({"a": [None, None, "d" * 64]}, separators=(",", ":"))
        await ann.submit({"RAFTOS_FLOW_AFTER": after}, key=f"flow/{'c' * 64}/b/0")
        assert await ann.left_after(9) == ann.paths


async def test_empty_folder_keeps_its_policy(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch) as ann:
        await ann.write(SCRIPT)
        policy = {"path": "/.jobs/ann", "quota_bytes": 1000}
        assert (await ann.api.post("/v1/files/set", policy)).status == 200
        assert await ann.left_after(9) == set()
        assert await ann.exists("")


@pytest.mark.parametrize("jump_days", [365, -365])
async def test_wrong_wall_clock_expires_nothing_early(feeders, jump_days):
    async def query(request):
        return feeder.ask(request)

    async def read(function):
        with closing(feeder.machine.reader()) as reader:
            return reader.at_once(function)

    async def expired_after(days):
        feeder.now_ms += days * DAY_MS
        put(feeder, "/tick", "t")
        return [each.path async for batch in plan(query, read, feeder.now_ms) for each in batch]

    feeder = feeders()
    enabled(feeder.machine)
    feeder.ahead_ms = min(0, jump_days) * DAY_MS
    put(feeder, "/.jobs/ann/runs/999/out", "a")
    feeder.ahead_ms = max(0, jump_days) * DAY_MS
    assert await expired_after(1) == []
    assert await expired_after(7) == ["/.jobs/ann/runs/999"]
