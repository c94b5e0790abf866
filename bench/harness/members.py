"""A three-member cluster with custom settings, for `bench.consensus.reliability`.

It reuses the files, ports and process tracking of `raftos dev` (`raftos.dev.cluster`), and adds the
settings, load clients, and parsing of the members' logs and status.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec

from bench.harness.timeline import Strain
from raftos import Client, config
from raftos.common.durable import write_json
from raftos.consensus.snapshots import Header, read_header
from raftos.dev.cluster import DevCluster, Member
from raftos.dev.startup import Leader, Status, bring_up, is_ready, probe
from tests.waiting import wait_until

START_S = 60.0
WAIT_S = 900.0


class Tuned(DevCluster):
    """A dev cluster that overrides settings in its members' configurations."""

    def __init__(self, made: DevCluster, settings: dict[str, Any]) -> None:
        super().__init__(made.directory, made.record)
        self.settings = settings

    def assign_ports(self, first_port: int | None) -> None:
        super().assign_ports(first_port)
        for member in self.active:
            file = self.home(member).config_file
            changed = config.validate(msgspec.structs.replace(config.load(file), **self.settings))
            write_json(file, changed)


class Line(msgspec.Struct, frozen=True):
    """A parsed line of a member's log. `at_s` is Unix time."""

    at_s: float
    event: str
    index: int = 0
    size_bytes: int = 0


class Fetch(msgspec.Struct, frozen=True):
    """A snapshot transfer to a member, from the first request until the file was complete and durable."""

    began_s: float
    ended_s: float
    file_bytes: int
    state_bytes: int

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s


class Running:
    """A load client process that writes until its stdin is closed."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._stdin = process.stdin
        self._stdout = process.stdout
        self.line()

    def line(self) -> bytes:
        """Read the client's next line of output. Raises RuntimeError if it has exited."""
        output: bytes = self._stdout.readline()
        if not output:
            raise RuntimeError("a load client exited without a result; see its output above")
        return output

    def result(self) -> bytes:
        self._stdin.close()
        return self.line()

    def finish(self) -> Strain:
        """Stop the client and return its result. Raises RuntimeError if any request failed."""
        strain = msgspec.json.decode(self.result(), type=Strain)
        strain.load.check()
        return strain


