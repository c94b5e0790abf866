"""Which writes a member rejects while disks are full."""

from raftos.errors import NoSpace
from raftos.rpc.base import HOLDER
from raftos.state.command import new_request_id
from raftos.state.domains import kv
from tests.unit.api.harness import Api


async def test_only_new_growing_writes_are_rejected_without_a_majority_with_space(tmp_path):
    async with Api(tmp_path, names=["n1", "n2", "n3"]) as api:
        first = new_request_id(api.consensus.cluster_time_ms()), kv.Put("a", b"1")

        async def rejected(*writes):
            return [isinstance(each, NoSpace) for each in await api.member.submit(HOLDER, writes, 2.0**40)]

        await api.member.disk_guard.receive("id-n2", b"full")
        assert await rejected(first) == [False]
        api.cluster.cut("id-n3")
        assert await rejected(first, (None, kv.Put("b", b"")), (None, kv.Delete("a"))) == [False, True, False]
        await api.member.disk_guard.receive("id-n2", b"")
        assert await rejected((None, kv.Put("b", b""))) == [False]
