"""A private cluster of real members for an application's tests: `with Cluster() as cluster:`.

It is a dev cluster in a temporary `RAFTOS_HOME`. Inside the block, that variable replaces all other `RAFTOS_`
variables, so `Client()`, `raftos://` URLs and the CLI in subprocesses reach only this cluster. Tasks get
an empty `RAFTOS_HOME`: as in production, they reach the cluster only with `access`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self, TypeVar

from raftos.client import Client
from raftos.client.arguments import Duration, seconds
from raftos.common.local_cluster import EMPTY_IN_TESTS, TEST_HOME_VARIABLE
from raftos.common.textinput import warn
from raftos.dev import startup
from raftos.dev.cluster import POLL_S, DevCluster
from raftos.dev.place import DEFAULT, LEADER, MAX_MEMBERS, Place
from raftos.dev.record import Member
from raftos.dev.report import Report, reporting
from raftos.errors import InvalidInput, NotReady, StartupError

_WATCHDOG = 'read _ || { "$0" -c "from raftos.testing import _stop_abandoned as s; s()" && rm -r "$1"; }'
"""Stops the members if the test process dies."""

Value = TypeVar("Value")

_environments: list[dict[str, str]] = []
"""The user's variables, and then those of each running cluster. Clusters may stop in any order."""


def _replace_variables(variables: Mapping[str, str]) -> dict[str, str]:
    names = [name for name in os.environ if name.startswith("RAFTOS_") and name != "RAFTOS_DEV_TLS"]
    before = {name: os.environ.pop(name) for name in names}
    os.environ.update(variables)
    if module := sys.modules.get("raftos.fsspec"):
        kinds = [
            module.AbstractFileSystem
        ]  # A wrapper such as `simplecache::` retains its inner file system.
        while kinds:
            (kind := kinds.pop()).clear_instance_cache()
            kinds += kind.__subclasses__()
    return before


@contextmanager
def _variables(variables: dict[str, str]) -> Iterator[None]:
    before = _replace_variables(variables)
    _environments.extend([variables] if _environments else [before, variables])
    try:
        yield
    finally:
        _environments.remove(variables)
        _replace_variables(_environments[-1] if len(_environments) > 1 else _environments.pop())


def _stop_abandoned() -> None:
    dev = Place(DEFAULT).current()
    dev.stop(dev.machines)


