"""A test harness for the HTTP API: a real state machine and real sockets, with in-memory consensus."""

from __future__ import annotations

import asyncio
import json
import os
import pwd
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from raftos.agent.load_sampler import LoadSampler
from raftos.api.app import App
from raftos.api.auth import Gate
from raftos.api.http.connection import Connection
from raftos.api.server import Server, listen
from raftos.client.contexts import Target
from raftos.config import Config, Voter
from raftos.consensus.memory import MemoryCluster, MemoryConsensus
from raftos.files.manager import Files
from raftos.gateways.s3.gateway import Gateway
from raftos.member.member import Member
from raftos.node.job_copies import JobCopies
from raftos.node.local_agent import LocalAgent
from raftos.security.keys import administrator
from raftos.security.throttle import AuthThrottle
from raftos.state.domains import files
from raftos.state.machine import Machine
from tests.unit.enabling import enabled
from tests.waiting import accept_backlog

SECRET = bytes(range(32))
TOKEN = str(administrator(SECRET))
DEFAULT_HEADERS = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}


class Response:
    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The error code. Fails unless the body has the standard error format."""
        error = self.json["error"]
        assert list(error) == ["code", "message", "retryable", "leader"]
        return str(error["code"])

    @property
    def message(self) -> str:
        return str(self.json["error"]["message"])


class Peer:
    """A raw HTTP client that writes bytes and reads whole responses."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def response(self, *, to_head: bool = False) -> Response:
        """Read the next response. With `to_head`, expect no body despite its Content-Length."""
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
        first, *lines = head.strip().split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        body = await self.reader.readexactly(0 if to_head else int(headers.get("content-length", 0)))
        return Response(int(first.split()[1]), headers, body)

    async def closed(self) -> bool:
        return await asyncio.wait_for(self.reader.read(), 5) == b""


def members_config(directory: Path, names: list[str], name: str) -> Config:
    voters = tuple(Voter(f"id-{one}", one, "127.0.0.1:1", f"http://127.0.0.1/{one}") for one in names)
    return Config(
        cluster="test",
        cluster_id="c",
        member_id=f"id-{name}",
        name=name,
        data_dir=str(directory),
        secret_file="",
        voters=voters,
        peer_address="127.0.0.1:1",
        api_address="127.0.0.1:0",
        request_timeout_ms=2_000,
    )


