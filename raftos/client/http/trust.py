"""Verifies that a server belongs to the client's cluster before any credential is sent.

A client has the cluster's CA certificate from its context, or at least the certificate's **pin**, which every
token contains (`security/keys.py`). With only a pin, it downloads the certificate once, unauthenticated, and
checks it against the pin. A new handshake then verifies the member against that CA.

During a secret rotation the cluster has two cross-signed CAs. The client downloads both from a member that it
verified with either, so it keeps working before, during and after the rotation.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftos.errors import Denied, InvalidInput
from raftos.security import keys, tls

PATH = "/authority.pem"
REFRESH_TIMEOUT_S = 1.0
NAME_CHECK_TIMEOUT_S = 3.0
REFRESH_INTERVAL_S = 60.0
"""How often a client that trusts several CA certificates checks whether all are still in use."""
_LONGEST_BYTES = 64 * 1024

_successors: dict[str, str] = {}
"""Maps replaced CA certificates to their successors, for later clients that start with the old ones."""


class Trust:
    """The CAs that a client trusts: `authority` (PEM), or else the CA whose fingerprint is `pin`."""

    def __init__(self, authority: str = "", pin: str = "") -> None:
        self.authority = ""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the trusted CA certificates change."""
        self._pin = pin
        self._context: ssl.SSLContext | None = None
        self._names: list[Any] = []
        """The subjects of the trusted certificates, in the format of the `ssl` module."""
        self._refreshed_s = -REFRESH_INTERVAL_S
        self._knows_all = True
        """False if the first, unauthenticated CA download also listed certificates that do not match the
        pinned fingerprint, and so are not trusted yet.
        """
        if authority:
            self._trust(_successors.get(authority, authority))

    async def context(self, host: str, port: int) -> ssl.SSLContext:
        """Return the TLS context, downloading the CA first if needed. Raises Denied, InvalidInput,
        OSError.
        """
        if self._context is None:
            if self._pin in {"", keys.PLAIN}:
                raise InvalidInput(
                    f"cannot verify the identity of https://{host}:{port}; provide a token or context for "
                    "the cluster"
                )
            certificates = await fetch_authorities(host, port)
            for certificate in certificates:
                if keys.pin_of(certificate) == self._pin:
                    self._knows_all = len(certificates) == 1
                    return self._trust(certificate)
            raise Denied(f"https://{host}:{port} does not belong to the cluster that this token is for")
        return self._context

    async def refresh(self, host: str, port: int, shown: Any) -> None:
        """Refresh the trusted CAs after a verified handshake in which the member presented `shown`.

        The CAs are downloaded again if that certificate has an unknown issuer, or periodically if several are
        trusted.
        """
        assert self._context is not None
        is_new = shown.get("issuer") not in self._names or not self._knows_all
        if not is_new and (
            len(self._names) == 1 or time.monotonic() - self._refreshed_s < REFRESH_INTERVAL_S
        ):
            return
        self._refreshed_s = time.monotonic()
        with suppress(OSError):  # If the download fails, keep the current CAs; a later connection retries.
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                certificates = "".join(await fetch_authorities(host, port, self._context))
            self._knows_all = True
            if certificates and certificates != self.authority:
                before = self.authority
                self._trust(certificates)
                _successors[before] = certificates
                self.on_change()

    async def covers(self, host: str, port: int) -> bool:
        """Whether the member's certificate names `host`, as other HTTPS clients require. True if unknown."""
        context = tls.trusting(self.authority)
        context.check_hostname = True
        try:
            async with asyncio.timeout(NAME_CHECK_TIMEOUT_S):
                _, writer = await asyncio.open_connection(host, port, ssl=context)
        except OSError as error:
            return not isinstance(error, ssl.SSLCertVerificationError)
        writer.transport.abort()
        return True

    def _trust(self, authority: str) -> ssl.SSLContext:
        self.authority, self._context = authority, tls.trusting(authority)
        self._names = [each["subject"] for each in self._context.get_ca_certs()]
        return self._context


async def fetch_authorities(host: str, port: int, context: ssl.SSLContext | None = None) -> list[str]:
    """Download the CA certificates from a server, the active one first.

    Without `context` the server is not verified, so the caller must check the pin. Raises OSError.
    """
    reader, writer = await asyncio.open_connection(host, port, ssl=context or tls.unverified())
    try:
        writer.write(f"GET {PATH} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        sent = b""
        while len(sent) < _LONGEST_BYTES and (piece := await reader.read(_LONGEST_BYTES)):
            sent += piece
    finally:
        writer.transport.abort()
    return [f"{found}\n" for found in keys.CERTIFICATE.findall(sent.decode("latin-1"))]
