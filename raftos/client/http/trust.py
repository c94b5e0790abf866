"""Verifies that a server belongs to the client's cluster before any credential is sent.

A client has the cluster's CA certificate from its context, or at least the certificate's **pin**, which every
token contains (`security/keys.py`). With only a pin, it downloads the certificate once, unauthenticated, and
checks it against the pin. A new handshake then verifies the member against that CA.

During a secret rotation the cluster has two CAs. The client downloads both from a member that it verified
with either. A client that knows only a retired CA follows the cluster's links (`security/links.py`).

What one client learns holds for all clients of the process that started from the same CAs, also idle and
later ones. Clients that started from others are unaffected, because any server can list any certificate.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftos.client.http.shared_names import open_connection
from raftos.client.http.task_token import NO_TASK_TOKEN, TaskToken, is_task_without_token
from raftos.common.lookup import resolve
from raftos.errors import UNDECODABLE, Denied, InvalidInput
from raftos.security import keys, links, tls

PATH = "/authority.pem"
REFRESH_TIMEOUT_S = 3.0
NAME_CHECK_TIMEOUT_S = 3.0
_LONGEST_BYTES = 64 * 1024
_MAX_LINKS_BYTES = 8 * 1024 * 1024
"""Room for over 4,000 rotations."""
REMEDIES = (
    "if that cluster has a new secret, log in again, or use a token with its current prefix; after a "
    "restore, an admin can instead start it with the former secret, or run `raftos secret unlock --link`"
)


_Connection = TypeVar("_Connection")


class _Authorities(NamedTuple):
    pem: str
    context: ssl.SSLContext
    names: list[Any]
    """The certificates' subjects, in the format of the `ssl` module."""
    is_complete: bool
    """False if an unauthenticated download also listed certificates that are not trusted yet."""


_trusted: dict[frozenset[str], _Authorities] = {}
"""The CAs that this process trusts, by the fingerprints from which its clients started."""


