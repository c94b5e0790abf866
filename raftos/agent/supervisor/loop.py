"""The supervisor's event loop: starts commands, copies output and enforces leases.

The agent speaks to it through a socket in its folder, one JSON object a line:

    {"do": "cover", "runs": {ID: S}}                their leases last until S seconds of CLOCK_BOOTTIME
    {"do": "start", "order": {...}}                 see `Order`
    {"do": "stop", "run": ID, "grace_s": 10.0}      SIGTERM, and SIGKILL after the grace
    {"do": "forget", "run": ID}                     its end was reported
    {"do": "count"}                                 say which processes belong to which command
    {"do": "lead", "argv": [...], "say": "..."}     this is the daemon; so a stand-in is started for it
    {"do": "stand_in"}                              this is the stand-in (`agent/lease_renewer.py`)

    {"is": "here", "pid": ..., "level": ..., "containment": ..., "limits_memory": ..., "runs": N}   then N of:
    {"is": "running", "run": ID, "pid": ..., "note": ...}
    {"is": "ended", "run": ID, "note": ..., "end": {...}}                  until it is forgotten
    {"is": "counted", "pids": {PID: ID}}
    {"is": "away", "away": true}                                           the daemon; said to its stand-in

An agent that comes back connects again and learns everything anew. A command that was given streams, three
descriptors sent along with its order, belongs to its connection instead of a lease, and ends with it.

One thread does everything and waits for none of its descriptors. Its disk may still hold it up, or somebody
may stop it: so it says, in memory it shares with its guard, until when it has to have killed something, and
the guard (`agent/supervisor/__main__.py`) does that if it is late.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import subprocess
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftos.agent.supervisor.commands import Commands
from raftos.agent.supervisor.containment import Containment
from raftos.agent.supervisor.record import Record, encode
from raftos.agent.supervisor.run import Order, boot_s
from raftos.levels import LEVEL

TICK_S = 0.2
READ_BYTES = 256 * 1024
MOST_STREAMS = 30
MAX_UNREAD_BYTES = 16 * 1024 * 1024
"""An agent that leaves so much unread is hung up on; it learns everything anew when it connects again."""
LAST_GRACE_S = 2.0
"""The grace of all that runs when the keeper itself is told to end."""
PATIENCE_S = 10.0
"""How long the agent that had it started may take to connect."""
STAND_IN_S = 1.0
"""How long a command has to run before a stand-in is started for the daemon."""
RUNNING_DELAY_S = 0.02
"""How long the event `running` waits for `ended`, so that a short task wakes its agent only once."""
LATE_S = 0.15
"""How long after the end of a lease the guard acts, if the keeper has not."""


class Peer:
    """One connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.streams: list[int] = []
        self.unsent = bytearray()
        self.flush_s = 0.0
        """Until when `unsent` may wait; 0 if it may not."""
        self._received = b""

    def receive(self) -> list[dict[str, Any]] | None:
        """The messages that came; None at the end of the connection."""
        try:
            received, streams, _, _ = socket.recv_fds(
                self.socket, READ_BYTES, MOST_STREAMS, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return []
        except ConnectionError:
            return None
        self.streams += streams
        *lines, self._received = (self._received + received).split(b"\n")
        return [json.loads(line.decode()) for line in lines] if received else None

    def send(self, message: dict[str, Any]) -> None:
        self.unsent += encode(message).encode() + b"\n"
        self.flush()

    def send_soon(self, message: dict[str, Any]) -> None:
        if not self.unsent:
            self.flush_s = boot_s() + RUNNING_DELAY_S
        self.unsent += encode(message).encode() + b"\n"

    def flush(self) -> None:
        self.flush_s = 0.0
        with suppress(BlockingIOError, ConnectionError):
            while self.unsent:
                del self.unsent[: self.socket.send(self.unsent)]

    def take_streams(self) -> list[int]:
        taken, self.streams = self.streams[:3], self.streams[3:]
        return taken

    def close(self) -> None:
        self.socket.close()
        for stream in self.streams:
            os.close(stream)


class Supervisor:
    """`due` is told until when something has to have been killed, 0 for nothing."""

    def __init__(
        self, listener: socket.socket, record: Record, containment: Containment, due: Callable[[float], None]
    ) -> None:
        self._listener = listener
        self._record = record
        self._due = due
        self._selector = selectors.DefaultSelector()
        self._commands = Commands(self._selector, record, containment, self._tell)
        self._peers: set[Peer] = set()
        self._owners: dict[str, Peer] = {}
        self._daemon: Peer | None = None
        self._stand_in: Peer | None = None
        self._how: dict[str, Any] | None = None
        """The daemon's words on how to start its stand-in."""
        self._started: subprocess.Popen[bytes] | None = None
        self._waiting: deque[tuple[Peer, dict[str, Any]]] = deque()
        """Orders to be obeyed, one a turn: starts take a while, and leases cannot wait."""
        self._next_s = 0.0
        self._ending = False
        self._expects_until_s = boot_s() + PATIENCE_S

    def run(self) -> None:
        """Keep, until there is nothing to keep and nobody to keep it for, or SIGTERM."""
        woken, wakes = socket.socketpair()
        for end in (woken, wakes, self._listener):
            end.setblocking(False)
        signal.set_wakeup_fd(wakes.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: self._end())
        self._selector.register(woken, selectors.EVENT_READ, lambda: self._wake(woken))
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        while self._is_needed():
            # No longer than a tick, as the clock of `select` stands still while the machine sleeps.
            rest_s = min(max(0.0, self._next_s - boot_s()), TICK_S)
            for key, _ in self._selector.select(0 if self._waiting else rest_s):
                key.data()
            if self._waiting:
                self._obey(*self._waiting.popleft())
                self._next_s = 0.0
            if (now_s := boot_s()) >= self._next_s:
                self._next_s = self._commands.check(now_s)
                self._have_stand_in(now_s)
                self._note_due()
                for peer in list(self._peers):
                    if peer.flush_s > now_s:
                        self._next_s = min(self._next_s, peer.flush_s)
                    elif peer.unsent:
                        self._flush(peer)

    def _is_needed(self) -> bool:
        if self._peers:
            self._expects_until_s = 0.0
        wanted = not self._ending and (bool(self._peers) or boot_s() < self._expects_until_s)
        return wanted or not self._commands.at_rest

    def _wake(self, woken: socket.socket) -> None:
        woken.recv(READ_BYTES)
        if self._started is not None and (code := self._started.poll()) is not None:
            self._started = None
            self._how = None if code else self._how  # One that fails is not tried again and again.
            self._commands.containment.spared.clear()
        self._commands.reap()
        self._next_s = 0.0

    def _end(self) -> None:
        self._ending = True
        self._commands.stop_all(LAST_GRACE_S)

    def _cover(self, leases: dict[str, float]) -> None:
        for name, until_s in leases.items():
            if (run := self._commands.runs.get(name)) is not None:
                run.cover(until_s)
        self._note_due()

    def _note_due(self) -> None:
        end_s = self._commands.first_lease_end_s()
        self._due(0.0 if end_s is None else end_s + LATE_S)

    # The agent.

    def _accept(self) -> None:
        with suppress(BlockingIOError, ConnectionError):
            connection, _ = self._listener.accept()
            connection.setblocking(False)
            peer = Peer(connection)
            self._peers.add(peer)
            self._selector.register(connection, selectors.EVENT_READ, lambda: self._receive(peer))
            containment = self._commands.containment
            runs = [self._event(run) for run in self._record.known if run not in self._owners]
            peer.send({
                "is": "here", "pid": os.getpid(), "containment": containment.kind,
                "limits_memory": containment.limits_memory, "runs": len(runs), "level": LEVEL,
            })  # fmt: skip
            for event in runs:
                peer.send(event)

    def _receive(self, peer: Peer) -> None:
        messages = peer.receive()
        if messages is None:
            self._hang_up(peer)
            return
        for message in messages:
            if message["do"] == "cover":
                self._cover(message["runs"])
            elif message["do"] == "forget" and not self._waiting:
                self._forget(message["run"])
            else:
                self._waiting.append((peer, message))

    def _obey(self, peer: Peer, message: dict[str, Any]) -> None:
        match message["do"]:
            case "start":
                # A daemon of another version may say more than this one understands.
                known = {name: value for name, value in message["order"].items() if name in Order._fields}
                self._start(peer, Order(**known))
            case "stop":
                if (run := self._commands.runs.get(message["run"])) is not None:
                    run.stop("stopped", boot_s(), message["grace_s"])
            case "count":
                runs = self._commands.runs.items()
                peer.send(
                    {"is": "counted", "pids": {pid: name for name, run in runs for pid in run.group.pids()}}
                )
            case "forget":
                self._forget(message["run"])
            case "lead":
                self._daemon, self._how = peer, message
                self._commands.resume_limits()
                self._say_away()
            case "stand_in":
                self._stand_in = peer
                self._say_away()

    def _say_away(self) -> None:
        if self._stand_in is not None:
            self._stand_in.send({"is": "away", "away": self._daemon is None})

    def _have_stand_in(self, now_s: float) -> None:
        """Start a stand-in, if a command depends on a lease and has run for a while, or is alone."""
        if self._how is None or self._started is not None or self._ending:
            return
        began_s = min((run.began_s for run in self._commands.runs.values() if run.until_s), default=now_s)
        if now_s - began_s < STAND_IN_S and (self._daemon is not None or began_s == now_s):
            return
        with suppress(OSError):  # Without it the commands end with their leases.
            self._started = subprocess.Popen(self._how["argv"], stdin=subprocess.PIPE, start_new_session=True)
            self._commands.containment.spared.add(self._started.pid)
            assert self._started.stdin is not None
            with self._started.stdin as said:  # A pipe takes 64 KiB without a reader.
                said.write(self._how["say"].encode())

    def _start(self, peer: Peer, order: Order) -> None:
        """Start a command once, however often it is ordered."""
        streams = [] if order.output else peer.take_streams()
        if order.run in self._record.known:
            self._tell(order.run)
        elif not self._ending:
            if streams:
                self._owners[order.run] = peer
            self._commands.start(order, streams)
            self._note_due()
        for stream in streams:
            os.close(stream)

    def _forget(self, run: str) -> None:
        if run not in self._commands.runs:
            self._owners.pop(run, None)
            self._record.remember({"run": run, "forgotten": True})

    def _tell(self, run: str) -> None:
        """Tell everybody; of a command that belongs to a connection, only that one."""
        owner = self._owners.get(run)
        for peer in self._peers if owner is None else self._peers & {owner}:
            may_wait = peer is self._daemon and run in self._commands.runs
            (peer.send_soon if may_wait else peer.send)(self._event(run))
        if owner is not None and owner not in self._peers:  # No connection is left to acknowledge its end.
            self._forget(run)

    def _event(self, run: str) -> dict[str, Any]:
        known = self._record.known[run]
        event = {"run": run, "note": known.get("note")}
        if "end" in known:
            return {"is": "ended", **event, "end": known["end"]}
        return {"is": "running", **event, "pid": known["pid"]}

    def _flush(self, peer: Peer) -> None:
        peer.flush()
        if len(peer.unsent) > MAX_UNREAD_BYTES:
            self._hang_up(peer)

    def _hang_up(self, peer: Peer) -> None:
        self._selector.unregister(peer.socket)
        peer.close()
        self._peers.discard(peer)
        self._waiting = deque(each for each in self._waiting if each[0] is not peer)
        if peer is self._stand_in:
            self._stand_in = None
        if peer is self._daemon:
            self._daemon, self._next_s = None, 0.0
            self._commands.suspend_limits()
            self._say_away()
        for run in [run for run, owner in self._owners.items() if owner is peer]:
            if run in self._commands.runs:
                self._commands.runs[run].stop("stopped", boot_s())
            else:
                self._forget(run)
