"""Helpers for the tests of access policies."""

import asyncio
import json
from contextlib import asynccontextmanager, closing

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from raftos import AsyncClient
from raftos.api.server import Server, listen
from raftos.gateways.etcd.gateway import Gateway
from raftos.member.auth.access import AccessService
from raftos.security import keys
from tests.unit.api.harness import TOKEN, Api, Peer


def client_of(api, token=TOKEN, timeout_s=30):
    return AsyncClient([f"http://127.0.0.1:{api.port}"], token=token, timeout_s=timeout_s)


def run(folder, scenario):
    """Run `scenario(api, admin)` on a member that stores files."""

    async def whole():
        async with Api(folder, keeps_files=True) as api, client_of(api) as admin:
            await api.hold_files()
            await scenario(api, admin)

    asyncio.run(whole())


async def restricted_token(admin, **policy):
    """A token named `bot`, with the new policy `team`."""
    await admin.access.set_policy("team", **policy)
    return await admin.access.create_token("user", name="bot", policies=["team"])


async def s3_request(api, token, method, target, body=b"", headers=None):
    signed = AWSRequest(method, f"http://127.0.0.1:{api.port}{target}", headers or {}, body)
    pair = api.member.credentials.s3_keys(keys.read(token).id)
    S3SigV4Auth(Credentials(*pair), "s3", "us-east-1").add_auth(signed)
    return await api.request(
        method, target, body, {name.lower(): value for name, value in signed.headers.items()}
    )


class Etcd:
    """An etcd listener of the member: `async with Etcd(api) as etcd`."""

    def __init__(self, api, *, is_open=False):
        access = AccessService(api.member, keys.PLAIN)
        self.gateway = Gateway(api.member, access, api.app.refusals, "http://127.0.0.1:1", is_open=is_open)

    async def __aenter__(self):
        listener = listen("127.0.0.1:0")
        self._port = listener.getsockname()[1]
        self._server = Server(self.gateway, listener)
        self._server.start()
        return self

    async def __aexit__(self, *_):
        await self._server.close()

    @asynccontextmanager
    async def stream(self, token, name, fields):
        peer, body = Peer(*await asyncio.open_connection("127.0.0.1", self._port)), json.dumps(fields)
        with closing(peer.writer):
            head = f"POST /v3/{name} HTTP/1.1\r\nHost: 127.0.0.1:{self._port}\r\nAuthorization: {token}\r\n"
            peer.send(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            yield peer

    async def request(self, token, name, fields):
        async with self.stream(token, name, fields) as peer:
            return await peer.response()