class Trust:
    """A client's view of the trusted CAs. It starts from `authority` (PEM), or else the fingerprint `pin`.

    In a task, it starts again from the fingerprint in a renewed `task_token`. `read_saved` returns the
    authority and the pin with which the client would start now, and may block.
    """

    def __init__(
        self,
        authority: str = "",
        pin: str = "",
        task_token: TaskToken | None = None,
        read_saved: Callable[[], tuple[str, str]] = lambda: ("", ""),
    ) -> None:
        self.on_change: Callable[[], None] = lambda: None
        """Called at the next connection after the trusted CA certificates have changed."""
        self._task_token = task_token
        self._read_saved = read_saved
        self._start_from(authority, pin)
        self._reported = self.authority
        self._former_pins = frozenset([pin])
        """An outdated token file must not lead back to one of these."""

    def _start_from(self, authority: str, pin: str) -> None:
        """Base the trust on these CA certificates, or else on the fingerprint `pin`."""
        self._pins = keys.pins_of(authority) if authority else frozenset([pin or keys.PLAIN])
        if authority and self._pins not in _trusted:
            self._trust(authority)

    @property
    def authority(self) -> str:
        """The trusted certificates as PEM; empty until they are known."""
        known = _trusted.get(self._pins)
        return known.pem if known else ""

    async def context(self, host: str, port: int) -> ssl.SSLContext:
        """Return the TLS context, downloading the CA first if needed. Raises Denied, InvalidInput,
        OSError.
        """
        pins = frozenset([self._task_token.current().pin]) if self._task_token else self._pins
        if pins not in _trusted:
            try:
                _trusted.setdefault(pins, await _fetch_pinned(host, port, pins))
            except Denied:
                if not await self._start_from_saved(host, port):
                    raise
                pins = self._pins
        self._pins = pins
        return _trusted[pins].context

    async def connect(
        self, host: str, port: int, dial: Callable[[ssl.SSLContext], Awaitable[_Connection]]
    ) -> _Connection:
        """Call `dial` with the TLS context, and again with a newer CA if it fails. Raises as `context`."""
        context = await self.context(host, port)
        try:
            return await dial(context)
        except ssl.SSLCertVerificationError:
            newer = await self.recover(host, port, context)
            if newer is None:
                raise
        return await dial(newer)

    async def recover(self, host: str, port: int, failed: ssl.SSLContext) -> ssl.SSLContext | None:
        """After a failed verification, return a context with a newer CA, if one is saved or linked.

        The process may have been idle throughout a rotation. Raises as `context`.
        """
        if (current := _trusted[self._pins].context) is not failed:
            return current
        has_saved = await self._start_from_saved(host, port)
        known = _trusted[self._pins]
        successor = await _fetch_successor(host, port, keys.pins_of(known.pem))
        if not successor and not has_saved:
            return None
        if successor and _trusted[self._pins] is known:
            _trusted[self._pins] = _load(successor, is_complete=False)
        return _trusted[self._pins].context

    async def _start_from_saved(self, host: str, port: int) -> bool:
        """Start again from the context or token file, if that now names another CA."""
        tried = self._pins | self._former_pins | keys.pins_of(self.authority)
        authority, pin = await asyncio.to_thread(self._read_saved)
        if {*keys.pins_of(authority), pin} <= {*tried, "", keys.PLAIN}:
            return False
        pins = frozenset([pin])
        if not authority and pins not in _trusted:
            _trusted.setdefault(pins, await _fetch_pinned(host, port, pins))
        self._start_from(authority, pin)
        return True

    async def refresh(self, host: str, port: int, shown: Any) -> None:
        """Refresh the trusted CAs after a verified handshake in which the member presented `shown`.

        Nothing is downloaded if its issuer is the only trusted CA. So the first connection after a rotation
        ends the trust in the old one.
        """
        known = _trusted[self._pins]
        if known.names != [shown.get("issuer")] or not known.is_complete:
            with suppress(OSError):  # Keep the current CAs; a later connection retries.
                await self.update(host, port)
        if self._reported != self.authority:
            self._former_pins |= keys.pins_of(self._reported)
            self._reported = self.authority
            self.on_change()

    async def update(self, host: str, port: int) -> None:
        """Trust exactly the CAs that a verified member lists. Raises as `context`."""
        async with asyncio.timeout(REFRESH_TIMEOUT_S):
            certificates = await fetch_authorities(host, port, await self.context(host, port))
        if not certificates:
            raise ConnectionError(f"https://{host}:{port} sent no CA certificate")
        self._trust("".join(certificates))

    async def covers(self, host: str, port: int) -> bool:
        """Whether the member has a certificate for `host`, as other HTTPS clients need. True if unknown."""
        return await self._names(host, port) or await self._is_publicly_trusted(host, port)

    async def has_owners_certificate(self, host: str, port: int) -> bool:
        """Whether other HTTPS clients need the system's roots for `host`, instead of the cluster's CA."""
        return not await self._names(host, port) and await self._is_publicly_trusted(host, port)

    async def _is_publicly_trusted(self, host: str, port: int) -> bool:
        """Whether the system's roots verify the server, and it lists one of the cluster's CAs."""
        return keys.overlap(await fetch_by_system_roots(host, port), self.authority)

    async def _names(self, host: str, port: int) -> bool:
        """Whether the cluster's own certificate names `host`. True if unknown."""
        context = tls.trusting(self.authority)
        context.check_hostname = True
        try:
            async with asyncio.timeout(NAME_CHECK_TIMEOUT_S):
                _, writer = await open_connection(host, port, context)
        except OSError as error:
            return not isinstance(error, ssl.SSLCertVerificationError)
        # An immediate abort would drop the handshake's last message, and the member would log a warning.
        writer.close()
        try:
            with suppress(OSError):
                async with asyncio.timeout(NAME_CHECK_TIMEOUT_S):
                    await writer.wait_closed()
        finally:
            writer.transport.abort()
        return True

    def _trust(self, authority: str) -> None:
        """Trust exactly the CA certificates in this PEM text."""
        _trusted[self._pins] = _load(authority, is_complete=True)


