"""The agent's connection to its supervisor, which it starts if necessary.

    FOLDER/
        keeper.socket, record, lock     see `keeper/`
        keeper.log                      what went wrong in a keeper
        output/RUN/                     what it printed (`output.py`)

The keeper is started for the first order, so a machine that runs nothing has none. One that dies is replaced.
The next one says of whatever ran that it was lost, and is given again the orders that its predecessor had
not answered: it notes each before it starts anything, so none of them is started twice.

A keeper outlives an upgrade of the daemon. One of a lower level is replaced as soon as it is idle; until
then, orders that it cannot honour are returned as not started.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog

from raftos.agent.supervisor.run import Order, Reason
from raftos.levels import LEVEL, TASKS_SINCE

MOST_LINE_BYTES = 4 * 1024 * 1024
RETRY_S = 1.0
ROOT = Path(__file__).parents[2]
"""The folder of the package: the keeper is started without looking for installed ones."""

_UCRED = struct.Struct("3i")
_log = structlog.get_logger(__name__)


class Here(msgspec.Struct, frozen=True, tag_field="is", tag="here"):
    pid: int
    containment: Literal["cgroup", "tree"]
    limits_memory: bool
    runs: int
    level: int = TASKS_SINCE


class Running(msgspec.Struct, frozen=True, tag_field="is", tag="running"):
    run: str
    pid: int
    note: Any = None


class End(msgspec.Struct, frozen=True):
    """How a command ended. `exit_code` is None if nobody saw it, or if it never became the command."""

    reason: Reason
    exit_code: int | None
    message: str
    is_broken: bool = False
    """It did not begin, and nothing would: the fault is the machine's."""
    began_ms: int = 0
    ended_ms: int = 0
    ran_s: float = 0.0
    cpu_s: float = 0.0
    peak_bytes: int = 0
    byte_seconds: int = 0
    output_bytes: int = 0
    result: Any = None
    result_error: str = ""
    """Why its result was dropped."""


class Ended(msgspec.Struct, frozen=True, tag_field="is", tag="ended"):
    run: str
    end: End
    note: Any = None


class Counted(msgspec.Struct, frozen=True, tag_field="is", tag="counted"):
    pids: dict[int, str]


class Away(msgspec.Struct, frozen=True, tag_field="is", tag="away"):
    """Said to the stand-in: whether the daemon is."""

    away: bool


decode_event = msgspec.json.Decoder(Here | Running | Ended | Counted | Away).decode


