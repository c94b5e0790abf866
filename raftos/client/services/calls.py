"""Sends one HTTP request to each of several services, and combines the responses."""

from __future__ import annotations

import asyncio
import io
import re
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import msgspec

from raftos.client.fanout import FanOut, Reply, Tally
from raftos.errors import InvalidInput
from raftos.state.domains.services import ServiceInstance, check_label, dns_name
from raftos.state.limits import shown

MAX_BODY_BYTES = 4 * 1024 * 1024
MAX_REQUESTS = 500
CONNECT_S = 3.0
_PATH = re.compile("[!-~]{0,8191}")


class ServiceRequest(NamedTuple):
    """One request, with the instances to try in order. `name` labels its reply."""

    name: str
    service: str
    path: str
    instances: Sequence[ServiceInstance]


def parse_target(text: str) -> tuple[str, str]:
    """Split `NAME[/PATH]`. Raises InvalidInput."""
    name, _, path = text.partition("/")
    check_label("service name", name)
    if not _PATH.fullmatch(path):
        raise InvalidInput(f"the path of {shown(text)} must be URL-encoded, and at most 8 KiB long")
    return name, f"/{path}"


@dataclass(frozen=True)
class Caller:
    """Sends a POST of the JSON `body`, or a GET without one."""

    body: bytes | None
    context: ssl.SSLContext | None
    timeout_s: float

    async def gather(self, calls: Sequence[ServiceRequest], rule: FanOut) -> Any:
        """Send the requests concurrently, and combine the replies as soon as the outcome is decided.

        Raises RaftosError.
        """
        tally = Tally(rule, len(calls))
        tasks = [asyncio.create_task(self._reply(index, call)) for index, call in enumerate(calls)]
        try:
            for reply in asyncio.as_completed(tasks):
                if tally.add(await reply):
                    break
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        return tally.answer()

    async def _reply(self, index: int, call: ServiceRequest) -> Reply:
        """Make one request within the timeout, and return its value or its error as a reply."""
        try:
            async with asyncio.timeout(self.timeout_s):
                return Reply(index, call.name, await self._request(call))
        except TimeoutError:
            return Reply(index, call.name, error=f"no response within {self.timeout_s:g} s")
        except (ConnectionError, ValueError, LookupError, RecursionError, msgspec.DecodeError) as error:
            return Reply(index, call.name, error=str(error))

    async def _request(self, call: ServiceRequest) -> Any:
        """Send a request to the first instance that responds, and return its value.

        It does not fail over from an instance that may have received a POST.
        """
        failure = "no healthy instance with a port"
        for each in call.instances:
            writer = None
            context, host = (self.context, dns_name(call.service)) if each.tls else (None, None)
            try:
                async with asyncio.timeout(CONNECT_S):
                    reader, writer = await asyncio.open_connection(
                        each.address, each.port, ssl=context, server_hostname=host
                    )
                writer.write(self._message(call))
                return _value_of(await _read_all(reader))
            except (OSError, HTTPException) as error:
                failure = f"{each.endpoint}: {str(error)[:200] or 'the connection timed out'}"
                if writer is not None and self.body is not None:
                    break
            finally:
                if writer is not None:
                    writer.transport.abort()
        raise ConnectionError(failure)

    def _message(self, call: ServiceRequest) -> bytes:
        """Encode the HTTP request."""
        head = f"{call.path} HTTP/1.1\r\nHost: {dns_name(call.service)}\r\nConnection: close\r\n"
        if self.body is None:
            return f"GET {head}\r\n".encode()
        head += f"Content-Type: application/json\r\nContent-Length: {len(self.body)}\r\n"
        return f"POST {head}\r\n".encode() + self.body


async def _read_all(reader: asyncio.StreamReader) -> bytes:
    """Read a response until the connection closes. Raises ValueError if it is too large."""
    try:
        await reader.readexactly(MAX_BODY_BYTES + 1)
    except asyncio.IncompleteReadError as end:
        return end.partial
    raise ValueError(f"the response is larger than {MAX_BODY_BYTES >> 20} MiB")


def _value_of(message: bytes) -> Any:
    """Return the body as a JSON value if its content type says so, else as text."""
    with HTTPResponse(cast("Any", SimpleNamespace(makefile=lambda _: io.BytesIO(message)))) as response:
        response.begin()
        if not 200 <= response.status < 300:
            raise ValueError(f"HTTP status {response.status}")
        body = response.read()
    if response.headers.get_content_type().endswith(("/json", "+json")):
        return msgspec.json.decode(body or b"null")
    return body.decode(response.headers.get_content_charset("utf-8"))
