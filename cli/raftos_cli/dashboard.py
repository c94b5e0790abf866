"""`raftos dashboard`: opens the dashboard of a live member, logged in.

Browsers do not trust the cluster's CA, so with TLS this command runs a proxy on loopback that forwards each
request to a reachable member. The proxy adds no credentials, so other users of its port must log in. It
rejects requests for any other host name, which prevents DNS rebinding.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import Denied, Unreachable
from raftos_cli.common.base import Command, Invocation, pass_invocation

if TYPE_CHECKING:
    from raftos.client.http.endpoints import Endpoint
    from raftos.client.http.trust import Trust

LOOPBACK = "127.0.0.1"
CONNECT_S = 2.0
MAX_HEAD_BYTES = 64 * 1024
PIECE_BYTES = 64 * 1024

_BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
_ANOTHER_HOST = b"Unexpected Host header; open the URL that `raftos dashboard` printed.\n"
_FORBIDDEN = b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b" % (
    len(_ANOTHER_HOST),
    _ANOTHER_HOST,
)
_QUORUM_LOST = b"\r\nRaftos-Quorum: lost\r\n"
_HOST = re.compile(rb"(?im)^host:[ \t]*([^\r]*?)[ \t]*\r\n")
_LOOPBACK_HOST = re.compile(rb"(?i)(127\.0\.0\.1|localhost)(:\d+)?")
_CONNECTION = re.compile(rb"(?im)^connection:[^\r]*\r\n")
_ORIGIN = re.compile(rb"(?im)^origin: *http:")
_SECURE = re.compile(rb"(?im)^(set-cookie:[^\r]*); secure")


@click.command(
    "dashboard",
    cls=Command,
    examples="""
        raftos dashboard               open the browser
        raftos dashboard --print       for a browser on another host
    """,
)
@click.option(
    "--print", "only_print", is_flag=True, help="Print the URL instead; anyone who opens it is logged in."
)
@pass_invocation
def dashboard(run: Invocation, only_print: bool) -> None:
    """Open the dashboard in a browser, logged in.

    The URL works once and expires after a minute. With TLS this command keeps running as a local proxy for
    the browser.
    """
    from raftos.client.cluster_status import shows_quorum

    with run.client() as client:
        status = client.status()
        alive = [node.endpoint for node in status.nodes if node.state == "alive" and node.endpoint]
        fragment = f"/#enter={client.access.code()}"
        reached = client.access.endpoint()
    if not shows_quorum(status):
        run.output.warn(
            "the cluster has no quorum, so the link cannot log you in; for a read-only view, choose "
            '"With a token" on the page, and paste the output of `raftos token show`'
        )
    if reached.startswith("https://"):
        asyncio.run(_run_proxy(run, [reached, *alive], fragment, only_print=only_print))
    else:
        _show(run, reached + fragment, only_print=only_print)


def _show(run: Invocation, address: str, *, only_print: bool) -> None:
    """Open the dashboard's URL in a browser, or print it."""
    import webbrowser

    if only_print or not webbrowser.open(address):
        run.output.data({"address": address}, lambda: address)
    else:
        run.output.say(f"Opened {address.partition('#')[0]} in the browser.")


# The loopback proxy between the browser and a TLS cluster.


async def _run_proxy(run: Invocation, endpoints: list[str], fragment: str, *, only_print: bool) -> None:
    """Serve a loopback proxy to the TLS cluster, and open the dashboard through it."""
    from raftos.client.contexts import resolve
    from raftos.client.http.trust import Trust
    from raftos.security import keys

    target = resolve(run.endpoints, run.context)
    credential = keys.read(target.token)
    # Try the client's own endpoints first: members may advertise addresses that only their own network
    # resolves, as in Kubernetes.
    reached = list(dict.fromkeys([*target.endpoints, *endpoints]))
    relay = Relay(reached, Trust(target.authority, credential.pin if credential else ""))
    server = await asyncio.start_server(relay.serve, LOOPBACK, 0, limit=MAX_HEAD_BYTES)
    port = server.sockets[0].getsockname()[1]
    _show(run, f"http://{LOOPBACK}:{port}{fragment}", only_print=only_print)
    run.output.remark("The dashboard is available while this command runs; Ctrl-C stops it.")
    async with aclosing(relay):
        await server.serve_forever()


