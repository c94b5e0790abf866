"""The cases in which a damaged member may not replace its data yet."""

import pytest
from msgspec.structs import replace

from raftos.consensus.base import Role
from raftos.errors import Busy, NoQuorum
from raftos.member.handlers.repair_permits import request_permit
from raftos.rpc.cluster import RequestRepair
from tests.unit.api.harness import run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "error"), [({"role": Role.FOLLOWER}, NoQuorum), ({"joining": ("id-n3",)}, Busy)]
)
def test_no_repair_is_permitted_by_a_deposed_leader_or_during_a_join(tmp_path, monkeypatch, change, error):
    async def scenario(api):
        request = RequestRepair("id-n2", rejoins=False)
        status = replace(api.consensus.status(), **change)
        with monkeypatch.context() as patch:
            patch.setattr(api.consensus, "status", lambda: status)
            with pytest.raises(error):
                await request_permit(api.member, request)
        assert await request_permit(api.member, request)

    run(tmp_path, scenario, names=["n1", "n2", "n3"])
