"""A transfer leaves a hung member, and no other."""

import asyncio
import re
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import pytest

from raftos import AsyncClient
from raftos.client.files.whole_file import put_whole
from raftos.client.http import pool
from raftos.errors import OutcomeUnknown
from raftos.security.certificates import Certificates
from raftos.security.keys import administrator, pin_of

pytestmark = [pytest.mark.timeout(25), pytest.mark.skipif(sys.platform == "win32", reason="no TCP counters")]

CERTIFICATES = Certificates([bytes(32)])
TOKEN = str(administrator(bytes(32), pin_of(CERTIFICATES.authorities_pem)))
CONTENT = bytes(range(30))
HEAD = (
    b"HTTP/1.1 200 OK\r\nRaftos-Version: 1\r\nRaftos-Sha256: \r\nETag: x\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n"
)


class Host:
    """Takes `step_s` for each piece of a body, and pauses for `stall_s` in the middle of its response."""

    def __init__(self, *, is_live=True, step_s=0, stall_s=0):
        self.is_live, self.step_s, self.stall_s = is_live, step_s, stall_s
        self.offsets = []

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            if b"/v1/" in head:
                await self.transfer(head, reader, writer)
            elif b"/livez" in head and not self.is_live:
                await reader.read()
            else:
                writer.write(HEAD % len(pem := CERTIFICATES.authorities_pem.encode()) + pem)

    async def transfer(self, head, reader, writer):
        start = int(found[1]) if (found := re.search(rb"bytes=(\d+)", head)) else 0
        self.offsets.append(start)
        self.is_live &= not head.startswith(b"PUT")
        left = int(re.search(rb"Length: (\d+)", head)[1])
        while left:
            left -= len(await reader.readexactly(min(left, 100_000)))
            await asyncio.sleep(self.step_s)
        writer.write(HEAD % (len(CONTENT) - start))
        for at in range(start, len(CONTENT)):
            writer.write(CONTENT[at : at + 1])
            with suppress(TimeoutError):
                await asyncio.wait_for(reader.read(), self.stall_s if at == 9 else self.step_s)
                return


@pytest.fixture(params=["http", "https"])
def connect(request, monkeypatch):
    monkeypatch.setattr(pool, "PROBE_TIMEOUT_S", 0.5)

    @asynccontextmanager
    async def connected(*hosts):
        async with AsyncExitStack() as stack:
            urls, tls = [], CERTIFICATES.api if request.param == "https" else None
            for host in hosts:
                server = stack.enter_context(
                    closing(await asyncio.start_server(host.serve, "127.0.0.1", 0, ssl=tls))
                )
                server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
                urls.append(f"{request.param}://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            yield await stack.enter_async_context(
                AsyncClient(urls, token=TOKEN, timeout_s=3, attempt_timeout_s=0.5)
            )

    return connected


async def test_download_resumes_when_its_member_hangs(connect):
    async with connect(Host(is_live=False, stall_s=60), other := Host()) as client:
        assert await client.files.cat("/f") == CONTENT
    assert other.offsets == [10]


@pytest.mark.parametrize(
    ("first", "is_other_live"),
    [
        ({"is_live": False, "step_s": 0.06}, True),
        ({"stall_s": 2}, True),
        ({"is_live": False, "stall_s": 2}, False),
    ],
    ids=["progress", "live member", "no other member"],
)
async def test_slow_download_continues(connect, first, is_other_live):
    async with connect(slow := Host(**first), other := Host(is_live=is_other_live)) as client:
        assert await client.files.cat("/f") == CONTENT
    assert slow.offsets == [0]
    assert other.offsets == []


async def test_slow_upload_continues(connect):
    async def attempt(exchange):
        async with exchange("PUT", "/v1/chunks/a", bytes(6_000_000)) as reply:
            return reply.status

    async with connect(slow := Host(step_s=0.03), other := Host()) as client:
        assert await client._core.transfer(attempt) == 200
    assert slow.offsets == [0]
    assert other.offsets == []


async def test_whole_file_is_not_sent_again(connect):
    async with connect(Host(stall_s=60), other := Host()) as client:
        with pytest.raises(OutcomeUnknown, match="stopped responding"):
            await put_whole(client._core, "/f", b"a", "00", None, {})
    assert not other.offsets
