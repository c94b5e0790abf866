"""Fixtures that serve the real API from three in-process members."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftos.api.app import App
from raftos.api.auth import Gate
from raftos.api.server import Server, listen
from raftos.client import contexts
from raftos.client.contexts import Target
from raftos.config import Config, Voter
from raftos.consensus.memory import MemoryCluster
from raftos.files.manager import Files
from raftos.levels import LEVEL
from raftos.member.member import Member
from raftos.security.keys import administrator
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains.files import GROUPS, MAX_PLACED, Place, Placing
from raftos.state.domains.members import Register
from raftos.state.machine import Machine
from tests.unit.enabling import enabled
from tests.waiting import accept_backlog

SECRET = b"s" * 32
NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An isolated RAFTOS_HOME, with the cluster's environment variables unset."""
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    for variable in ("RAFTOS_ENDPOINTS", "RAFTOS_TOKEN", "RAFTOS_TOKEN_FILE", "RAFTOS_CONTEXT"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path / "home"


@pytest.fixture
def memory_cluster() -> MemoryCluster:
    """The in-memory consensus behind `cluster`, into which a test can inject faults."""
    return MemoryCluster()


@pytest.fixture
def cluster(home: Path, memory_cluster: MemoryCluster) -> Iterator[list[str]]:
    """The endpoints of three members with the real API and state, also saved as the current context."""
    yield from _running(home, memory_cluster, keeps_files=False)


@pytest.fixture
def file_cluster(home: Path, memory_cluster: MemoryCluster) -> Iterator[list[str]]:
    """Like `cluster`, but each member also stores file contents in its own directory."""
    yield from _running(home, memory_cluster, keeps_files=True)


def _running(home: Path, memory_cluster: MemoryCluster, *, keeps_files: bool) -> Iterator[list[str]]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    serving = AsyncExitStack()
    endpoints = asyncio.run_coroutine_threadsafe(
        _serve(home.parent, serving, memory_cluster, keeps_files=keeps_files), loop
    ).result(10)
    contexts.put("test", contexts.Context(tuple(endpoints), str(administrator(SECRET)), "test"))
    yield endpoints
    asyncio.run_coroutine_threadsafe(serving.aclose(), loop).result(10)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def _serve(
    path: Path, stack: AsyncExitStack, memory_cluster: MemoryCluster, *, keeps_files: bool
) -> list[str]:
    listeners = [listen("127.0.0.1:0") for _ in NAMES]
    ports = [listener.getsockname()[1] for listener in listeners]
    endpoints = [f"http://127.0.0.1:{port}" for port in ports]
    voters = tuple(map(Voter, NAMES, NAMES, ["127.0.0.1:0"] * len(NAMES), endpoints))
    file_services: list[Files] = []
    for at, (voter, listener) in enumerate(zip(voters, listeners, strict=True)):
        machine = enabled(Machine(path / voter.name, cluster_id="c1"))
        stack.callback(machine.close)
        consensus = memory_cluster.join(voter.id, machine)
        member = Member(
            _config(voter.id, voters),
            consensus,
            machine,
            version="0.1.0",
            secrets=[SECRET],
            ensure_replicas=lambda *upload, at=at: file_services[at].ensure_replicas(*upload),
        )
        stack.callback(member.close)
        files = None
        if keeps_files:
            access = Target(tuple(endpoints), str(administrator(SECRET)))
            files = Files(member, path / voter.name / "files", access, floor_bytes=0)
            files.start()
            file_services.append(files)
        server = Server(App(member, Gate("127.0.0.1"), files=files), listener)
        server.start()
        stack.push_async_callback(server.close)
    stack.push_async_callback(accept_backlog)
    for (
        files
    ) in file_services:  # Stop the file services before any server, because they connect to each other.
        stack.push_async_callback(files.stop)
    memory_cluster.commit([_registration(voter) for voter in voters], 1)
    if keeps_files:
        # No planner runs here, so place every group on all members.
        places = [Placing(group, 0, NAMES) for group in range(GROUPS)]
        commands = [Place(tuple(places[at : at + MAX_PLACED])) for at in range(0, GROUPS, MAX_PLACED)]
        memory_cluster.commit([encode_request(new_request_id(1), command) for command in commands], 1)
    return endpoints


def _registration(voter: Voter) -> bytes:
    command = Register(voter.id, voter.name, voter.endpoint, voter.peer_address, "0.1.0", LEVEL)
    return encode_request(new_request_id(1), command)


def _config(name: str, voters: tuple[Voter, ...]) -> Config:
    return Config(
        cluster="test",
        cluster_id="c1",
        member_id=name,
        name=name,
        data_dir="",
        secret_file="",
        voters=voters,
        peer_address="127.0.0.1:0",
        api_address="127.0.0.1:0",
    )
