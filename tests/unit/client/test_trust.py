"""The client verifies a member's certificate before it sends its token."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext, suppress

import pytest

from raftos.client import AsyncClient, contexts
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.client.http.connection import CONNECT_TIMEOUT_S
from raftos.client.http.pool import Request
from raftos.client.http.trust import Trust
from raftos.errors import Denied, InvalidInput, RaftosError
from raftos.security import tls
from raftos.security.certificates import Certificates
from raftos.security.keys import PLAIN, administrator, pin_of

pytestmark = pytest.mark.timeout(20)

SECRET = b"s" * 32
OWN = Certificates([SECRET])
TOKEN = administrator(SECRET, pin_of(OWN.authorities_pem))


@pytest.fixture(autouse=True)
def _new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftos.client.http.trust._trusted", {})


class Host:
    """A TLS server that responds to every request with the cluster's public CA certificate."""

    def __init__(self, shown: Certificates = OWN) -> None:
        self.shown = shown
        self.received = b""
        self.endpoint = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            self.received += await reader.readuntil(b"\r\n\r\n")
            body = self.shown.authorities_pem.encode()
            head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            writer.write(head.encode() + body)
        except asyncio.IncompleteReadError:
            pass  # The client disconnected without sending a request.
        writer.close()


@asynccontextmanager
async def hosting(certificates: Certificates, *, is_honest: bool = False) -> AsyncIterator[Host]:
    host = Host(certificates if is_honest else OWN)
    server = await asyncio.start_server(host.serve, "127.0.0.1", 0, ssl=certificates.api)
    async with server:
        host.endpoint = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield host


@pytest.mark.parametrize("defended", [True, False])
async def test_an_impostor_is_sent_no_token(monkeypatch: pytest.MonkeyPatch, defended: bool) -> None:
    """The impostor serves the real CA certificate, but its own certificate is not signed by that CA."""
    if not defended:
        monkeypatch.setattr(tls, "trusting", lambda _pem: tls.unverified())
    async with hosting(Certificates([b"an impostor's".ljust(32)])) as host:
        async with AsyncClient([host.endpoint], token=str(TOKEN), timeout_s=1) as client:
            with pytest.raises(Denied if defended else RaftosError):
                await client.kv.get("a")
        assert b"GET /authority.pem" in host.received
        assert (TOKEN.secret.encode() in host.received) is not defended


async def test_a_member_of_the_cluster_is_sent_the_token() -> None:
    """The client has only the pin in its token."""
    async with hosting(OWN) as host, AsyncClient([host.endpoint], token=str(TOKEN), timeout_s=1) as client:
        with pytest.raises(RaftosError):
            await client.kv.get("a")
        assert TOKEN.secret.encode() in host.received


async def test_slow_handshake_continues_across_attempts() -> None:

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while piece := await reader.read(4096):
            writer.write(piece)
        writer.close()

    async def dawdle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await asyncio.sleep(3 * CONNECT_TIMEOUT_S)
            there = await asyncio.open_connection("127.0.0.1", int(host.endpoint.rpartition(":")[2]))
            await asyncio.gather(pass_on(reader, there[1]), pass_on(there[0], writer))
        finally:
            writer.transport.abort()

    async with hosting(OWN) as host, await asyncio.start_server(dawdle, "127.0.0.1", 0) as server:
        endpoint = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        access = Target((endpoint,), str(TOKEN), authority=OWN.authorities_pem)
        core = Core(access, timeout_s=10, attempt_timeout_s=1)
        assert await core.request(Request("GET", "/any"), lambda body: body) == OWN.authorities_pem.encode()
        await core.close()


async def test_token_of_another_cluster_is_not_sent() -> None:
    foreign = administrator(SECRET, pin_of(Certificates([b"another".ljust(32)]).authorities_pem))
    async with hosting(OWN) as host, AsyncClient([host.endpoint], token=str(foreign)) as client:
        with pytest.raises(Denied, match="does not belong to the cluster"):
            await client.kv.get("a")
        assert foreign.secret.encode() not in host.received


async def test_no_request_is_sent_without_a_pin() -> None:
    """A token from a cluster without TLS has no pin."""
    async with hosting(OWN) as host:
        async with AsyncClient([host.endpoint], token=str(administrator(SECRET, PLAIN))) as client:
            with pytest.raises(InvalidInput, match="cannot verify"):
                await client.kv.get("a")
        assert host.received == b""


