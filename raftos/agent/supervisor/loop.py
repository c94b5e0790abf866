"""The supervisor's event loop: starts commands, copies output and enforces leases.

The agent connects to a Unix socket in the supervisor's directory. Each line is one JSON object:

    {"do": "cover", "runs": {ID: S}}                extend leases until S seconds of CLOCK_BOOTTIME
    {"do": "start", "order": {...}}                 see `Order`
    {"do": "stop", "run": ID, "grace_s": 10.0}      the stop signal, then SIGKILL after the grace period
    {"do": "forget", "run": ID}                     the cluster has acknowledged the run's end
    {"do": "interrupt_tasks"}                       stop the tasks; report their ends once this client leaves
    {"do": "count"}                                 list the pids of each command
    {"do": "lead", "argv": [...], "say": "..."}     sent by the daemon: configures its lease renewer
    {"do": "protect", "paths": [...]}               sent by the daemon: directories to keep locked
    {"do": "stand_in"}                              sent by the lease renewer (`agent/lease_renewer.py`)

    {"is": "here", "pid": ..., "level": ..., "containment": ..., "limits_memory": ..., "runs": N}   then N of:
    {"is": "running", "run": ID, "pid": ..., "note": ...}
    {"is": "ended", "run": ID, "note": ..., "end": {...}}       repeated on reconnect, until forgotten
    {"is": "counted", "pids": {PID: ID}, "memory_kills": {ID: N}}
    {"is": "away", "away": true, "say": "..."}                  to the lease renewer: the daemon is down

An agent that reconnects receives the state of every run. A command whose order came with three descriptors
for its stdio is bound to that connection instead of a lease, and is stopped when the connection closes.

A single thread does everything, without blocking on descriptors. A hung disk or SIGSTOP can still stall it,
so it publishes its deadlines to the guard (`guard.py`), always before a command starts or is thawed.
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
from raftos.agent.supervisor.directory_locks import DirectoryLocks
from raftos.agent.supervisor.record import CommandRecord, encode
from raftos.agent.supervisor.run import Deadline, Order, boot_s
from raftos.levels import LEVEL

TICK_S = 0.2
READ_BYTES = 256 * 1024
MAX_STREAMS = 30
"""The most descriptors that one read from a client accepts."""
MAX_UNREAD_BYTES = 16 * 1024 * 1024
"""A client with more unread bytes than this is disconnected; it receives the full state on reconnecting."""
LAST_GRACE_S = 2.0
"""The time from SIGTERM to SIGKILL for all commands when the supervisor itself receives SIGTERM."""
CONNECT_TIMEOUT_S = 10.0
"""How long a new supervisor waits for its agent to connect before exiting."""
RENEWER_START_S = 20.0
"""The longest time that the first task waits for the lease renewer to start."""
RUNNING_DELAY_S = 0.02
"""How long a `running` event is delayed, so that a short task's `ended` event is sent in the same write."""
STALL_S = 0.05
"""After a longer loop iteration, renewals that arrived meanwhile are read before any lease is enforced."""


