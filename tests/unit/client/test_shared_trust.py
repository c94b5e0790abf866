"""The clients of one process share what they learn about their cluster's CAs."""

import asyncio
import os
from contextlib import asynccontextmanager, closing

from raftos.client.http.trust import Trust
from raftos.security import keys
from raftos.security.certificates import Authority, Certificates

HOST = "127.0.0.1"


@asynccontextmanager
async def member(*secrets, also_lists=""):
    certificates = Certificates(secrets)

    async def respond(reader, writer):
        with closing(writer):
            if await reader.read(1024):
                writer.write((certificates.authorities_pem + also_lists).encode())

    async with await asyncio.start_server(respond, HOST, 0, ssl=certificates.api) as server:
        yield server.sockets[0].getsockname()[1]


async def connect(trust, port):
    _, writer = await asyncio.open_connection(HOST, port, ssl=await trust.context(HOST, port))
    await trust.refresh(HOST, port, writer.get_extra_info("peercert"))
    writer.close()
    await writer.wait_closed()


async def test_idle_client_follows_a_rotation_and_drops_the_old_ca():
    old = os.urandom(32)
    new = os.urandom(32)
    active = Trust(Authority(old).pem)
    idle = Trust(pin=keys.pin_of(Authority(old).pem))
    async with member(new, old) as port:
        await connect(active, port)
    async with member(new) as port:
        await connect(idle, port)
    assert active.authority == idle.authority == Authority(new).pem


async def test_cluster_cannot_gain_the_trust_of_another_clusters_clients():
    own = Authority(os.urandom(32)).pem
    client = Trust(own)
    foreign = os.urandom(32)
    async with member(foreign, also_lists=own) as port:
        await Trust(Authority(foreign).pem).update(HOST, port)
    assert client.authority == Trust(own).authority == own