class SupervisorClient:
    """`heard` is called with everything the keeper says of a command, after a reconnect with all it knows."""

    def __init__(
        self,
        folder: Path,
        heard: Callable[[Running | Ended], None],
        *,
        kind: str = "cgroup",
        stand_in: tuple[Sequence[str], str] | None = None,
    ) -> None:
        """`stand_in`: a command that renews leases while this process is away, and what it is told."""
        self.folder = folder
        self.here: Here | None = None
        """The keeper, as it introduced itself; None without one."""
        self._heard = heard
        self._kind = kind
        self._stand_in = stand_in
        self._orders: dict[str, Order] = {}
        """Those that no keeper has answered yet."""
        self._unseen: set[str] = set()
        """Those of them that were sent to none."""
        self._in_use: set[str] = set()
        """The runs that the present keeper was sent or has reported, until they are forgotten."""
        self._to_forget: set[str] = set()
        """Runs that were forgotten while no keeper was connected."""
        self._sessions = 0
        self._writer: asyncio.StreamWriter | None = None
        self._questions: list[asyncio.Future[dict[int, str]]] = []
        self._connected = asyncio.Event()
        self._wanted = asyncio.Event()
        self.caught_up = asyncio.Event()
        """Set once everything that an earlier daemon left is known."""

    @property
    def level(self) -> int:
        """The highest level of an order that can run now."""
        return LEVEL if self.here is None else min(LEVEL, self.here.level)

    async def run(self) -> None:
        """Be connected whenever there is a reason to; until cancelled."""
        (self.folder / "output").mkdir(mode=0o700, parents=True, exist_ok=True)
        if _is_used(self.folder / "record"):
            self._wanted.set()
        else:
            self.caught_up.set()
        while True:
            await self._wanted.wait()
            try:
                await self._talk(*await self._connect())
            except OSError as error:
                _log.error("there is no keeper, so no command can run", reason=str(error))
                self._give_back(f"the supervisor on this node is unavailable: {error}")
                await asyncio.sleep(RETRY_S)

    def _give_back(self, why: str) -> None:
        """Say of orders that certainly were not begun that they are not: another machine may do better."""
        for run in sorted(self._unseen):
            self._unseen.discard(run)
            self._heard(Ended(run, End("not_started", None, why, is_broken=True), self._orders.pop(run).note))

    def start(self, order: Order) -> None:
        if self._writer is not None and order.level > self.level:
            self._orders.pop(order.run, None)
            self._unseen.discard(order.run)
            returned = Ended(order.run, End("not_started", None, "", is_broken=True), order.note)
            asyncio.get_running_loop().call_soon(self._heard, returned)
            return
        self._orders[order.run] = order
        if self._writer is None:
            self._unseen.add(order.run)
        else:
            self._unseen.discard(order.run)
            self._in_use.add(order.run)
        self._wanted.set()
        self._send({"do": "start", "order": order._asdict()})

    def cover(self, leases: dict[str, float]) -> None:
        """Let these commands go on until then, in seconds of CLOCK_BOOTTIME."""
        for run in leases.keys() & self._orders.keys():
            self._orders[run] = self._orders[run]._replace(until_s=leases[run])
        self._send({"do": "cover", "runs": leases})

    def stop(self, run: str, grace_s: float) -> None:
        """SIGTERM, and SIGKILL after the grace."""
        self._send({"do": "stop", "run": run, "grace_s": grace_s})

    def forget(self, run: str) -> None:
        """The end of this one was reported; it is not said again."""
        if self._writer is None:
            self._to_forget.add(run)
        self._send({"do": "forget", "run": run})
        self._in_use.discard(run)
        self._replace_if_outdated()

    def set_sessions(self, count: int) -> None:
        """Record how many `exec` sessions use the keeper through connections of their own."""
        self._sessions = count
        self._replace_if_outdated()

    def _replace_if_outdated(self) -> bool:
        """End an idle keeper of a lower level, and return whether it did. `run` starts the next one."""
        if self._writer is None or self.here is None or self.level == LEVEL or self._in_use or self._sessions:
            return False
        try:
            if not _is_visible(self._writer.get_extra_info("socket")):
                return False
            os.kill(self.here.pid, signal.SIGTERM)
        except OSError as error:
            _log.warning("cannot replace the keeper of an older version", reason=str(error))
            return False
        _log.info("replacing the idle keeper of an older version", keeper_level=self.here.level)
        self.here = self._writer = None
        self._connected.clear()
        return True

    async def ready(self) -> None:
        """Wait until there is a keeper, and start one if need be."""
        self._wanted.set()
        while not self._connected.is_set():
            await self._connected.wait()

    async def pids(self) -> dict[int, str]:
        """Which processes belong to which command."""
        if self._writer is None:
            return {}
        answer: asyncio.Future[dict[int, str]] = asyncio.get_running_loop().create_future()
        self._questions.append(answer)
        self._send({"do": "count"})
        return await answer

    def _answer(self, pids: dict[int, str]) -> None:
        for question in self._questions:
            if not question.done():
                question.set_result(pids)
        self._questions.clear()

    def _send(self, message: dict[str, Any]) -> None:
        if self._writer is not None:
            self._writer.write(msgspec.json.encode(message) + b"\n")

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Raises OSError."""
        try:
            connection = connect(self.folder)
        except (FileNotFoundError, ConnectionRefusedError):
            await self._launch()
            connection = connect(self.folder)
        return await asyncio.open_unix_connection(sock=connection, limit=MOST_LINE_BYTES)

    async def _launch(self) -> None:
        """Start a keeper, and return once it listens. Raises OSError."""
        kept = {name: os.environ[name] for name in ("PATH", "LANG", "LC_ALL", "TZ") if name in os.environ}
        with (self.folder / "keeper.log").open("ab") as log:
            started = await asyncio.to_thread(
                subprocess.run,
                [sys.executable, "-S", "-P", "-m", "raftos.agent.supervisor", str(self.folder), self._kind],
                env={**kept, "PYTHONPATH": str(ROOT)},
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, check=False,
            )  # fmt: skip
        if started.returncode:
            raise OSError(f"the supervisor exited with code {started.returncode}; see {log.name}")

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            left: int | None = None
            while line := await reader.readline():
                event = decode_event(line)
                if isinstance(event, Here):
                    self.here, left = event, event.runs
                    self._in_use.clear()
                elif isinstance(event, Counted):
                    self._answer(event.pids)
                elif not isinstance(event, Away):
                    self._orders.pop(event.run, None)
                    self._in_use.add(event.run)
                    left = None if left is None else left - 1
                    self._heard(event)
                if left == 0:
                    left = None
                    self._begin(writer)
        except ConnectionError:
            pass  # It died; the next one says what became of everything.
        finally:
            self.here, self._writer = None, None
            self._connected.clear()
            self._answer({})
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()

    def _begin(self, writer: asyncio.StreamWriter) -> None:
        """Everything it knows was said: give it the orders it does not know."""
        self._writer = writer
        while self._to_forget:
            run = self._to_forget.pop()
            self._send({"do": "forget", "run": run})
            self._in_use.discard(run)
        if self._replace_if_outdated():
            return
        if self._stand_in is not None:
            argv, say = self._stand_in
            self._send({"do": "lead", "argv": argv, "say": say})
        self._connected.set()
        self.caught_up.set()
        for order in list(self._orders.values()):
            self.start(order)


def connect(folder: Path) -> socket.socket:
    """A connection to the keeper of a folder. Raises OSError."""
    # The path of a socket may have 108 bytes; that of a descriptor is short.
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.setblocking(False)  # A keeper that was stopped accepts nobody; that is an error, not a wait.
    try:
        connection.connect(f"/proc/self/fd/{descriptor}/keeper.socket")
    except BaseException:
        connection.close()
        raise
    finally:
        os.close(descriptor)
    return connection


def stop_supervisor(folder: Path) -> None:
    """End the supervisor of a folder and all its commands, if it runs in this pid namespace."""
    with suppress(OSError), connect(folder) as connection, connection.makefile("rb") as lines:
        connection.settimeout(RETRY_S)
        if (
            _is_visible(connection)
            and (line := lines.readline())
            and isinstance(here := decode_event(line), Here)
        ):
            os.kill(here.pid, signal.SIGTERM)


def _is_visible(connection: socket.socket) -> bool:
    """Whether the peer is in this pid namespace. If not, its pid names a different process here."""
    return bool(_UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[0])


def _is_used(record: Path) -> bool:
    try:
        return record.stat().st_size > 0
    except OSError:
        return False
