"""Transfers return their buffers on every exit, and stalled clients hold none."""

import asyncio
import errno
import io
import socket
from contextlib import ExitStack

import pytest

from raftos.chunks.buffers import Buffers
from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import InvalidInput
from raftos.files import pools, spool, store, upload
from raftos.files.pools import BUFFERS, BufferPool
from raftos.rpc.base import MEMBER
from tests.unit.api.file_server import LONG, URL, run
from tests.unit.api.harness import TOKEN, Peer
from tests.unit.files.harness import held
from tests.waiting import until

CHUNK = LONG[:CHUNK_BYTES]
NAME = name_of(CHUNK).hex()
SENT_BYTES = 700_001
ROUTES = {
    "get file": ("GET", f"{URL}/long", LONG),
    "get store": ("GET", f"/v1/stores/{NAME}", CHUNK),
    "put file": ("PUT", f"{URL}/long", LONG),
    "put chunk": ("PUT", f"/v1/chunks/{NAME}?group=2", CHUNK),
    "put store": ("PUT", f"/v1/stores/{NAME}", CHUNK),
}


@pytest.fixture(autouse=True)
def short_hold(monkeypatch):
    monkeypatch.setattr(spool, "HOLD_S", 0.01)


async def stall(api, stack, method, target, content):
    known = set(api.connections)
    peer = await api.connect()
    stack.callback(peer.writer.transport.abort)
    await until(lambda: api.connections - known)
    for connection in api.connections - known:  # Otherwise the kernel buffers a whole chunk.
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**17)
    body = content if method == "PUT" else b""
    head = f"{method} {target} HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nAuthorization: Bearer {TOKEN}\r\n"
    peer.send(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body[:SENT_BYTES])
    return peer


async def resume(api, peer: Peer, method, _target, content):
    if method == "PUT":
        peer.send(content[SENT_BYTES:])
    response = await peer.response()
    assert response.status == 200
    assert method == "PUT" or response.body == content
    assert (await api.get(f"{URL}/long")).body == LONG


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_stalled_clients_hold_no_buffer_and_can_resume(tmp_path, route):
    async def scenario(api):
        await api.request("PUT", f"{URL}/long", LONG)
        await until(lambda: api.connections)
        with ExitStack() as stack:
            peers = [await stall(api, stack, *ROUTES[route]) for _ in range(BUFFERS + 1)]
            await until(lambda: held(api) == (0, len(peers)))
            await resume(api, peers[0], *ROUTES[route])
        await until(lambda: held(api) == (0, 0))

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["get file", "put file"])
def test_slow_transfer_completes_without_a_spool_file(tmp_path, monkeypatch, route):
    refused = []

    def refuse(**options):
        refused.append(options)
        raise OSError(errno.ENOSPC, "full")

    async def scenario(api):
        await api.request("PUT", f"{URL}/long", LONG)
        monkeypatch.setattr(store, "TemporaryFile", refuse)
        with ExitStack() as stack:
            peer = await stall(api, stack, *ROUTES[route])
            await until(lambda: refused)
            await resume(api, peer, *ROUTES[route])
        await until(lambda: held(api) == (0, 0))

    run(tmp_path, scenario)


def test_wait_for_a_buffer_ends_with_503(tmp_path, monkeypatch):
    monkeypatch.setattr(pools, "WAIT_S", 0.01)

    async def scenario(api):
        await api.request("PUT", f"{URL}/long", CHUNK)
        await api.request("PUT", f"{URL}/small", b"hi")
        for _ in range(BUFFERS):
            await api.files.store.to_readers.take()
        assert (await api.get(f"{URL}/long")).status == 503
        assert (await api.get(f"{URL}/small")).body == b"hi"
        assert b'raftos_file_buffers_in_use{pool="to_readers"} 8.0' in (await api.get("/metrics")).body

    run(tmp_path, scenario)


def test_cancelled_waiter_passes_its_turn_on():
    async def scenario():
        pool = BufferPool(Buffers(0))
        taken = [await pool.take() for _ in range(BUFFERS)]
        first, second = asyncio.create_task(pool.take()), asyncio.create_task(pool.take())
        await asyncio.sleep(0)
        pool.give(taken.pop())
        assert pool.take_spare() is None
        first.cancel()
        for buffer in [*taken, await second]:
            pool.give(buffer)
        assert pool.in_use == 0

    asyncio.run(scenario())


def receive(api, content, size_bytes=None, *, aborts=False):
    """Upload `content` as /file. With `aborts`, the connection is reset where the stream would end."""
    stream = io.BytesIO(content)

    async def fill(buffer):
        read_bytes = stream.readinto(buffer)
        if aborts and not read_bytes:
            raise ConnectionResetError
        return read_bytes

    return api.files.uploads.receive(MEMBER, upload.UploadRequest(path="/file", size_bytes=size_bytes), fill)


def test_upload_of_the_wrong_size_stores_no_file(tmp_path):
    async def scenario(api):
        for declared_bytes in (10, SMALL_BYTES):
            for sent_bytes in (declared_bytes - 1, declared_bytes + 1):
                with pytest.raises(InvalidInput, match=f"received {sent_bytes} bytes"):
                    await receive(api, bytes(sent_bytes), declared_bytes)
        assert (await api.get(f"{URL}/file")).status == 404

    run(tmp_path, scenario)


def test_aborted_upload_cancels_its_writes_and_returns_its_buffers(tmp_path, monkeypatch):
    """Two chunks are being written, and the third is not yet claimed."""
    monkeypatch.setattr(upload, "CLAIM_BATCH", 2)
    monkeypatch.setattr(upload, "CLAIM_WAIT_S", 60)
    writes = []

    async def stalled_write(*_chunk):
        writes.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def scenario(api):
        monkeypatch.setattr(api.files.uploads, "keep", stalled_write)
        with pytest.raises(ConnectionResetError):
            async with asyncio.timeout(30):
                await receive(api, CHUNK * 3, aborts=True)
        assert [each.cancelled() for each in writes] == [True, True]
        await until(lambda: held(api) == (0, 0))
        assert (await api.get(f"{URL}/file")).status == 404

    run(tmp_path, scenario)


def test_upload_stores_its_chunks_before_it_waits_for_a_buffer(tmp_path, monkeypatch):
    monkeypatch.setattr(pools, "BUFFERS", 1)
    monkeypatch.setattr(upload, "CLAIM_WAIT_S", 60)
    content = CHUNK + b"rest"

    async def scenario(api):
        await receive(api, content)
        assert (await api.get(f"{URL}/file")).body == content

    run(tmp_path, scenario)
