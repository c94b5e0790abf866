"""The leader deletes old job files, except those that a stored job may need."""

from raftos.agent.load_sampler import LoadSampler
from raftos.control import job_expiry
from raftos.control.job_expiry import KEEP_MS, plan
from raftos.node.background import Background
from tests.unit.api.harness import Api

HASH = "a" * 64


async def test_only_old_unused_files_expire(tmp_path, monkeypatch):
    async def submit(manifest):
        return (await api.post("/v1/tasks/submit", {"spec": {"argv": ["raftos-job", manifest]}})).json["id"]

    async def left_after(time_ms):
        monkeypatch.setattr(job_expiry, "plan", lambda ask, now_ms, used: plan(ask, now_ms + time_ms, used))
        await Background(api.member, LoadSampler()).expire_job_files()
        return {
            path
            for path in kept | unused
            if (await api.get(f"/v1/files/stat?path=/.jobs/{path}")).status == 200
        }

    async with Api(tmp_path, keeps_files=True) as api:
        await api.hold_files()
        await submit(f"/.jobs/o'neil/staged/{HASH}")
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
        assert await left_after(KEEP_MS // 2) == kept | unused
        assert await left_after(2 * KEEP_MS) == kept
        await left_after(2 * KEEP_MS)
        assert (await api.get(f"/v1/files/stat?path=/.jobs/ann/pinned-{3:016}")).status == 404
