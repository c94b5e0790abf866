"""Sends HTTP requests to the secret URL of a setting, and remembers the last failure.

No text from this module quotes the URL, its host or the response, which may repeat the URL. Redirects are not
followed, so that a message reaches only the configured host.
"""

from __future__ import annotations

import asyncio
import base64
import os
import re
import socket
import ssl
import time
from contextlib import closing
from urllib.parse import unquote_to_bytes, urlsplit

import structlog

from raftos.common.lookup import resolve

TIMEOUT_S = 5.0
"""For a whole request. A test message must fail within a client's default timeout of 10 s."""
CONNECT_S = 2.0
"""How long an address gets if the host has a further one, because IPv6 packets may be dropped silently."""
FAILURE_SHOWN_S = 86_400
"""A member that no longer leads sends nothing that could succeed, so its failure has to expire."""
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])\b")

_log = structlog.get_logger(__name__)


class Receiver:
    """The server at `url`. Messages call it by the name of its `setting`."""

    def __init__(self, setting: str, url: str) -> None:
        self.setting = setting
        self._url = urlsplit(url)
        self._tls: ssl.SSLContext | None = None
        self._failure: str | None = None
        self._failed_s = 0.0

    @property
    def failure(self) -> str | None:
        """Why the last request failed, unless it succeeded or is long past."""
        return self._failure if time.monotonic() - self._failed_s < FAILURE_SHOWN_S else None

    def clear_failure(self) -> None:
        self._failure = None

    async def send(self, body: bytes | None = None) -> str | None:
        """POST a JSON body, or GET without one. Returns why that failed, or None."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                failure = _describe_status(await self._request(body))
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            failure = _describe_error(error)
        if failure and failure != self._failure:
            _log.warning("a request to a receiver failed", setting=self.setting, reason=failure)
        self._failure = failure
        self._failed_s = time.monotonic()
        return failure

    async def _request(self, body: bytes | None) -> int | None:
        """Return the final status of the response, or None if it is not HTTP."""
        reader, writer = await self._connect()
        with closing(writer):
            writer.write(self._head(body) + (body or b""))
            while found := _STATUS_LINE.match(await reader.readuntil(b"\r\n\r\n")):
                if not found[1].startswith(b"1"):
                    return int(found[1])
        return None

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the first address of the host that accepts. Raises OSError."""
        host = self._url.hostname or ""
        is_https = self._url.scheme == "https"
        if is_https and self._tls is None:
            self._tls = await asyncio.to_thread(ssl.create_default_context)  # It reads the system's CAs.
        port = self._url.port or (443 if is_https else 80)
        server_name = host if is_https else None
        *first_addresses, last_address = await resolve(host)
        for address in first_addresses:
            try:
                async with asyncio.timeout(CONNECT_S):
                    return await asyncio.open_connection(
                        address, port, ssl=self._tls, server_hostname=server_name
                    )
            except ssl.SSLError:
                raise
            except OSError:
                continue
        return await asyncio.open_connection(last_address, port, ssl=self._tls, server_hostname=server_name)

    def _head(self, body: bytes | None) -> bytes:
        url = self._url
        target = url.path or "/"
        if url.query:
            target += f"?{url.query}"
        lines = [
            f"{'GET' if body is None else 'POST'} {target} HTTP/1.1",
            f"Host: {url.netloc.rpartition('@')[2]}",
            "User-Agent: raftos",
            "Connection: close",
        ]
        if url.username is not None:
            login = unquote_to_bytes(f"{url.username}:{url.password or ''}")
            lines.append(f"Authorization: Basic {base64.b64encode(login).decode()}")
        if body is not None:
            lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
        return "\r\n".join([*lines, "", ""]).encode()


def _describe_status(status: int | None) -> str | None:
    if status is None:
        return "the response is not HTTP"
    if status < 300:
        return None
    if status < 400:
        return f"the receiver responded with a redirect (status {status}), which is not followed"
    return f"the receiver responded with status {status}"


def _describe_error(error: Exception) -> str:
    """Describe an error without its own text, which may name the host."""
    match error:
        case TimeoutError():
            return f"the receiver did not respond within {TIMEOUT_S:g} s"
        case socket.gaierror():
            return "the receiver's host name cannot be resolved"
        case ssl.SSLCertVerificationError():
            return "the receiver's certificate is expired, not trusted, or for another host"
        case ssl.SSLError():
            return "the TLS handshake with the receiver failed"
        case OSError(errno=int(number)):
            return f"the connection to the receiver failed: {os.strerror(number)}"
    return "the receiver sent no complete HTTP response"