class Peer:
    """A connection from the agent, the lease renewer or an `exec` command."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.streams: list[int] = []
        self.unsent = bytearray()
        self.flush_s = 0.0
        """The deadline for writing buffered outgoing messages to the socket, in seconds of CLOCK_BOOTTIME; 0
        means write immediately.
        """
        self._partial_line = b""

    def receive(self) -> list[dict[str, Any]] | None:
        """Read the available messages; None once the connection is closed."""
        try:
            received, streams, _, _ = socket.recv_fds(
                self.socket, READ_BYTES, MAX_STREAMS, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return []
        except ConnectionError:
            return None
        self.streams += streams
        if not received:
            return None
        lines = (self._partial_line + received).split(b"\n")
        self._partial_line = lines.pop()
        return [json.loads(line.decode()) for line in lines]

    def send(self, message: dict[str, Any]) -> None:
        self.unsent += encode(message).encode() + b"\n"
        self.flush()

    def send_soon(self, message: dict[str, Any]) -> None:
        """Queue a message, to be written with the next one or after `RUNNING_DELAY_S`."""
        if not self.unsent:
            self.flush_s = boot_s() + RUNNING_DELAY_S
        self.unsent += encode(message).encode() + b"\n"

    def flush(self) -> None:
        self.flush_s = 0.0
        with suppress(BlockingIOError, ConnectionError):
            while self.unsent:
                sent_bytes = self.socket.send(self.unsent)
                del self.unsent[:sent_bytes]

    def take_streams(self) -> list[int]:
        """Remove and return the stdin, stdout and stderr that came with the next order."""
        taken = self.streams[:3]
        self.streams = self.streams[3:]
        return taken

    def close(self) -> None:
        self.socket.close()
        for stream in self.streams:
            os.close(stream)


class Supervisor:
    """The supervisor's event loop. `publish` sends the deadlines of its commands to the guard."""

    def __init__(
        self,
        listener: socket.socket,
        record: CommandRecord,
        containment: Containment,
        publish: Callable[[dict[str, Deadline]], None],
    ) -> None:
        self._listener = listener
        self._record = record
        self._publish_deadlines = publish
        self._selector = selectors.DefaultSelector()
        self._commands = Commands(
            self._selector,
            record,
            containment,
            notify=self._notify,
            has_daemon=self._has_daemon,
            publish=self._update_deadline,
        )
        self._locks = DirectoryLocks()
        self._peers: set[Peer] = set()
        self._owners: dict[str, Peer] = {}
        """By run, the connection to which a command with its own stdio is bound."""
        self._daemon: Peer | None = None
        self._renewer: Peer | None = None
        self._is_handing_over = False
        """Whether the renewer continues, because a restarted daemon has not reached the cluster yet."""
        self._renewer_launch: dict[str, Any] | None = None
        """The daemon's message with the argv and stdin for starting the lease renewer process."""
        self._renewer_process: subprocess.Popen[bytes] | None = None
        self._renewer_due_s = 0.0
        self._waiting: deque[tuple[Peer, dict[str, Any]]] = deque()
        """Received client messages not handled yet. One is handled per loop iteration, so that slow command
        starts do not delay lease checks.
        """
        self._next_check_s = 0.0
        self._is_stopping = False
        self._withheld: dict[str, Peer] = {}
        """The tasks whose end is not reported while the client that interrupted them is connected."""
        self._connect_deadline_s = boot_s() + CONNECT_TIMEOUT_S

    def run(self) -> None:
        """Run until no commands and no clients remain. SIGTERM stops the commands, then ends the loop."""
        wakeup_reader, wakeup_writer = socket.socketpair()
        for end in (wakeup_reader, wakeup_writer, self._listener):
            end.setblocking(False)
        signal.set_wakeup_fd(wakeup_writer.fileno(), warn_on_full_buffer=False)
        # Only a signal that has a handler is written to the wakeup socket.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
            # Commands would inherit an ignored signal, as after `nohup`, and could not be stopped with it.
            if signal.getsignal(number) == signal.SIG_IGN:
                signal.signal(number, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: self._end())
        self._selector.register(wakeup_reader, selectors.EVENT_READ, lambda: self._wake(wakeup_reader))
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        while self._is_needed():
            # Wait at most one tick, because the clock of `select` stops while the host is suspended.
            began_s = boot_s()
            timeout_s = min(max(0.0, self._next_check_s - began_s), TICK_S)
            for key, _ in self._selector.select(0 if self._has_message() else timeout_s):
                key.data()
            if self._has_message():
                self._handle(*self._waiting.popleft())
                self._next_check_s = 0.0
            now_s = boot_s()
            if now_s >= self._next_check_s:
                self._check(now_s, has_stalled=now_s - began_s > STALL_S)
        signal.set_wakeup_fd(-1)  # Its socket closes now, and a child may still exit.

    def _check(self, now_s: float, *, has_stalled: bool) -> None:
        """Enforce the commands' leases and limits, write the delayed events, and schedule the next check."""
        if has_stalled:  # Renewals may have arrived meanwhile.
            for peer in list(self._peers):
                self._receive(peer)
        self._next_check_s = self._commands.check(now_s)
        self._update_deadline()
        for peer in list(self._peers):
            if peer.flush_s > now_s:
                self._next_check_s = min(self._next_check_s, peer.flush_s)
            elif peer.unsent:
                self._flush(peer)

    def _has_message(self) -> bool:
        """Whether a message can be handled. A task starts only once it can survive a daemon restart."""
        if not self._waiting:
            return False
        _, message = self._waiting[0]
        has_lease = message.get("order", {}).get("until_s") is not None
        if not has_lease:
            return True
        self._ensure_renewer()
        return self._renewer is not None or self._renewer_process is None or boot_s() >= self._renewer_due_s

    def _has_daemon(self) -> bool:
        return any(peer is not self._renewer for peer in self._peers)

    def _is_needed(self) -> bool:
        """Return whether the supervisor still has commands or clients, or awaits its first connection."""
        if self._peers:
            self._connect_deadline_s = 0.0
        # The lease renewer keeps the node alive until the daemon can report the ends in the record.
        is_in_use = self._has_daemon() or bool(self._peers and self._record.entries)
        has_clients = not self._is_stopping and (is_in_use or boot_s() < self._connect_deadline_s)
        return has_clients or not self._commands.is_idle

    def _wake(self, wakeup_reader: socket.socket) -> None:
        """Reap the children that have exited, after a signal has woken the loop."""
        wakeup_reader.recv(READ_BYTES)
        exit_code = self._renewer_process.poll() if self._renewer_process else None
        if self._renewer_process is not None and exit_code is not None:
            self._commands.containment.spared.discard(self._renewer_process.pid)
            self._renewer_process = None
            if exit_code:  # Do not restart a lease renewer that exited with an error.
                self._renewer_launch = None
        self._commands.reap()
        self._next_check_s = 0.0

    def _end(self) -> None:
        """Begin the shutdown after SIGTERM: stop all commands, and start no more."""
        self._is_stopping = True
        self._commands.stop_all(LAST_GRACE_S)

    def _extend_leases(self, leases: dict[str, float]) -> None:
        """Extend the leases of running commands, and of those whose orders are still queued."""
        for name, until_s in leases.items():
            run = self._commands.runs.get(name)
            if run is not None:
                run.extend_lease(until_s)
                if run.may_resume:
                    self._next_check_s = 0.0
        queued_orders = (message["order"] for _, message in self._waiting if message["do"] == "start")
        for order in queued_orders:
            if order.get("until_s") is not None:
                order["until_s"] = max(order["until_s"], leases.get(order["run"], 0.0))
        self._update_deadline()

    def _update_deadline(self, starting: Order | None = None) -> None:
        """Publish the deadlines of all commands to the guard, including one that is about to start."""
        deadlines = {}
        for name, run in self._commands.runs.items():
            deadline = run.deadline()
            if deadline:
                deadlines[name] = deadline
        if starting is not None and starting.until_s is not None and boot_s() < starting.until_s:
            deadlines[starting.run] = (starting.until_s, 0.0, "")
        self._publish_deadlines(deadlines)

    # Client connections.

    def _accept(self) -> None:
        """Accept a client's connection, and send it the state of all runs."""
        with suppress(BlockingIOError, ConnectionError):
            connection, _ = self._listener.accept()
            connection.setblocking(False)
            peer = Peer(connection)
            self._peers.add(peer)
            self._selector.register(connection, selectors.EVENT_READ, lambda: self._receive(peer))
            self._send_state(peer)

    def _send_state(self, peer: Peer) -> None:
        """Send the supervisor's features, then the state of each run that is not bound to a connection."""
        containment = self._commands.containment
        events = [self._event(run) for run in self._record.entries if run not in self._owners]
        peer.send({
            "is": "here", "pid": os.getpid(), "containment": containment.kind,
            "limits_memory": containment.limits_memory, "runs": len(events), "level": LEVEL,
        })  # fmt: skip
        for event in events:
            peer.send(event)

    def _receive(self, peer: Peer) -> None:
        """Read a client's messages. Renewals apply immediately, and anything slow is queued."""
        messages = peer.receive()
        if messages is None:
            self._disconnect(peer)
            return
        for message in messages:
            if (
                self._is_handing_over
                and peer is self._daemon
                and message["do"] in {"cover", "forget", "start"}
            ):
                # The daemon sends these only after it has reached the cluster.
                self._is_handing_over = False
                self._notify_renewer()
            if message["do"] == "cover":
                self._extend_leases(message["runs"])
            elif message["do"] == "stand_in":
                self._renewer = peer
                self._notify_renewer()
            elif message["do"] == "forget" and not self._waiting:
                self._forget(message["run"])
            else:
                self._waiting.append((peer, message))

    def _handle(self, peer: Peer, message: dict[str, Any]) -> None:
        """Carry out one queued message of a client."""
        match message["do"]:
            case "start":
                # Ignore fields that a daemon of another version may have added.
                fields = {name: value for name, value in message["order"].items() if name in Order._fields}
                self._start(peer, Order(**fields))
            case "stop":
                run = self._commands.runs.get(message["run"])
                if run is not None and run.state == "running":
                    run.stop(message.get("reason", "stopped"), boot_s(), message["grace_s"])
            case "interrupt_tasks":
                self._interrupt_tasks(peer)
            case "count":
                runs = self._commands.runs.items()
                pids = {pid: name for name, run in runs if not run.order.within for pid in run.group.pids()}
                kills = {name: run.memory_kills for name, run in runs if run.memory_kills}
                peer.send({"is": "counted", "pids": pids, "memory_kills": kills})
            case "forget":
                self._forget(message["run"])
            case "lead":
                self._daemon = peer
                self._renewer_launch = message
                self._commands.resume_limits()
                if self._commands.runs:
                    self._ensure_renewer()
                self._is_handing_over = self._renewer is not None and bool(self._record.entries)
                if not self._is_handing_over:
                    self._notify_renewer()
            case "protect":
                self._locks.release()
                self._locks = DirectoryLocks(message["paths"])
                self._locks.acquire()

    def _interrupt_tasks(self, peer: Peer) -> None:
        """Stop the running tasks as lost. Their ends are withheld, so that they do not start again yet."""
        for name, run in self._commands.runs.items():
            # Not only the jobs: a task that uses a job would fail without it, and would not run again.
            is_task = name not in self._owners and not run.order.is_service
            if is_task and run.state == "running" and not run.is_stopping:
                self._withheld[name] = peer
                run.stop("lost", boot_s())

    def _notify_renewer(self) -> None:
        """Send the lease renewer the state of all runs, and whether the daemon is down."""
        if self._renewer is not None:
            self._send_state(self._renewer)
            configuration = self._renewer_launch["say"] if self._renewer_launch else ""
            self._renewer.send({"is": "away", "away": self._daemon is None, "say": configuration})

    def _ensure_renewer(self) -> None:
        """Start the lease renewer, if the daemon has configured one and it is not running."""
        if self._renewer_launch is None or self._renewer_process is not None or self._is_stopping:
            return
        self._renewer_due_s = boot_s() + RENEWER_START_S
        with suppress(OSError):  # Without a renewer, commands end when their leases expire.
            self._renewer_process = subprocess.Popen(
                self._renewer_launch["argv"], stdin=subprocess.PIPE, start_new_session=True
            )
            self._commands.containment.spared.add(self._renewer_process.pid)
            assert self._renewer_process.stdin is not None
            # The write does not block, because the renewer's configuration fits in the pipe's 64 KiB buffer.
            with self._renewer_process.stdin as stdin:
                stdin.write(self._renewer_launch["say"].encode())

    def _start(self, peer: Peer, order: Order) -> None:
        """Start a command. If it was already requested, only resend its state to the client."""
        streams = [] if order.output else peer.take_streams()
        if order.run in self._record.entries:
            self._notify(order.run)
        elif not self._is_stopping:
            if streams:
                self._owners[order.run] = peer
            self._commands.start(order, streams)
            self._locks.acquire()
        for stream in streams:
            os.close(stream)

    def _forget(self, run: str) -> None:
        """Delete an ended run from the record."""
        if run not in self._commands.runs:
            self._owners.pop(run, None)
            self._record.append_best_effort({"run": run, "forgotten": True})

    def _notify(self, run: str) -> None:
        """Send a command's state to all clients; for an `exec` command, only to the one that started it."""
        self._update_deadline()  # The daemon stops renewing the lease of a command that has ended.
        if run in self._withheld:
            return
        owner = self._owners.get(run)
        event = self._event(run)
        running = self._commands.runs.get(run)
        if running is not None and running.total_paused_s:
            event["paused_s"] = round(running.total_paused_s, 1)
        recipients = self._peers if owner is None else self._peers & {owner}
        for peer in recipients:
            if peer is self._renewer and self._daemon is not None and not self._is_handing_over:
                continue  # It gets the whole state when the daemon disconnects.
            if peer is self._daemon and running is not None:
                peer.send_soon(event)
            else:
                peer.send(event)
        # The client that started the command has disconnected, so no acknowledgement of its end will come.
        if owner is not None and owner not in self._peers:
            self._forget(run)

    def _event(self, run: str) -> dict[str, Any]:
        """Build the `running` or `ended` message for a run from its record."""
        entry = self._record.entries[run]
        event = {"run": run, "note": entry.get("note")}
        if "end" in entry:
            return {"is": "ended", **event, "end": entry["end"]}
        return {"is": "running", **event, "pid": entry["pid"]}

    def _flush(self, peer: Peer) -> None:
        """Write a client's buffered messages, and disconnect it if too many are unread."""
        peer.flush()
        if len(peer.unsent) > MAX_UNREAD_BYTES:
            self._disconnect(peer)

    def _disconnect(self, peer: Peer) -> None:
        """Close a connection, drop its queued messages, and stop the commands that are bound to it."""
        self._selector.unregister(peer.socket)
        peer.close()
        self._peers.discard(peer)
        self._waiting = deque((sender, message) for sender, message in self._waiting if sender is not peer)
        if peer is self._renewer:
            self._renewer = None
        if peer is self._daemon:
            self._daemon = None
            self._next_check_s = 0.0
            self._commands.fork_server.close()  # The next daemon may come with another Python.
            self._commands.suspend_limits()
            self._notify_renewer()
        for run in [run for run, client in self._withheld.items() if client is peer]:
            del self._withheld[run]
            if run in self._record.entries and run not in self._commands.runs:
                self._notify(run)
        for run in [run for run, owner in self._owners.items() if owner is peer]:
            if run in self._commands.runs:
                self._commands.runs[run].stop("stopped", boot_s())
            else:
                self._forget(run)