@pytest.mark.parametrize("has_member", [True, False])
async def test_host_of_another_cluster_is_skipped(has_member: bool) -> None:
    async with hosting(OWN) as stopped:
        pass
    async with hosting(Certificates([b"another".ljust(32)])) as foreign, hosting(OWN) as own:
        endpoints = foreign.endpoint, (own if has_member else stopped).endpoint
        core = Core(Target(endpoints, str(TOKEN)), timeout_s=10, attempt_timeout_s=1)
        with nullcontext() if has_member else pytest.raises(Denied, match="certificate mismatch"):
            assert await core.request(Request("GET", "/any"), bytes)
        await core.close()
    assert TOKEN.secret.encode() not in foreign.received


async def test_close_does_not_wait_for_an_unresponsive_host():
    writers = []

    async def serve(reader, writer):
        writers.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.transport.pause_reading()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=OWN.api) as server:
        endpoint = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        core = Core(
            Target((endpoint,), str(TOKEN), authority=OWN.authorities_pem), timeout_s=5, attempt_timeout_s=5
        )
        await core.request(Request("GET", "/livez"), bytes)
        closing = asyncio.create_task(core.close())
        for _ in range(100):
            await asyncio.sleep(0)
        is_closed = closing.done()
        for writer in writers:
            writer.transport.abort()
        await closing
    assert is_closed


@pytest.mark.parametrize("source", ["context", "file"])
@pytest.mark.parametrize("is_same_token", [True, False])
async def test_client_that_missed_a_rotation_reads_the_saved_ca(tmp_path, monkeypatch, source, is_same_token):
    old = Certificates([b"o" * 32]).authorities_pem
    token = str(TOKEN if is_same_token else administrator(b"x" * 32, TOKEN.pin))
    async with hosting(OWN) as host:
        endpoints = (host.endpoint,)
        if source == "context":
            contexts.put("context", contexts.Context(endpoints, token, "cluster", OWN.authorities_pem))
        else:
            (tmp_path / "token").write_text(token)
            monkeypatch.setenv("RAFTOS_TOKEN_FILE", str(tmp_path / "token"))
        name = "context" if source == "context" else ""
        target = Target(endpoints, str(administrator(SECRET, pin_of(old))), authority=old, context=name)
        core = Core(target, timeout_s=5, attempt_timeout_s=5)
        with nullcontext() if is_same_token else pytest.raises(Denied):
            await core.request(Request("GET", "/livez"), bytes)
        await core.close()
        assert (TOKEN.secret.encode() in host.received) is is_same_token


@pytest.mark.parametrize("has_member", [True, False])
async def test_name_works_beside_an_address_of_another_cluster(monkeypatch, has_member):
    async def resolve(host):
        return ["127.0.0.2", "127.0.0.1"] if host == "members.test" else [host]

    monkeypatch.setattr("raftos.client.http.shared_names.resolve", resolve)
    monkeypatch.setattr("raftos.client.http.trust.resolve", resolve)
    other = Certificates([b"another cluster's".ljust(32)])
    foreign = Host(other)
    async with hosting(OWN if has_member else other, is_honest=True) as host:
        port = int(host.endpoint.rpartition(":")[2])
        async with await asyncio.start_server(foreign.serve, "127.0.0.2", port, ssl=other.api):
            trust = Trust(pin=TOKEN.pin)
            with nullcontext() if has_member else pytest.raises(Denied):
                await trust.context("members.test", port)
    assert b"GET /authority.pem" in foreign.received
    assert bool(trust.authority) == has_member


@pytest.mark.parametrize(("status", "cause"), [(413, "client_max_body_size"), (502, "reach no member")])
@pytest.mark.real_time
async def test_error_of_a_proxy_is_named(status, cause):
    async def reject(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 %d No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n" % status)
            await reader.read()

    async with await asyncio.start_server(reject, "127.0.0.1", 0) as server:
        endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with AsyncClient([endpoint], token="t", timeout_s=0.3) as client:
            with pytest.raises(RaftosError, match=cause):
                await client.files.put("/a", b"x")