class Relay:
    """A proxy that opens one member connection per request, and chooses the member as the SDK does."""

    def __init__(self, endpoints: list[str], trust: Trust) -> None:
        from raftos.client.http.pool import Pool

        self._pool = Pool(endpoints, "", trust)
        self._leaving: asyncio.Task[None] | None = None
        self._trust = trust
        self._serving: set[asyncio.Task[Any] | None] = set()

    async def aclose(self) -> None:
        if self._leaving is not None:
            self._leaving.cancel()
        await self._pool.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one browser request and its response, until either side disconnects."""
        upstream: asyncio.StreamWriter | None = None
        # When the browser disconnects, asyncio drops its reference to this task.
        self._serving.add(asyncio.current_task())
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            if not _names_loopback(head):
                writer.write(_FORBIDDEN)
                return
            endpoint, responses, upstream = await self._connect()
            # Rewrite Origin to https: the member rejects any origin but its own, and serves TLS.
            head = _ORIGIN.sub(b"Origin: https:", _CONNECTION.sub(b"", head))
            upstream.write(head[:-2] + b"Connection: close\r\n\r\n")
            sending = asyncio.create_task(_copy(reader, upstream))
            try:
                response_head = await responses.readuntil(b"\r\n\r\n")
                self._record_response(endpoint, response_head)
                writer.write(_SECURE.sub(rb"\1", response_head))
                await _copy(responses, writer)
            finally:
                sending.cancel()
        except Unreachable:
            writer.write(_BAD_GATEWAY)
        except (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            pass  # The browser or the member disconnected.
        except asyncio.CancelledError:
            pass  # Ctrl-C; asyncio would print a traceback for every open connection.
        finally:
            self._serving.discard(asyncio.current_task())
            for each in (writer, upstream):
                if each is not None:
                    with suppress(OSError):
                        each.close()

    def _record_response(self, endpoint: Endpoint, head: bytes) -> None:
        """Record that a member responded, and look for another if it has lost its quorum."""
        endpoint.has_quorum = _QUORUM_LOST not in head
        self._pool.record_outcome(endpoint, None)
        if not endpoint.has_quorum and (self._leaving is None or self._leaving.done()):
            self._leaving = asyncio.create_task(self._pool.leave_minority())

    async def _connect(self) -> tuple[Endpoint, asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the preferred member, or to the next reachable one. Raises Unreachable."""
        for _ in self._pool:
            endpoint = self._pool.pick()
            with suppress(OSError, Denied):
                async with asyncio.timeout(CONNECT_S):
                    return endpoint, *await self._open(endpoint.address.host, endpoint.address.port or 443)
            self._pool.record_outcome(endpoint, Unreachable(f"{endpoint.address.url} cannot be reached"))
        raise Unreachable("no member is reachable")

    async def _open(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a verified TLS connection to a member, and refresh the trusted CAs."""
        from raftos.client.http.shared_names import open_connection

        reader, writer = await self._trust.connect(
            host, port, lambda context: open_connection(host, port, context, MAX_HEAD_BYTES)
        )
        try:
            await self._trust.refresh(host, port, writer.get_extra_info("peercert"))
        except BaseException:  # The caller never receives the connection.
            writer.transport.abort()
            raise
        return reader, writer


def _names_loopback(head: bytes) -> bool:
    """Return whether a request has exactly one Host header, for loopback. A tunnel may change the port."""
    hosts = _HOST.findall(head)
    return len(hosts) == 1 and _LOOPBACK_HOST.fullmatch(hosts[0]) is not None


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while piece := await reader.read(PIECE_BYTES):
            writer.write(piece)
            await writer.drain()
