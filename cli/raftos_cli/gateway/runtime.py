"""Changes the servers and certificates of one HAProxy worker through its runtime API."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Sequence

from raftos.errors import RaftosError
from raftos_cli.gateway.configuration import Server

COMMAND_S = 5.0
DELETE_EVERY_S = 5.0


class RuntimeApi:
    """Methods raise RaftosError or OSError, after which the worker's state is unknown."""

    def __init__(self, socket_path: str, servers: Sequence[Server]) -> None:
        self._socket_path = socket_path
        self._active = set(servers)
        self._draining: set[Server] = set()
        self._delete_at = 0.0

    def send(self, command: str, timeout_s: float = COMMAND_S) -> str:
        """Send one command to the runtime API, and return the response."""
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
            connection.settimeout(timeout_s)
            connection.connect(self._socket_path)
            connection.sendall(f"{command}\n".encode())
            return response.read().decode(errors="replace")

    def set_servers(self, servers: Sequence[Server]) -> None:
        """Enable exactly these servers. New ones come first, so that a backend is never empty."""
        for server in servers:
            if server in self._active:
                continue
            if server not in self._draining:
                self._run(f"add server {server.path} {server.settings}", "New server registered")
                if "check" in server.settings.split():
                    self._run(f"enable health {server.path}")
            self._run(f"enable server {server.path}")
        for server in self._active.difference(servers):
            self._run(f"disable server {server.path}")  # Its requests in flight continue.
        self._draining = (self._draining | self._active).difference(servers)
        self._active = set(servers)

    def delete_drained_servers(self) -> None:
        """Delete the disabled servers that no request uses any more, at most once per interval."""
        if not self._draining or time.monotonic() < self._delete_at:
            return
        self._delete_at = time.monotonic() + DELETE_EVERY_S
        # `del server` looks only at connections, but a request refers to its server until the client has
        # received the whole response.
        in_use = set(re.findall(r" be=(\S+) srv=(\S+)", self.send("show sess")))
        for server in [each for each in self._draining if (each.backend, each.name) not in in_use]:
            if "still has connections" not in (response := self.send(f"del server {server.path}")):
                self._require(response, "Server deleted", f"del server {server.path}")
                self._draining.remove(server)

    def set_certificate(self, name: str, pem: str) -> None:
        """Replace a certificate in the running worker.

        `pem` ends with a newline and has no empty line, which would end the command.
        """
        # The response is not shown, because it could quote the key.
        if "Transaction" not in self.send(f"set ssl cert {name} <<\n{pem}"):
            raise RaftosError(f"`set ssl cert {name}` failed")
        self._run(f"commit ssl cert {name}", "Success!")

    def _run(self, command: str, expected: str = "") -> None:
        """Send a command. Raises RaftosError unless the response shows success."""
        self._require(self.send(command), expected, command)

    def _require(self, response: str, expected: str, command: str) -> None:
        """Raise RaftosError unless a command's response contains `expected`.

        Without `expected`, success is an empty line; a closed connection gives no line at all.
        """
        if not (expected in response if expected else response.isspace()):
            raise RaftosError(f"`{command}` failed: {response.strip()[:200] or 'no response'}")
