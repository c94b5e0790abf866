"""A job without `--access` knows the endpoints but has no token, and its errors name that option."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftos.client import AsyncClient
from raftos.errors import InvalidInput, Unauthorized
from tests.unit.client.test_trust import OWN, hosting

pytestmark = pytest.mark.timeout(20)


@pytest.fixture(params=[True, False])
def is_task(request, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path))
    monkeypatch.setenv("RAFTOS_TASK_ID", "7" if request.param else "")
    return request.param


async def failure(endpoint, kind):
    async with AsyncClient(endpoints=[endpoint]) as client:
        with pytest.raises(kind) as caught:
            await client.kv.get("a")
    return caught.value.message


def test_with_tls(is_task):
    async def scenario():
        async with hosting(OWN) as host:
            return await failure(host.endpoint, InvalidInput)

    assert ("--access user" in asyncio.run(scenario())) == is_task


def test_without_tls(is_task):
    async def reject(_request):
        error = {"code": "unauthorized", "message": "send a token of this cluster: ...", "retryable": False}
        return web.json_response({"error": error}, status=401)

    async def scenario():
        async with RawTestServer(reject) as server:
            return await failure(f"http://127.0.0.1:{server.port}", Unauthorized)

    assert ("--access user" in asyncio.run(scenario())) == is_task
