"""Health checks by TCP or HTTP, and the thresholds that turn their results into a status."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from raftos.config import with_port
from raftos.state.domains.tasks.instance import HealthCheck

FALL = 2
"""The number of consecutive failed health checks after which a service instance is unhealthy."""
MAX_RISE = 8
CALM = 30
"""After this many consecutive passed health checks, earlier flapping no longer delays a recovery."""
FIRST_PAUSE_S = 0.05
PAUSED_POLL_S = 0.25
BODY_BYTES = 64 * 1024
BODY_WAIT_S = 0.05

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")


async def probe(
    check: HealthCheck,
    address: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    tls_name: str | None = None,
    *,
    host: str = "",
) -> str:
    """Run one health check; return why it failed, or "" if it passed. Raises OSError.

    `host` is the `Host` header; by default the address. The result never contains text sent by the checked
    server.
    """
    if check.kind == "none":
        return ""
    reader, writer = await asyncio.open_connection(address, port, ssl=tls, server_hostname=tls_name)
    try:
        if check.kind == "tcp":
            return ""
        headers = f"Host: {host or with_port(address, port)}\r\nUser-Agent: raftos-check\r\nConnection: close"
        writer.write(f"GET {check.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        status = None
        with suppress(asyncio.IncompleteReadError, TimeoutError, ConnectionError):
            status = _STATUS_LINE.fullmatch(await reader.readexactly(12))
            # Briefly drain the response, because closing a socket with unread data resets the connection.
            async with asyncio.timeout(BODY_WAIT_S):
                await reader.readexactly(BODY_BYTES)
        if status is None:
            return "no HTTP response"
        return "" if 200 <= int(status[1]) < 400 else f"HTTP status {int(status[1])}"
    finally:
        writer.transport.abort()


class Prober:
    """Probes one instance with the `Host` header `host`.

    A server may have its check only on its default virtual host. So until `host` has passed once, a failure
    is followed by a probe with the instance's address instead, unless `is_host_fixed`.
    """

    def __init__(self, check: HealthCheck, host: str, *, is_host_fixed: bool) -> None:
        self._check = check
        self._host = host
        self._may_fall_back = check.kind == "http" and bool(host) and not is_host_fixed
        self._is_hanging = False

    async def __call__(
        self, address: str, port: int, tls: ssl.SSLContext | None = None, tls_name: str | None = None
    ) -> str:
        """As `probe`."""
        send = partial(probe, self._check, address, port, tls, tls_name)
        if not self._may_fall_back:
            return await send(host=self._host)
        # A `host` that hangs uses up the check's time, so later checks use the address while that passes.
        was_hanging, self._is_hanging = self._is_hanging, False
        if was_hanging and not await send():
            self._is_hanging = True
            return ""
        try:
            failure = await send(host=self._host)
        except asyncio.CancelledError:
            self._is_hanging = True
            raise
        self._may_fall_back = bool(failure)
        return failure if failure and await send() else ""


class Thresholds:
    """Turns a series of health check results into a healthy or unhealthy status, damping flapping.

    One passed check makes a new instance healthy. Each time it turns unhealthy, the number of consecutive
    passes that it needs to recover doubles, up to MAX_RISE.
    """

    def __init__(self) -> None:
        self.healthy: bool | None = None
        """Whether the checked instance is healthy; None until there are enough check results."""
        self.was_healthy = False
        self._rise = 1
        self._passes = self._failures = 0

    def record(self, *, passed: bool) -> None:
        self._passes, self._failures = (self._passes + 1, 0) if passed else (0, self._failures + 1)
        if self._passes >= CALM:
            self._rise = 1
        if self._passes >= self._rise:
            self.healthy = self.was_healthy = True
        elif self._failures >= FALL:
            self._rise = min(2 * self._rise, MAX_RISE) if self.healthy else self._rise
            self.healthy = False


class HealthMonitor(Thresholds):
    """Repeats one health check in its own asyncio task, so that a hanging check delays no other.

    The checks begin once `started()` returns. While `is_paused()`, none runs and the instance does not age.
    """

    def __init__(
        self,
        check: HealthCheck,
        run: Callable[[], Awaitable[str]],
        on_change: Callable[[], None],
        started: Callable[[], Awaitable[None]] | None = None,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__()
        self._is_paused = is_paused
        self.began_s: float | None = None
        self._started = started
        self.detail = ""
        """The error of the latest failed health check; empty while the checked instance is healthy."""
        self._check = check
        self._run = run
        self._on_change = on_change
        self._task = asyncio.create_task(self._repeat(), name="health check")

    def close(self) -> None:
        self._task.cancel()

    async def _repeat(self) -> None:
        if self._started is not None:
            await self._started()
        interval_s = self._check.interval_ms / 1000
        pause_s = FIRST_PAUSE_S
        began_s = self.began_s = time.monotonic()
        while True:
            while self._is_paused():
                await asyncio.sleep(PAUSED_POLL_S)
                began_s = self.began_s = min(began_s + PAUSED_POLL_S, time.monotonic())
            before = self.healthy
            failure = await self._once()
            if failure and self._is_paused():
                continue
            # Ignore failures during the first check interval, when the program may still be starting and is
            # polled more often.
            if not failure or time.monotonic() - began_s >= interval_s:
                self.record(passed=not failure)
            self.detail = "" if self.healthy else failure or self.detail
            if self.healthy != before:
                self._on_change()
            pause_s = interval_s if self.healthy else min(1.5 * pause_s, interval_s)
            await asyncio.sleep(pause_s)

    async def _once(self) -> str:
        try:
            async with asyncio.timeout(self._check.timeout_ms / 1000):
                return await self._run()
        except TimeoutError:
            return f"the check timed out after {self._check.timeout_ms} ms"
        except ssl.SSLError as error:
            return f"TLS failed: {getattr(error, 'verify_message', error.reason)}"
        except OSError as error:
            return os.strerror(error.errno) if error.errno else "the connection failed"
