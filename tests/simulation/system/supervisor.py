"""A supervisor that starts no processes. The shipped `Run` decides when a command is frozen or killed.

A command is `work SECONDS EXIT_CODE`. It ignores SIGTERM, which is the worst case for leases.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

from raftos.agent.supervisor.run import Order, Run, boot_s
from raftos.levels import LEVEL

PORT = 1
KILLED = 137


class Command(Run):
    def __init__(self, order, on_exit, on_thaw):
        group = SimpleNamespace(kill=partial(on_exit, KILLED), pids=list)
        group.cgroup = ""
        super().__init__(order._replace(output=None), None, group, 0, boot_s(), order.environment)
        self._freezer, self._on_thaw, self.is_frozen = self, on_thaw, False
        self.task = self.variables["RAFTOS_TASK_ID"]
        self.service = self.variables.get("RAFTOS_TASK_SERVICE")
        self.version = int(self.variables.get("RAFTOS_TASK_SERVICE_VERSION", 0))

    def _signal(self, target):
        """The command ignores it, but the SIGCONT that follows would continue it."""
        if self.is_frozen:
            self.thaw()

    def freeze(self):
        self.is_frozen = True
        return True

    def is_cgroup_frozen(self):
        return self.is_frozen

    def thaw(self):
        self.is_frozen = False
        self._on_thaw(self)


class Supervisor:
    """Speaks the protocol of `agent/supervisor/loop.py`. `on_start` gets each started or thawed command."""

    def __init__(self, on_start, succeeded):
        self.running = {}
        self.is_broken = False
        """Whether every command fails after a second, as without a mount."""
        self._on_start, self._succeeded = on_start, succeeded
        self._events = {}
        self._writer = self._timer = None

    async def serve(self):
        process = asyncio.get_running_loop()
        listener = process.runtime.network.bind(process.host.address, PORT)
        while True:
            self._writer, reader = await listener.backlog.get(), asyncio.StreamReader()
            self._writer.attach(asyncio.StreamReaderProtocol(reader))
            features = {"containment": "cgroup", "limits_memory": True, "level": LEVEL}
            self._send({"is": "here", "pid": 0, "runs": len(self._events), **features})
            for event in self._events.values():
                self._send(event)
            with suppress(ConnectionError):
                async for line in reader:
                    self._handle(json.loads(line))
                    self._check()

    def _handle(self, message):
        match message:
            case {"do": "start", "order": order}:
                self._start(Order(**order))
            case {"do": "cover", "runs": leases}:
                for run in leases.keys() & self.running.keys():
                    self.running[run].extend_lease(leases[run])
            case {"do": "stop", "run": run, "grace_s": grace_s} if run in self.running:
                self.running[run].stop(message["reason"], boot_s(), grace_s)
            case {"do": "forget", "run": run} if run not in self.running:
                self._events.pop(run, None)
            case {"do": "count"}:
                self._send({"is": "counted", "pids": {}})

    def _start(self, order):
        run = order.run
        if run not in self._events:
            self.running[run] = command = Command(order, partial(self._exit, run), self._on_start)
            self._events[run] = {"is": "running", "run": run, "pid": 0, "note": order.note}
            *_, seconds, code = (1, 1) if self.is_broken else order.argv
            asyncio.get_running_loop().call_later(float(seconds), self._exit, run, int(code))
            self._on_start(command)
        self._send(self._events[run])

    def _check(self):
        if self._timer is not None:
            self._timer.cancel()
        if due := [command.check(boot_s()) for command in list(self.running.values())]:
            self._timer = asyncio.get_running_loop().call_at(min(due), self._check)

    def _exit(self, run, code):
        if code != KILLED and run in self.running and self.running[run].is_frozen:
            asyncio.get_running_loop().call_later(0.5, self._exit, run, code)
        elif command := self.running.pop(run, None):
            end = {"reason": command._reason or "exited", "exit_code": code, "message": ""}
            end["ran_s"] = boot_s() - command.began_s
            if code == 0:
                end["result"] = run
                self._succeeded.add((command.task, run))
            asyncio.get_running_loop().runtime.note("ended", run, end["reason"], code)
            self._events[run] = {"is": "ended", "run": run, "note": command.order.note, "end": end}
            self._send(self._events[run])

    def _send(self, event):
        self._writer.write(json.dumps(event).encode() + b"\n")


async def connect(client):
    """Replaces `SupervisorClient._connect`. The record makes a restarted daemon look for commands."""
    (client.folder / "record").write_text("used")
    return await asyncio.open_connection(asyncio.get_running_loop().host.address, PORT)
