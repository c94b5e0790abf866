import asyncio
import re
from contextlib import closing

from raftos import AsyncClient
from raftos.security.keys import administrator


def test_download_resumes_at_the_last_byte_received():
    content = b"0123456789"

    async def send_four_bytes(reader, writer):
        with closing(writer):
            start = re.search(rb"bytes=(\d+)", await reader.readuntil(b"\r\n\r\n"))
            rest = content[int(start[1]) if start else 0 :]
            head = b"HTTP/1.1 200 OK\r\nRaftos-Version: 1\r\nRaftos-Sha256: \r\nETag: x\r\n"
            writer.write(head + b"Content-Length: %d\r\n\r\n" % len(rest) + rest[:4])

    async def scenario():
        async with await asyncio.start_server(send_four_bytes, "127.0.0.1", 0) as server:
            endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with AsyncClient([endpoint], token=str(administrator(bytes(32)))) as client:
                assert await client.files.cat("/f") == content

    asyncio.run(scenario())
