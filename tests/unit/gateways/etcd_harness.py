"""Sends requests to an in-process etcd gateway."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, cast

import msgspec

from raftos.api.http.connection import Request
from raftos.api.http.responses import Outlet, StreamResponse
from raftos.gateways.etcd.gateway import Gateway
from raftos.member.auth.access import AccessService
from raftos.security import keys
from raftos.security.throttle import AuthThrottle
from tests.unit.api.harness import TOKEN, Api


def gateway_of(api: Api, name: str = "n1", *, is_open: bool = False) -> Gateway:
    member = api.members[name]
    access = AccessService(member, keys.PLAIN)
    return Gateway(member, access, AuthThrottle(), "http://127.0.0.1:1", is_open=is_open)


def make_request(path: str, body: Any, bearer: str = "") -> Request:
    headers = {b"authorization": bearer.encode()} if bearer else {}
    return Request("POST", path, headers=headers, body=msgspec.json.encode(body), remote="10.0.0.9")


def text(value: bytes) -> str:
    return base64.b64encode(value).decode()


async def call_ok(gateway: Gateway, path: str, body: Any) -> Any:
    """Send a request as the administrator, assert that it succeeds, and return the decoded response."""
    answer = await gateway.answer(make_request(path, body, f"Bearer {TOKEN}"))
    assert answer.status == 200, answer.body
    return msgspec.json.decode(answer.body)


class RecordingOutlet(Outlet):
    """An outlet that records everything written to it."""

    backlog_bytes = 0

    def __init__(self) -> None:
        self.data = b""

    def write(self, block: Any) -> None:
        self.data += block

    async def drained(self) -> None:
        """Return immediately."""


async def watch_during(
    gateway: Gateway, wanted: Any, meanwhile: Callable[[], Awaitable[object]]
) -> list[Any]:
    """Watch as the administrator while `meanwhile` runs, and return the messages received."""
    answer = await gateway.answer(make_request("/v3/watch", {"create_request": wanted}, f"Bearer {TOKEN}"))
    assert isinstance(answer, StreamResponse), answer.body
    outlet = RecordingOutlet()
    watch = asyncio.create_task(cast("Coroutine[Any, Any, None]", answer.run(outlet)))
    await meanwhile()
    watch.cancel()
    await asyncio.wait([watch])
    return [msgspec.json.decode(line)["result"] for line in outlet.data.split(b"\r\n")[1::2]]
