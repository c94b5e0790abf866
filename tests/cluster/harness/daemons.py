"""A test cluster of real daemons: process control, requests, clients and logs.

Its files, ports and processes are those of `raftos dev` (`raftos.dev.cluster`), so tests run what users
run. This module adds raw requests, clients and CLI calls, and checks two invariants:

* members that have applied the same index have the same state hash, in every status that a test reads;
* no daemon logged a fault (`daemon_logs.py`) or a critical message, unless the test expects it (`forgive`).
"""

from __future__ import annotations

import http.client
import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from click.testing import CliRunner, Result

from raftos.client import AsyncClient, Client, contexts
from raftos.common.durable import write_json
from raftos.config import Config
from raftos.dev.cluster import DevCluster, Member
from raftos.dev.startup import connect
from raftos.levels import LEVEL
from raftos_cli.main import root
from tests import daemon_logs
from tests.waiting import wait_until

CONTEXT = "test"
LIMIT_S = 30.0
REQUEST_TIMEOUT_S = 15.0
LOG_TAIL_LINES = 60
EXPELLED = "was removed from the cluster"
"""Part of the last log message of a daemon that learns of its removal."""


@dataclass(frozen=True)
class Response:
    """An HTTP response from a member's API."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    def error_code(self) -> str:
        """Assert that the response is a well-formed JSON error, and return its code."""
        error = self.json["error"]
        assert self.json.keys() == {"error"}, self.body
        assert error.keys() == {"code", "message", "retryable", "leader"}, self.body
        assert isinstance(error["code"], str)
        assert isinstance(error["retryable"], bool)
        assert error["message"], self.body
        assert "Traceback" not in error["message"]
        code: str = error["code"]
        return code


class Cluster:
    """`size` daemons in a directory. Nothing runs until `start`, and `close` kills everything.

    `guests` further members get directories and ports, but are not part of the cluster until they join
    (`changes.py`). `members` lists the current members.
    """

    members: Sequence[Member]

    def __init__(self, directory: Path, size: int = 3, guests: int = 0) -> None:
        dev = DevCluster.create(directory / "cluster", size + guests)
        for guest in dev.members[size:]:
            guest.joined = True
        self.take(directory, dev)
        self.members = self.members[:size]

    def take(self, directory: Path, dev: DevCluster) -> None:
        """Attach this object to the dev cluster `dev`, and save its context under `directory`."""
        self.directory = directory
        self.dev = dev
        self.dev.assign_ports(None)
        self.members = self.dev.members
        self._spawning, self._home = threading.Lock(), threading.RLock()
        self._hashes: dict[int, str] = {}
        self._forgiven: tuple[str, ...] = ()
        with self.environment():
            contexts.put(CONTEXT, self.dev.context())

    def configure(self, member: Member, **settings: object) -> None:
        """Change settings of a member (`raftos.config`), which it reads when it starts."""
        file = self.dev.home(member).config_file
        config = msgspec.json.decode(file.read_bytes(), type=Config)
        write_json(file, msgspec.structs.replace(config, **settings))

    # Processes.

    def start(self, *members: Member) -> None:
        """Start the given members, by default all, and wait until each is ready."""
        self.spawn(*members)
        self.wait_ready(*members)

    def spawn(self, *members: Member) -> None:
        for member in members or self.members:
            with self._spawning:  # Spawning writes the cluster's record, so it must be serialized.
                self._spawn(member)

    def _spawn(self, member: Member) -> None:
        self.dev.spawn(member)

    def kill(self, *members: Member) -> None:
        """SIGKILL the members simultaneously, and wait until their ports and locks are free."""
        self.dev.kill(members)

    def stop(self, *members: Member) -> None:
        self.dev.stop(members or self.members)

    def close(self) -> None:
        self.kill(*self.dev.members)
        for member in self.dev.members:  # Service instances outlive their daemon.
            if (supervisor := self.dev.home(member).supervisor()) is not None:
                with suppress(psutil.NoSuchProcess):
                    supervisor.terminate()

    def pause(self, member: Member) -> None:
        self.dev.pause(member)

    def resume(self, member: Member) -> None:
        self.dev.resume(member)

    def is_running(self, member: Member) -> bool:
        return self.dev.process(member) is not None

    # Requests and status.

    def send(
        self,
        member: Member,
        path: str,
        body: bytes | None = None,
        headers: dict[str, str | None] | None = None,
        method: str | None = None,
    ) -> http.client.HTTPConnection:
        """Send an HTTP request to one member, by default a POST if it has a body; `receive` reads the
        response.

        `headers` override the defaults, and None omits one. Raises OSError if the member is not listening.
        """
        defaults: dict[str, str | None] = {
            "Host": f"127.0.0.1:{member.api_port}",
            "Authorization": f"Bearer {self.dev.context().token}",
            "Content-Type": None if body is None else "application/json",
            "Content-Length": None if body is None else str(len(body)),
        }
        connection = connect(member, self.dev.record.authority, REQUEST_TIMEOUT_S)
        try:
            connection.putrequest(method or ("GET" if body is None else "POST"), path, skip_host=True)
            for name, value in (defaults | (headers or {})).items():
                if value is not None:
                    connection.putheader(name, value)
            connection.endheaders(body)
        except BaseException:
            connection.close()
            raise
        return connection

    def receive(self, connection: http.client.HTTPConnection) -> Response:
        """Read the response to `send`, and close the connection."""
        try:
            answer = connection.getresponse()
            headers = {name.lower(): value for name, value in answer.getheaders()}
            return Response(answer.status, headers, answer.read())
        finally:
            connection.close()

    def request(
        self,
        member: Member,
        path: str,
        body: bytes | None = None,
        headers: dict[str, str | None] | None = None,
        method: str | None = None,
    ) -> Response:
        """Send one request and return its response. Raises OSError if the member does not respond."""
        return self.receive(self.send(member, path, body, headers, method))

    def ask(self, member: Member, path: str) -> Response | None:
        """Return the response to a GET, or None if the member does not respond."""
        try:
            return self.request(member, path)
        except (OSError, http.client.HTTPException):
            return None

    def is_ready(self, member: Member) -> bool:
        answer = self.ask(member, "/readyz")
        return answer is not None and answer.status == 200

    def wait_ready(self, *members: Member) -> None:
        for member in members or self.members:
            wait_until(f"{member.name} is ready", lambda member=member: self._ready_or_gone(member))  # type: ignore[misc]

    def _ready_or_gone(self, member: Member) -> bool:
        if self.is_running(member):
            return self.is_ready(member)
        # A removed member learns of its removal at startup, and exits.
        assert self.dev.is_removed(member), f"{member.name} ended: {self.log(member)[-2000:]}"
        return True

    def belongs(self, member: Member) -> bool:
        """Whether `member` is currently in `members`; a guest is only while it has joined."""
        return member.name in {each.name for each in self.members}

    def wait_expelled(self, member: Member) -> None:
        """Wait until a removed member exits on its own, and assert that it logged the reason."""
        wait_until(f"{member.name}, which was removed, has ended", lambda: not self.is_running(member))
        assert EXPELLED in self.log(member).splitlines()[-1]

    def status(self, member: Member) -> dict[str, Any]:
        """Return one member's `/v1/status`, and assert that its state hashes match all those seen before."""
        answer = self.request(member, "/v1/status")
        assert answer.status == 200, answer.body
        status: dict[str, Any] = answer.json
        for node in status["nodes"]:
            if stamp := node["state_hash"]:
                known = self._hashes.setdefault(stamp["index"], stamp["hash"])
                assert known == stamp["hash"], f"members differ at index {stamp['index']}: {status}"
        return status

    def node(self, member: Member, *, seen_by: Member | None = None) -> dict[str, Any]:
        """Return a member's entry in the status reported by `seen_by`, by default by the member itself."""
        nodes = self.status(seen_by or member)["nodes"]
        found: dict[str, Any] = next(node for node in nodes if node["id"] == member.id)
        return found

    def leader(self) -> Member:
        """Wait until exactly one member claims to be the leader, and return it."""
        found: list[Member] = []

        def somebody_leads() -> bool:
            found[:] = [member for member in self.members if self.leads(member)]
            return len(found) == 1

        wait_until("one member leads", somebody_leads)
        return found[0]

    def leads(self, member: Member) -> bool:
        """Whether a member believes that it leads."""
        if self.dev.state(member) != "running":
            return False
        answer = self.ask(member, "/v1/leader")
        return answer is not None and answer.status == 200 and answer.json["id"] == member.id

    def followers(self) -> list[Member]:
        leader = self.leader()
        return [member for member in self.members if member is not leader]

    def settle(self) -> dict[str, Any]:
        """Wait until all members are alive with everything applied, at one index, hash and feature level."""
        status: dict[str, Any] = {}

        def settled() -> bool:
            status.update(self.status(self.members[0]))
            nodes = [node for node in status["nodes"] if node["role"] != "agent"]
            return status["level"] == LEVEL and all(
                node["state"] == "alive" and node["state_hash"]["index"] == status["commit_index"]
                for node in nodes
            )

        wait_until("all members have applied everything", settled)
        stamps = [node["state_hash"] for node in status["nodes"] if node["state_hash"]]
        assert len({stamp["hash"] for stamp in stamps}) == 1, status
        return status

    def wait_registered(self) -> None:
        """Wait for each member's agent to register its address, which follows the feature level."""

        def registered() -> bool:
            agents = self.request(self.members[0], "/v1/agents/list").json.get("items", ())
            return sum("address" in each for each in agents) == len(self.members)

        wait_until("all nodes have registered", registered)

    # Clients.

    @contextmanager
    def environment(self) -> Iterator[None]:
        """Point RAFTOS_HOME at this cluster within the block. Only one thread at a time may be inside."""
        with self._home, pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTOS_HOME", str(self.directory / "home"))
            patch.delenv("RAFTOS_ENDPOINTS", raising=False)
            yield

    def endpoints(self, first: Member) -> list[str]:
        """Return the endpoints of all members and guests, rotated to start at `first`."""
        known = self.dev.members
        at = known.index(first)
        return [member.endpoint for member in (*known[at:], *known[:at])]

    def async_client(self, endpoints: Sequence[str], timeout_s: float = 10.0) -> AsyncClient:
        with self.environment():
            return AsyncClient(endpoints, timeout_s=timeout_s)

    def client(self, *members: Member, timeout_s: float = 10.0) -> Client:
        """Return a client of the given members, by default of all."""
        with self.environment():
            return Client([member.endpoint for member in members or self.members], timeout_s=timeout_s)

    def cli(self, *arguments: str, stdin: bytes | None = None) -> Result:
        """Run a CLI command in this process, with this cluster as the current context."""
        with self.environment():
            return CliRunner().invoke(root, list(arguments), input=stdin)

    # Logs.

    def log(self, member: Member) -> str:
        file = self.dev.home(member).log_file
        return file.read_text(errors="replace") if file.exists() else ""

    def log_tails(self) -> Iterator[tuple[str, str]]:
        """(title, last lines) of each member's log, for the report of a failure."""
        for member in self.dev.members:
            lines = self.log(member).splitlines()[-LOG_TAIL_LINES:]
            yield f"log of {member.name} ({self.dev.state(member)})", "\n".join(lines)

    def forgive(self, *words: str) -> None:
        """Let `check_logs` ignore log lines that contain any of `words`."""
        self._forgiven += words
        daemon_logs.expect(self.directory, *words)

    def check_logs(self) -> None:
        """Fail if a daemon logged an unexpected traceback, critical message or non-JSON line."""
        lines = [line for member in self.dev.members for line in self.log(member).splitlines()]
        alarming = [line for line in lines if _is_alarming(line)]
        unexpected = [line for line in alarming if not any(word in line for word in self._forgiven)]
        assert not unexpected, "daemons logged what needs an explanation:\n" + "\n".join(unexpected)


@contextmanager
def running_cluster(directory: Path, size: int, guests: int = 0) -> Iterator[Cluster]:
    """Yield an unstarted cluster. On exit, check its logs and kill all its daemons."""
    cluster = Cluster(directory, size, guests)
    try:
        yield cluster
        cluster.check_logs()
    finally:
        cluster.close()


def lasting_problems(status: dict[str, Any]) -> list[dict[str, str]]:
    """Return the alarms and warnings of a status, except those that only count a test's own restarts."""
    found = status["alarms"] + status["warnings"]
    return [each for each in found if each["alarm"] not in {"RESTARTS", "ELECTIONS"}]


def _is_alarming(line: str) -> bool:
    try:
        entry = json.loads(line)
    except ValueError:
        return True
    return bool(daemon_logs.FAULT.search(line)) or entry.get("level") == "critical"
