"""A fake member that injects faults, over real sockets.

It is only for faults that a healthy member cannot produce. It serves `kv.put`, `kv.get` and `secrets.set`
and, like the state machine, deduplicates commands by request id.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from aiohttp import web

from raftos.client import AsyncClient
from raftos.errors import ErrorBody, NoQuorum, NotReady, OutcomeUnknown, RaftosError
from raftos.rpc.secrets import SET as SET_SECRET
from raftos.state.command import parse_request_id
from raftos.state.domains.secrets import Secret

HANG, RESET, GARBAGE, PROXY_ERROR = "hang", "reset", "garbage", "proxy error"
NO_QUORUM, UNKNOWN = NoQuorum("there is no leader"), OutcomeUnknown("the leader is gone")
Fault = str | RaftosError


class Cluster:
    """The state shared by the fake members: keys, results by request id, and how often each id was sent."""

    def __init__(self) -> None:
        self.values: dict[str, tuple[bytes, int]] = {}
        self.results: dict[bytes, Any] = {}
        self.sent: Counter[bytes] = Counter()
        self.time_ms = int(time.time() * 1000)
        self.script: list[tuple[Fault, bool]] = []
        """The faults of the next writes, at any member, and whether each write is applied first."""
        self.is_ready = True
        """Whether `/readyz` responds with 200, instead of 503."""

    def apply(self, request_id: bytes, command: dict[str, Any]) -> Any:
        self.sent[request_id] += 1
        if int.from_bytes(request_id[:6], "big") < self.time_ms - 600_000:
            return {"error": ErrorBody("expired", "the request id is too old")}
        if int.from_bytes(request_id[:6], "big") > self.time_ms + 60_000:
            return {"error": ErrorBody("expired", "the request id is ahead of cluster time")}
        if request_id not in self.results:
            version = self.values.get(command["key"], (b"", 0))[1] + 1
            self.values[command["key"]] = command["value"], version
            revision = len(self.results) + 1
            self.results[request_id] = {
                "ok": {"key": command["key"], "version": version, "revision": revision}
            }
        return self.results[request_id]

    def get(self, query: dict[str, Any]) -> Any:
        if query["key"] not in self.values:
            return {"error": ErrorBody("not_found", "no such key")}
        value, version = self.values[query["key"]]
        return {"ok": {"key": query["key"], "value": value, "version": version, "revision": 1}}


class Member:
    """A fake member. Each batch request consumes the next of `faults`; `always` applies to every request."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.faults: list[Fault] = []
        self.always: Fault | None = None
        self.reports_time = True
        """Whether `always` spares the request for cluster time that precedes a client's first write."""
        self.applies_first = False
        """Whether a request is applied before its fault, so that only the response is lost."""
        self.item_errors: dict[str, RaftosError] = {}
        """Errors by key, each returned once for that item of an otherwise successful batch."""
        self.batches: list[int] = []
        self.max_items = 1000
        """A larger batch is applied, but takes too long for a response."""
        self.probes = 0
        self.delay_s = 0.0
        self.endpoint = ""
        self.runner: web.ServerRunner

    async def start(self, port: int = 0) -> None:
        self.runner = web.ServerRunner(web.Server(self._handle), shutdown_timeout=0.1)
        await self.runner.setup()
        site = web.TCPSite(self.runner, "127.0.0.1", port)
        await site.start()
        self.endpoint = f"http://127.0.0.1:{self.runner.addresses[0][1]}"

    async def stop(self) -> None:
        await self.runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        fault = self.always or (self.faults.pop(0) if self.faults and request.path == "/v1/batch" else None)
        if request.path == "/readyz" and self.reports_time:
            fault = None
        if request.path == "/livez":
            self.probes += 1
        applies_first = self.applies_first
        if request.method == "POST" and self.cluster.script:
            fault, applies_first = self.cluster.script.pop(0)
        if request.path == "/readyz" and not (fault or self.cluster.is_ready):
            fault = NotReady("this member is starting")
        results = await self._results(request, apply=fault is None or applies_first)
        await asyncio.sleep(3600 if fault == HANG or len(results) > self.max_items else self.delay_s)
        if fault == RESET:
            assert request.transport is not None
            request.transport.abort()
        if fault in (GARBAGE, PROXY_ERROR):
            return web.Response(text="<html>", status=200 if fault == GARBAGE else 502)
        if isinstance(fault, RaftosError):
            return self._answer({"error": fault.body()}, fault.http_status)
        if request.path == SET_SECRET.route:
            [result] = results
            if "error" in result:
                return self._answer(result, 409)
            return self._answer(Secret(result["ok"]["key"], result["ok"]["version"], 0), 200)
        return self._answer({"results": results}, 200)

    async def _results(self, request: web.BaseRequest, *, apply: bool) -> list[Any]:
        body = await request.content.read()
        if request.path == SET_SECRET.route and apply:
            fields = msgspec.msgpack.decode(body)
            command = {"key": fields["name"], "value": fields["value"]}
            return [self.cluster.apply(parse_request_id(fields["request_id"]), command)]
        if request.path != "/v1/batch":
            return []
        items = msgspec.msgpack.decode(body)["items"]
        self.batches.append(len(items))
        return [self._result(item) for item in items] if apply else []

    def _result(self, item: dict[str, Any]) -> Any:
        key = (item.get("command") or item["query"])["key"]
        if key in self.item_errors:
            return {"error": self.item_errors.pop(key).body()}
        if "query" in item:
            return self.cluster.get(item["query"])
        return self.cluster.apply(item["request_id"], item["command"])

    def _answer(self, content: Any, status: int) -> web.Response:
        return web.Response(
            status=status,
            body=msgspec.msgpack.encode(content),
            content_type="application/msgpack",
            headers={"Raftos-Time": str(self.cluster.time_ms)},
        )


@asynccontextmanager
async def members(count: int = 1) -> AsyncIterator[list[Member]]:
    """Start `count` fake members of one cluster, and stop them on exit."""
    cluster = Cluster()
    started = [Member(cluster) for _ in range(count)]
    for member in started:
        await member.start()
    try:
        yield started
    finally:
        await asyncio.gather(*(member.stop() for member in started))


@asynccontextmanager
async def client_of(
    listed: list[Member], *, timeout_s: float = 5.0, attempt_timeout_s: float = 0.5
) -> AsyncIterator[AsyncClient]:
    endpoints = [member.endpoint for member in listed]
    async with AsyncClient(endpoints, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s) as client:
        yield client


def applied_once(member: Member) -> bool:
    return all(version == 1 for _, version in member.cluster.values.values())