def _load(pem: str, *, is_complete: bool) -> _Authorities:
    """Build the TLS context for CA certificates in PEM."""
    context = tls.trusting(pem)
    return _Authorities(pem, context, [each["subject"] for each in context.get_ca_certs()], is_complete)


async def _fetch_pinned(host: str, port: int, pins: frozenset[str]) -> _Authorities:
    """Download the CA that has one of these fingerprints, or its successor.

    Raises Denied, InvalidInput, OSError.
    """
    if keys.PLAIN in pins:
        advice = NO_TASK_TOKEN if is_task_without_token() else "provide a token or context for the cluster"
        raise InvalidInput(f"cannot verify the identity of https://{host}:{port}; {advice}")
    try:
        return await _fetch_matching(host, port, pins)
    except Denied:
        ips = await resolve(host)
        if len(ips) < 2:
            raise
        # An outdated record of the name may lead to another cluster's host.
        found = await _first_matching(ips, port, pins)
        if found is None:
            raise
        return found


async def _first_matching(ips: Sequence[str], port: int, pins: frozenset[str]) -> _Authorities | None:
    """Ask all these addresses concurrently; None if none belongs to the cluster."""
    attempts = [asyncio.create_task(_fetch_matching(ip, port, pins)) for ip in ips]
    try:
        for attempt in asyncio.as_completed(attempts, timeout=NAME_CHECK_TIMEOUT_S):
            with suppress(Denied, OSError):
                return await attempt
        return None
    finally:
        for each in attempts:
            each.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


async def _fetch_matching(host: str, port: int, pins: frozenset[str]) -> _Authorities:
    certificates = await fetch_authorities(host, port)
    for certificate in certificates:
        if keys.pin_of(certificate) in pins:
            return _load(certificate, is_complete=len(certificates) == 1)
    successor = await _fetch_successor(host, port, pins)
    if successor not in certificates:
        raise Denied(
            f"https://{host}:{port} does not belong to the cluster that this token is for; {REMEDIES}"
        )
    return _load(successor, is_complete=len(certificates) == 1)


async def _fetch_successor(host: str, port: int, pins: frozenset[str]) -> str:
    """Return the CA to which the server's links lead from these pins; empty if none. Raises OSError."""
    response = await _get(host, port, links.PATH, tls.unverified(), _MAX_LINKS_BYTES)
    if response.startswith(b"HTTP/1.1 503"):
        raise ConnectionError("it is starting, and cannot show yet that it belongs to this cluster")
    try:
        listed = msgspec.json.decode(response.partition(b"\r\n\r\n")[2], type=links.Links)
    except UNDECODABLE:  # It is no member.
        return ""
    return links.follow(pins, listed.items)


async def fetch_by_system_roots(host: str, port: int) -> str:
    """Download the cluster's CAs if the system's roots verify the server, with its name and dates."""
    context = await asyncio.to_thread(ssl.create_default_context)
    try:
        async with asyncio.timeout(NAME_CHECK_TIMEOUT_S):
            return "".join(await fetch_authorities(host, port, context))
    except OSError:
        return ""


async def fetch_authorities(host: str, port: int, context: ssl.SSLContext | None = None) -> list[str]:
    """Download the CA certificates from a server, the active one first.

    Without `context` the server is not verified, so the caller must check the pin. Raises OSError.
    """
    response = await _get(host, port, PATH, context or tls.unverified(), _LONGEST_BYTES)
    return [f"{found}\n" for found in keys.CERTIFICATE.findall(response.decode("latin-1"))]


async def _get(host: str, port: int, path: str, context: ssl.SSLContext, max_bytes: int) -> bytes:
    """Return a response with its headers, cut off after about `max_bytes`. Raises OSError."""
    reader, writer = await open_connection(host, port, context)
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        received = bytearray()
        while len(received) < max_bytes and (piece := await reader.read(_LONGEST_BYTES)):
            received += piece
    finally:
        writer.transport.abort()
    return bytes(received)
