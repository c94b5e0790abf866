"""Two ways to reach all members at one address: a TCP balancer, and a DNS name."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter, deque

from raftos.api.auth import Gate
from tests.simulation.system.cluster import API_PORT
from tests.simulation.system.runtime import Process

CHECK_S = 1.0
FAILED_CHECKS = 2
NAME = "localhost"
"""Without TLS, no other name is accepted."""


def shared_name(cluster):
    """Give one name the addresses of all members, always in the same order, and return its endpoint."""

    async def getaddrinfo(_process, host, port, **_options):
        assert host == NAME
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each.address, port)) for each in cluster.members]

    cluster.patch.setattr(Process, "getaddrinfo", getaddrinfo)
    return f"http://{NAME}:{API_PORT}"


class Balancer:
    """Sends new connections round-robin to the members that pass `/readyz`, and never ends an open one.

    As a Kubernetes Service does, it refuses connections while no member is ready.
    """

    def __init__(self, cluster):
        self._cluster = cluster
        self._members = deque(cluster.members)
        self._failures = Counter()
        # With TLS, members accept any Host header.
        cluster.patch.setattr(Gate, "admit", lambda *_, **_options: None)
        self.host = cluster.spawn("balancer", self._serve())
        self.endpoint = self.host.endpoint

    async def _serve(self):
        self._listener = self._cluster.network.bind(self.host.address, API_PORT)
        async with asyncio.TaskGroup() as tasks:
            for member in self._members:
                tasks.create_task(self._check(member))
            while True:
                tasks.create_task(self._forward(await self._listener.backlog.get()))

    def _is_up(self, member):
        return self._failures[member] < FAILED_CHECKS

    async def _check(self, member):
        while True:
            self._failures[member] = 0 if await _is_ready(member) else self._failures[member] + 1
            self._listener.is_closed = not any(map(self._is_up, self._members))
            await asyncio.sleep(CHECK_S)

    async def _forward(self, client):
        member = next(filter(self._is_up, self._members), self._members[0])
        self._members.remove(member)
        self._members.append(member)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CHECK_S):
                server, _ = await loop.create_connection(lambda: _Relay(client), member.address, API_PORT)
        except OSError:
            client.abort()
        else:
            client.attach(_Relay(server))


async def _is_ready(member):
    try:
        async with asyncio.timeout(CHECK_S):
            reader, writer = await asyncio.open_connection(member.address, API_PORT)
            try:
                writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
                return b" 200 " in await reader.readline()
            finally:
                writer.close()
    except OSError:
        return False


class _Relay(asyncio.Protocol):
    def __init__(self, target):
        self._target = target

    def data_received(self, data):
        self._target.write(data)

    def connection_lost(self, _error):
        self._target.close()
