"""The leader deletes what lifecycle rules expire, and nothing else."""

import time

import pytest

from raftos.agent.load_sampler import LoadSampler
from raftos.consensus import memory
from raftos.errors import Conflict
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.state.command import encode_entry, encode_request, new_request_id
from raftos.state.domains import files
from tests.unit.api.harness import Api

RULES = [
    {"id": "logs", "prefix": "logs/", "days": 2, "abort_days": 1},
    {"id": "partial name", "prefix": "tmp-", "days": 2},
    {"id": "off", "prefix": "", "days": 1, "abort_days": 1, "enabled": False},
]
EXPIRING = {"b/logs/a", "b/logs/deep/a", "b/tmp-1", "b/tmp-dir/a"}
OUTSIDE = {"b/logs-old/a", "b/logs.txt", "b/other/logs/a", "b/tmp", "b2/logs/a", "logs/a"}


async def put(api, *paths):
    for path in paths:
        assert (await api.request("PUT", f"/v1/files/content/{path}", path.encode())).status < 300


async def stored(api):
    return {each["name"] for each in (await api.get("/v1/files/walk")).json["items"] if each["version"]}


async def prepare(api):
    await api.hold_files()
    await put(api, *EXPIRING, *OUTSIDE)
    assert (await api.post("/v1/files/set_rules", {"path": "/b", "lifecycle": RULES})).status == 200


def advance(api, days):
    now_ms = api.machine.time_ms + int(days * files.DAY_MS)
    api.cluster.commit([encode_request(new_request_id(now_ms), files.Mkdir("/b"))], now_ms)


async def test_only_old_files_and_uploads_under_a_prefix_expire(tmp_path):
    async with Api(tmp_path, keeps_files=True) as api:
        await prepare(api)
        await api.post("/v1/files/mkdir", {"path": "/b/logs/empty"})
        for number, path in enumerate(("/b/logs/big", "/b/logs-old/big")):
            await api.post("/v1/files/begin", {"upload": f"{number:016}", "path": path})
        expire = Background(api.member, LoadSampler(), Scanner(api.member), {}).expire_objects
        advance(api, 1)
        await expire()
        assert await stored(api) == EXPIRING | OUTSIDE
        advance(api, 2)
        await put(api, "b/logs/new")
        await expire()
        assert await stored(api) == OUTSIDE | {"b/logs/new"}
        uploads = (await api.get("/v1/files/uploads")).json["items"]
        assert [each["path"] for each in uploads] == ["/b/logs-old/big"]
        assert (await api.post("/v1/files/restore", {"path": "/b/logs/a"})).status == 200
        api.machine.check()


async def test_outdated_or_early_plan_deletes_nothing(tmp_path):
    async def rejected(path):
        with pytest.raises(Conflict):
            await api.member.submit_own(files.ExpireFile(path), time.monotonic() + 10)

    async with Api(tmp_path, keeps_files=True) as api:
        await prepare(api)
        await rejected("/b/logs/a")  # The leader's wall clock may be wrong.
        advance(api, 3)
        await put(api, "b/logs/a")
        for path in ("/b/logs/a", "/b/logs/deep", "/b/logs-old/a", "/b2/logs/a", "/b"):
            await rejected(path)
        await api.post("/v1/files/set_rules", {"path": "/b", "lifecycle": []})
        await rejected("/b/tmp-1")
        assert await stored(api) == EXPIRING | OUTSIDE


@pytest.mark.parametrize("jump_days", [400, -400])
async def test_wall_clock_jump_changes_no_age(tmp_path, monkeypatch, jump_days):
    async def write(name):
        await put(api, f"b/logs/{name}")
        await api.post("/v1/files/begin", {"upload": f"{name:16}", "path": f"/b/logs/{name}"})

    async def left_after(days, ahead_days):
        ahead_ms = ahead_days * files.DAY_MS
        monkeypatch.setattr(memory, "encode_entry", lambda ms, all_: encode_entry(ms, all_, ms + ahead_ms))
        advance(api, days)
        assert api.machine.ahead_ms == ahead_ms
        await Background(api.member, LoadSampler(), Scanner(api.member), {}).expire_objects()
        return len(await stored(api)), len((await api.get("/v1/files/uploads")).json["items"])

    async with Api(tmp_path, keeps_files=True) as api:
        await api.hold_files()
        await write("before")
        await api.post("/v1/files/set_rules", {"path": "/b", "lifecycle": RULES})
        assert await left_after(0.1, jump_days) == (1, 1)
        await write("during")
        assert await left_after(0.1, 0) == (2, 2)
        assert await left_after(3, 0) == (0, 0)
