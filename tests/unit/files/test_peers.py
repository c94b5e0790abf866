"""A member verifies the chunks that it reads from other members."""

import time

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftos.chunks.content import Damaged, name_of
from raftos.levels import LEVEL
from raftos.rpc.base import MEMBER
from raftos.state.domains import members
from tests.unit.api.harness import Api


async def test_chunk_with_the_wrong_hash_is_rejected(tmp_path):
    async def respond(_request):
        return web.Response(body=b"sent")

    async with RawTestServer(respond) as peer, Api(tmp_path, keeps_files=True) as api:
        register = members.Register("id-n2", "n2", f"http://127.0.0.1:{peer.port}", "", "0.1.0", LEVEL)
        await api.member.submit(MEMBER, [(None, register)], time.monotonic() + 30)
        buffer = memoryview(bytearray(100))
        assert await api.files.peers.read("id-n2", name_of(b"sent"), buffer) == b"sent"
        with pytest.raises(Damaged, match="id-n2"):
            await api.files.peers.read("id-n2", name_of(b"requested"), buffer)
