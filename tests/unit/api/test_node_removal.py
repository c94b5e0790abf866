"""A member rejects the removal of a node with volumes, whatever client requests it."""

import pytest
from msgspec.structs import replace

from raftos.state.domains import agents
from raftos.state.domains.services import PutService
from raftos.state.domains.tasks import Spec
from raftos.state.domains.volumes import domain as volumes
from tests.unit.api.credentials import agreed, status_of
from tests.unit.api.harness import run
from tests.unit.api.restricted import client_of


@pytest.fixture
def volume_on(monkeypatch):
    """Return a function that creates a volume on a node, in place of the scheduler."""
    save = volumes.save

    async def place(api, node):
        monkeypatch.setattr(volumes, "save", lambda db, new: save(db, replace(new, state="ready", node=node)))
        await agreed(api, PutService("db", Spec(("true",)), volumes={"data": ""}))

    return place


def test_member_with_a_volume_is_removed_only_by_force(tmp_path, volume_on):
    async def scenario(api):
        await volume_on(api, "n3")
        for target in ("n3", "id-n3"):
            rejected = await api.post("/v1/cluster/remove", {"target": target})
            assert rejected.code == "conflict"
            assert b"raftos volume move" in rejected.body
        assert len((await api.get("/v1/cluster/members")).json["items"]) == 3
        assert (await api.post("/v1/cluster/remove", {"target": "n3", "force": True})).status == 200

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_agent_with_a_volume_keeps_its_token_unless_forced(tmp_path, volume_on):
    async def scenario(api):
        await volume_on(api, "worker")
        token = (await api.post("/v1/agents/enroll", {"id": "m1"})).json["token"]
        await agreed(api, agents.Register(1, "m1", "worker"))
        await agreed(api, agents.Mark(1, "worker", "down"))
        rejected = await api.post("/v1/agents/forget", {"name": "worker"})
        assert rejected.code == "conflict"
        assert b"raftos volume move" in rejected.body
        assert await status_of(api, f"Bearer {token}", "/v1/status") == 200
        async with client_of(api) as admin:
            await admin.machines.forget("worker", force=True)
            assert await admin.machines.list() == []

    run(tmp_path, scenario)