class Api:
    """An in-memory cluster whose first member serves the API: `async with Api(tmp_path) as api`."""

    def __init__(
        self,
        directory: Path,
        *,
        names: list[str] | None = None,
        young: bool = False,
        keeps_files: bool = False,
        secrets: Sequence[bytes] = (SECRET,),
    ) -> None:
        """With `young`, the cluster is newly bootstrapped and has enabled no feature level."""
        self.keeps_files = keeps_files
        names = names or ["n1"]
        age = (lambda machine: machine) if young else enabled
        self.sound = True
        """Whether to check the state's invariants on exit. Tests that corrupt a state clear this."""
        self.cluster = MemoryCluster()
        self.machines = {name: age(Machine(directory / name)) for name in names}
        self.members: dict[str, Member] = {}
        self.restore_problems: dict[str, str | None] = {}
        for name, machine in self.machines.items():
            consensus = self.cluster.join(f"id-{name}", machine)
            self.members[name] = Member(
                members_config(directory, names, name),
                consensus,
                machine,
                version="1",
                secrets=secrets,
                ensure_replicas=self._ensure_replicas,
                restore_problem=lambda name=name: self.restore_problems.get(name),
            )
        self.member = self.members[names[0]]
        self.machine = self.machines[names[0]]
        assert isinstance(self.member.consensus, MemoryConsensus)
        self.consensus = self.member.consensus

    async def _ensure_replicas(self, *upload):
        """Without `keeps_files`, tests commit files that have no contents."""
        if self.keeps_files:
            await self.files.ensure_replicas(*upload)

    async def __aenter__(self) -> Self:
        listener = listen("127.0.0.1:0")
        host, self.port = listener.getsockname()
        endpoint = f"http://{host}:{self.port}"
        # No task runs here. For any other user, the agent would probe the host's programs in subprocesses.
        config = msgspec.structs.replace(self.member.config, task_user=pwd.getpwuid(os.geteuid()).pw_name)
        access = Target((endpoint,), TOKEN)
        own = LocalAgent(config, Path(config.data_dir), access, LoadSampler(), self.member.agent_caller.run)
        self.files = Files(self.member, Path(config.data_dir) / "files", access, floor_bytes=0)
        refusals = AuthThrottle()
        self.app = App(
            self.member,
            Gate(host),
            (*own.served, *JobCopies(self.member).served),
            refusals=refusals,
            files=self.files,
            foreign=Gateway(self.member, self.files, refusals),
        )
        if self.keeps_files:
            self.files.start()
        self._server = Server(self.app, listener)
        self._server.start()
        self._peer = await self.connect()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._peer.writer.close()
        await accept_backlog()
        await self._server.close()
        await self.files.stop()
        for name, member in self.members.items():
            member.close()
            if self.sound:
                self.machines[name].check()
            self.machines[name].close()

    async def hold_files(self) -> None:
        """Assign every placement group to the first member alone. Requires `keeps_files`."""
        placings = tuple(files.Placing(group, 0, ("id-n1",)) for group in range(files.GROUPS))
        for start in range(0, files.GROUPS, files.MAX_PLACED):
            await self.member.submit_own(files.Place(placings[start : start + files.MAX_PLACED]), 1e9)

    @property
    def connections(self) -> set[Connection]:
        """The server's open connections."""
        return self._server._connections

    async def connect(self) -> Peer:
        return Peer(*await asyncio.open_connection("127.0.0.1", self.port))

    async def request(
        self, method: str, target: str, body: bytes = b"", headers: dict[str, str | None] | None = None
    ) -> Response:
        """Send one request. `headers` override the defaults, and a None value omits a header."""
        merged = {"host": f"127.0.0.1:{self.port}", **DEFAULT_HEADERS, **(headers or {})}
        lines = "".join(f"{name}: {value}\r\n" for name, value in merged.items() if value is not None)
        head = f"{method} {target} HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n"
        self._peer.send(head.encode() + body)
        response = await self._peer.response(to_head=method == "HEAD")
        if response.headers.get("connection") == "close":
            self._peer.writer.close()
            self._peer = await self.connect()
        return response

    async def get(self, target: str, **headers: str | None) -> Response:
        return await self.request("GET", target, headers=headers)

    async def post(self, target: str, value: Any, **headers: str | None) -> Response:
        return await self.request("POST", target, json.dumps(value).encode(), headers)

    async def batch(self, items: list[Any], **extra: Any) -> list[Any]:
        """Send a msgpack batch, and return its results."""
        body = msgspec.msgpack.encode({"items": items, **extra})
        response = await self.request("POST", "/v1/batch", body, {"content-type": "application/msgpack"})
        assert response.status == 200, response.body
        assert response.headers["content-type"] == "application/msgpack"
        results: list[Any] = msgspec.msgpack.decode(response.body)["results"]
        return results


def advancing(monkeypatch) -> Callable[..., None]:
    """Return a function that advances the cluster time of in-memory members, without writing an entry."""
    ahead_ms = 0

    def advance(days: float) -> None:
        nonlocal ahead_ms
        ahead_ms += int(days * 86_400_000)

    monkeypatch.setattr(
        MemoryConsensus,
        "_stamp_ms",
        lambda self: max(self.machine.time_ms, time.time_ns() // 1_000_000 + ahead_ms),
    )
    return advance


def run(
    directory: Path,
    scenario: Callable[[Api], Awaitable[None]],
    *,
    names: list[str] | None = None,
    young: bool = False,
) -> None:
    """Run a scenario against a fresh API."""

    async def main() -> None:
        async with Api(directory, names=names, young=young) as api:
            await scenario(api)

    asyncio.run(main())