class Cluster:
    """`size` members named `n1`, `n2` and so on, followed by `agents` nodes that only run tasks.

    The lists `members` and `agents` have their names. Methods take one of these, or `leader`.
    A wait raises NotReady after `timeout_s`.
    """

    def __init__(self, size: int = 3, *, agents: int = 0, timeout_s: Duration = 60) -> None:
        if type(size) is not int or not 1 <= size <= MAX_MEMBERS:
            raise InvalidInput(f"`size` must be from 1 to {MAX_MEMBERS}")
        if type(agents) is not int or agents < 0:
            raise InvalidInput("`agents` must be 0 or more")
        self.agents = [f"n{size + number}" for number in range(1, agents + 1)]
        self.members = [f"n{number}" for number in range(1, size + 1)]
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._stack = ExitStack()
        self._started: DevCluster | None = None
        self._paused_leaders: list[str] = []
        self._report: Report

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            home = tempfile.mkdtemp(prefix="raftos-")
            stack.callback(shutil.rmtree, home, ignore_errors=True)
            homes = {"RAFTOS_HOME": home, TEST_HOME_VARIABLE: f"{home}/tasks"}
            stack.enter_context(_variables(EMPTY_IN_TESTS | homes))
            (place := Place(DEFAULT)).folder.mkdir()
            self._started = dev = DevCluster.create(place.directory(None), len(self.members))
            place.register(dev)
            watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG, sys.executable, home], stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip
            stack.callback(watchdog.communicate, b"\n", self._timeout_s)
            stack.callback(self._stop)
            self._report = stack.enter_context(reporting(dev.directory))
            try:
                self._start()
            except StartupError:  # A concurrent test may have taken a port.
                dev.kill(dev.members)
                self._start()
            if self.agents:
                with Client(timeout_s=self._timeout_s) as client:
                    for _ in self.agents:
                        startup.add_agent(dev, client, self._timeout_s)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start(self) -> None:
        startup.bring_up(self._dev, None, self._timeout_s)
        for name in self.members:
            self._wait_until_caught_up(name)

    def _stop(self) -> None:
        dev = self._dev
        self._started = None
        dev.kill(dev.machines)
        dev.stop(dev.machines)  # Stops their tasks.

    @property
    def _dev(self) -> DevCluster:
        if self._started is None:
            raise InvalidInput("the cluster runs only inside its `with` block")
        # The test may have run `raftos dev restart`.
        self._started.record = DevCluster.open(self._started.directory).record
        return self._started

    def _node(self, name: str) -> Member:
        return self._nodes([name])[name]

    def _node_to_revive(self, name: str) -> Member:
        node = self._node(name)
        if name == LEADER and (warning := self._dev.wrong_leader_warning(node)):
            warn(warning)
        return node

    def _nodes(self, names: Sequence[str]) -> dict[str, Member]:
        """Look up nodes by name, or as `leader`."""
        dev = self._dev
        for name in names:
            if name not in (known := (*dev.names, LEADER)):
                raise InvalidInput(f"there is no node {name!r}; use one of {', '.join(known)}")
        return {name: dev.named(self.leader() if name == LEADER else name) for name in set(names)}

    def _wait(self, problem: str, find: Callable[[], Value | None]) -> Value:
        deadline = time.monotonic() + self._timeout_s
        while not (found := find()):
            if time.monotonic() > deadline:
                raise NotReady(f"{problem} within {self._timeout_s:g} s")
            time.sleep(POLL_S)
        return found

    def _wait_until_caught_up(self, name: str) -> None:
        dev = self._dev
        member = dev.named(name)

        def has_caught_up() -> bool:
            startup.require_alive(dev, member)
            return not startup.reaches_quorum(dev, member) or startup.has_caught_up(dev, member)

        self._wait(f"{name} did not catch up", has_caught_up)

    @property
    def endpoints(self) -> list[str]:
        """The members' URLs, in the order of `members`."""
        return self._dev.endpoints

    @property
    def token(self) -> str:
        """The administrator's token."""
        return self._dev.context().token

    def client(self, **options: Any) -> Client:
        """Return a client that is closed with the cluster. The options are those of `Client`."""
        return self._stack.enter_context(
            Client(**{"endpoints": self.endpoints, "token": self.token} | options)
        )

    def leader(self) -> str:
        """Wait until a running member leads a majority, and return its name."""
        return startup.wait_for_leader(self._dev, self._timeout_s).name

    def kill(self, member: str) -> str:
        """Kill only a node's daemon, with SIGKILL, and return its name. Its tasks and its data stay."""
        node = self._node(member)
        self._dev.kill([node])
        self._report.add_fault(f"kill {node.name}")
        return node.name

    def crash(self, node: str) -> str:
        """Kill a node with its supervisor, tasks and services, and return its name. Its data stays."""
        found = self._node(node)
        self._dev.crash(found)
        self._report.add_fault(f"crash {found.name}")
        return found.name

    def partition(self, group: str | Iterable[str], other: str | Iterable[str] | None = None) -> None:
        """Silently drop all traffic between two groups of nodes, until `heal`. Clients still reach both.

        A group is one name or several. `other` defaults to all other nodes, including those added later.
        """
        first = _listed(group)
        second = [] if other is None else _listed(other)
        nodes = self._nodes(first + second)
        added = self._dev.partition(
            [nodes[name] for name in first], None if other is None else [nodes[name] for name in second]
        )
        self._report.add_fault(f"partition {added.describe(self._dev.names)}")

    def heal(self) -> None:
        """End all partitions. The nodes then reconnect and catch up in the background."""
        self._dev.heal()
        self._report.add_fault("heal")

    def pause(self, member: str) -> str:
        """Freeze a node's daemon with SIGSTOP, and return its name."""
        node = self._node(member)
        self._dev.pause(node)
        self._report.add_fault(f"pause {node.name}")
        if member == LEADER:
            self._paused_leaders.append(node.name)
        return node.name

    def resume(self, member: str) -> None:
        """Continue a paused node. After `pause("leader")`, `leader` means the node that it froze."""
        dev = self._dev
        paused = {each.name for each in dev.members if dev.state(each) == "paused"}
        self._paused_leaders = [name for name in self._paused_leaders if name in paused]
        if member == LEADER and self._paused_leaders:
            member = self._paused_leaders.pop()
        node = self._node_to_revive(member)
        self._dev.resume(node)
        self._report.add_fault(f"resume {node.name}")

    def restart(self, member: str) -> None:
        """Start a node again with its data. If a member reaches a quorum, wait until it has caught up."""
        name = self._node_to_revive(member).name
        dev = self._dev
        node = dev.named(name)
        self._report.add_fault(f"restart {name}")
        startup.restart(dev, node, self._timeout_s)
        if node in dev.members:
            self._wait_until_caught_up(name)

    def log_file(self, member: str) -> Path:
        """A node's log, which is deleted with the cluster."""
        return self._dev.home(self._node(member)).log_file


def _listed(group: str | Iterable[str]) -> list[str]:
    return [group] if isinstance(group, str) or not isinstance(group, Iterable) else list(group)
