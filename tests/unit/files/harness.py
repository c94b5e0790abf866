"""Connects a client to one member with files, and reports lost contents and held buffers."""

from raftos.client import AsyncClient
from tests.unit.api import file_server
from tests.unit.api.harness import TOKEN


def run(directory, scenario):
    async def connected(api):
        endpoint = f"http://127.0.0.1:{api.port}"
        await api.member.register()
        async with AsyncClient([endpoint], token=TOKEN) as client:
            await scenario(api, client.files)

    file_server.run(directory, connected)


async def lost(fs):
    return [(each.path, each.version, each.state) for each in (await fs.fsck()).lost]


def held(api):
    """Buffers in use, and open spool files."""
    return sum(pool.in_use for pool in api.files.store.pools.values()), api.files.store.open_spools
