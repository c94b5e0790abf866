"""A private cluster of real members for an application's tests: `with Cluster() as cluster:`.

It is a dev cluster in a temporary `RAFTOS_HOME`. Inside the block, that variable replaces all other `RAFTOS_`
variables, so `Client()`, `raftos://` URLs and the CLI in subprocesses reach only this cluster.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self, TypeVar

from raftos.client import Client
from raftos.client.arguments import Duration, seconds
from raftos.dev import startup
from raftos.dev.cluster import POLL_S, DevCluster, Member
from raftos.dev.place import DEFAULT, MAX_MEMBERS, Place
from raftos.errors import InvalidInput, NotReady, StartupError

_WATCHDOG = 'read _ || { "$0" -c "from raftos.testing import _stop_abandoned as s; s()" && rm -r "$1"; }'
"""Stops the members if the test process dies."""
_EMPTY = dict.fromkeys(
    ("RAFTOS_CONTEXT", "RAFTOS_ENDPOINTS", "RAFTOS_SECRET_FILE", "RAFTOS_TOKEN", "RAFTOS_TOKEN_FILE"), ""
)
"""If these were unset, an application's `load_dotenv` would fill in its real cluster."""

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
    """`size` members named `n1`, `n2` and so on. A wait raises NotReady after `timeout_s`."""

    def __init__(self, size: int = 3, *, timeout_s: Duration = 60) -> None:
        if type(size) is not int or not 1 <= size <= MAX_MEMBERS:
            raise InvalidInput(f"`size` must be from 1 to {MAX_MEMBERS}")
        self.members = [f"n{number}" for number in range(1, size + 1)]
        self._timeout_s, self._stack = seconds("timeout_s", timeout_s), ExitStack()
        self._started: DevCluster | None = None

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            home = tempfile.mkdtemp(prefix="raftos-")
            stack.callback(shutil.rmtree, home, ignore_errors=True)
            stack.enter_context(_variables(_EMPTY | {"RAFTOS_HOME": home}))
            (place := Place(DEFAULT)).folder.mkdir()
            self._started = dev = DevCluster.create(place.directory(None), len(self.members))
            place.register(dev)
            watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG, sys.executable, home], stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip
            stack.callback(watchdog.communicate, b"\n", self._timeout_s)
            stack.callback(self._stop)
            try:
                self._start()
            except StartupError:  # A concurrent test may have taken a port.
                dev.kill(dev.members)
                self._start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start(self) -> None:
        startup.bring_up(self._dev, None, self._timeout_s)
        for name in self.members:
            self._wait_until_caught_up(name)

    def _stop(self) -> None:
        dev, self._started = self._dev, None
        dev.kill(dev.machines)
        dev.stop(dev.machines)  # Stops their tasks.

    @property
    def _dev(self) -> DevCluster:
        if self._started is None:
            raise InvalidInput("the cluster runs only inside its `with` block")
        # The test may have run `raftos dev restart`.
        self._started.record = DevCluster.open(self._started.directory).record
        return self._started

    def _member(self, dev: DevCluster, name: str) -> Member:
        if name not in self.members:
            raise InvalidInput(f"`member` is {name!r}; use one of {', '.join(self.members)}")
        return dev.named(name)

    def _wait(self, problem: str, find: Callable[[], Value | None]) -> Value:
        deadline = time.monotonic() + self._timeout_s
        while not (found := find()):
            if time.monotonic() > deadline:
                raise NotReady(f"{problem} within {self._timeout_s:g} s")
            time.sleep(POLL_S)
        return found

    def _has_quorum(self) -> bool:
        dev = self._dev
        return 2 * sum(dev.state(each) == "running" for each in dev.members) > len(dev.members)

    def _wait_until_caught_up(self, name: str) -> None:
        member = self._member(dev := self._dev, name)

        def has_caught_up() -> bool:
            startup.require_alive(dev, member)
            return not self._has_quorum() or startup.has_caught_up(dev, member)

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
        """Wait until a running member leads, and return its name."""
        return self._wait(
            "no leader was elected", lambda: startup.leader_of(self._dev) if self._has_quorum() else None
        )

    def kill(self, member: str) -> None:
        """Kill a member with SIGKILL. Its data stays."""
        (dev := self._dev).kill([self._member(dev, member)])

    def pause(self, member: str) -> None:
        """Freeze a member with SIGSTOP."""
        (dev := self._dev).pause(self._member(dev, member))

    def resume(self, member: str) -> None:
        """Continue a paused member."""
        (dev := self._dev).resume(self._member(dev, member))

    def restart(self, member: str) -> None:
        """Start a member again with its data. With a quorum, wait until it has caught up."""
        (dev := self._dev).check_startable(found := self._member(dev, member))
        dev.stop([found], keep_tasks=True)
        dev.spawn(found)
        startup.wait_until_back(dev, found, self._timeout_s)
        self._wait_until_caught_up(member)

    def log_file(self, member: str) -> Path:
        """A member's log, which is deleted with the cluster."""
        return (dev := self._dev).home(self._member(dev, member)).log_file