class Members:
    """A three-member cluster. `close` kills its processes; the caller deletes the directory."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        folder.mkdir(parents=True)
        self._home = folder / "home"
        self.dev = Tuned(DevCluster.create(folder / "cluster", 3), settings)

    @property
    def members(self) -> list[Member]:
        return self.dev.members

    # Processes.

    def start(self) -> None:
        """Start all members, and wait until the cluster accepts writes and every member is ready."""
        with self._environment():
            bring_up(self.dev, None, START_S)
        self.wait_ready(*self.members)

    def close(self) -> None:
        self.dev.kill(self.members)

    def spawn(self, *members: Member) -> None:
        for member in members:
            self.dev.spawn(member)

    # Status and logs.

    def wait_ready(self, *members: Member) -> None:
        for member in members:
            wait_until(f"{member.name} is ready", lambda member=member: self._ready_or_dead(member), WAIT_S)  # type: ignore[misc]

    def _ready_or_dead(self, member: Member) -> bool:
        if self.dev.process(member) is None:
            raise RuntimeError(f"{member.name} ended; the end of its log: {self._log(member)[-2000:]}")
        return is_ready(self.dev, member)

    def leadership(self) -> Leader:
        """Wait for a leader, and return it with the highest term that any member reports."""
        seen: list[Leader] = []

        def is_led() -> bool:
            bodies = [probe(self.dev, member, "/v1/leader") for member in self.dev.living()]
            views = [msgspec.json.decode(body, type=Leader) for body in bodies if body is not None]
            seen[:] = sorted(views, key=lambda view: view.term)
            return bool(seen)

        wait_until("a member leads", is_led, WAIT_S)
        return seen[-1]

    def leader_first(self) -> list[Member]:
        leader = self.leadership().leader
        return sorted(self.members, key=lambda member: member.name != leader)

    def status(self, member: Member) -> Status | None:
        body = probe(self.dev, member, "/v1/status")
        return None if body is None else msgspec.json.decode(body, type=Status)

    def is_caught_up(self, member: Member, leader: Member) -> bool:
        """Whether `member` has applied up to the commit index that `leader` has just reported."""
        ahead = self.status(leader)
        own = self.status(member)
        if ahead is None or own is None:
            return False
        applied = next((node.applied_index for node in own.nodes if node.id == member.id), None)
        return (applied or 0) >= ahead.commit_index

    def folder_bytes(self, member: Member, name: str) -> int:
        """Return the total size of the files in a subdirectory of a member's data."""
        found = 0
        for file in (self.dev.home(member).data / name).rglob("*"):
            try:
                found += file.stat().st_size
            except FileNotFoundError:  # Segments and snapshots may be deleted concurrently.
                continue
        return found

    def lines(
        self, member: Member, event: str, since_s: float = 0.0, until_s: float = math.inf
    ) -> list[Line]:
        """Return a member's log lines for `event` between `since_s` and `until_s`."""
        parsed = (parse_line(text) for text in self._log(member).splitlines() if event in text)
        return [each for each in parsed if each and each.event == event and since_s <= each.at_s <= until_s]

    def count(self, event: str, since_s: float, until_s: float) -> int:
        """Count the log lines for `event` on all members between `since_s` and `until_s`."""
        return sum(len(self.lines(member, event, since_s, until_s)) for member in self.members)

    def _log(self, member: Member) -> str:
        return self.dev.home(member).log_file.read_text(errors="replace")

    def fetch(self, member: Member, since_s: float) -> Fetch:
        """Return the member's first snapshot transfer after `since_s`. Raises RuntimeError if there was
        none.
        """
        began = self.lines(member, "fetching a snapshot", since_s)
        ended = self.lines(member, "fetched a snapshot", since_s)
        if not began or not ended:
            raise RuntimeError(
                f"{member.name} fetched no snapshot: the leader's log still had its missing entries"
            )
        header = self._header(ended[0].index)
        return Fetch(began[0].at_s, ended[0].at_s, ended[0].size_bytes, header.raw_bytes)

    def _header(self, index: int) -> Header:
        files = list(self.dev.directory.rglob(f"{index:020d}-*.snapshot"))
        if not files:
            raise RuntimeError(f"no member keeps the snapshot of index {index} any more")
        return read_header(files[0])

    # Clients.

    @contextmanager
    def _environment(self) -> Iterator[None]:
        """Point RAFTOS_HOME at this cluster's home for the duration of the block."""
        before = os.environ.get("RAFTOS_HOME")
        os.environ["RAFTOS_HOME"] = str(self._home)
        try:
            yield
        finally:
            os.environ.pop("RAFTOS_HOME")
            if before is not None:
                os.environ["RAFTOS_HOME"] = before

    def sdk(self) -> Client:
        """Return an in-process client for this cluster."""
        with self._environment():
            return Client(self.dev.endpoints, context=self.dev.record.cluster)

    @contextmanager
    def running(self, module: str, *arguments: str, to: list[Member]) -> Iterator[Running]:
        """Start a load client against the members `to`, and yield it once ready. It is killed on an error."""
        command = [sys.executable, "-m", f"bench.harness.{module}", *arguments]
        for member in to:
            command += ["--endpoint", member.endpoint]
        environment = {**os.environ, "RAFTOS_HOME": str(self._home)}
        environment.pop("RAFTOS_ENDPOINTS", None)
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
        ) as process:
            try:
                yield Running(process)
            except BaseException:  # Includes Ctrl-C, after which the client would keep running.
                process.kill()
                raise

    def fill(self, keys: int, value_bytes: int, in_flight: int) -> None:
        """Write `keys` distinct keys through the leader."""
        what = ("--keys", str(keys), "--value-bytes", str(value_bytes), "--in-flight", str(in_flight))
        with self.running("write_load", "fill", *what, to=self.leader_first()[:1]) as client:
            client.result()

    def load(self, in_flight: int, keys: int, seconds: float) -> Strain:
        """Run a write load against the leader for `seconds`."""
        what = ("--in-flight", str(in_flight), "--keys", str(keys), "--seconds", str(seconds))
        with self.running("write_load", "load", *what, to=self.leader_first()[:1]) as client:
            return client.finish()

    def gap_ms(self, seconds: float, act: Callable[[], object] | None = None) -> float:
        """Return the largest gap between acknowledgements of a client that writes every 5 ms.

        `act` is called halfway through the run.
        """
        with self.running("client", "failover", "--seconds", str(seconds), to=self.leader_first()) as writer:
            if act is not None:
                time.sleep(seconds / 2)
                act()
            return float(json.loads(writer.result())["gap_ms"])


@contextmanager
def started(folder: Path, **settings: Any) -> Iterator[Members]:
    """Start a cluster for the block, and kill its members afterwards."""
    members = Members(folder, **settings)
    try:
        members.start()
        yield members
    finally:
        members.close()


def parse_line(text: str) -> Line | None:
    """Parse a structured log line; None for any other line."""
    try:
        found = json.loads(text)
        at_s = datetime.fromisoformat(found["timestamp"]).timestamp()
        return Line(at_s, found["event"], found.get("index", 0), found.get("size_bytes", 0))
    except (ValueError, KeyError, TypeError):
        return None
