"""The proof that a client speaks to its own cluster, before it sends a credential.

A client knows the certificate of the cluster's authority, from the context it was given, or at least its
**pin**, which stands in every token (`security/keys.py`). With a pin alone it asks a member for the
certificate, once. Whoever answers may send any certificate; but only the right one has the pin, and only a
member can then prove, in a new handshake, that its own is signed by it.

While the cluster's secret changes it has two authorities, and each vouches for the other. A member that has
proved itself by one of them is asked for both, so that a client is content before, during and after.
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
ASK_S = 1.0
AGAIN_S = 60.0
"""How often a client that knows the cluster by several certificates asks whether they all still hold."""
_LONGEST_BYTES = 64 * 1024

_successors: dict[str, str] = {}
"""The certificates that came after others, for clients that this process opens with the old ones later."""


class Trust:
    """`authority` is a certificate as PEM, or several; without one, `pin` is what it will be known by."""

    def __init__(self, authority: str = "", pin: str = "") -> None:
        self.authority = ""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the cluster is known by other certificates than before."""
        self._pin = pin
        self._context: ssl.SSLContext | None = None
        self._names: list[Any] = []
        """The subjects of the certificates, as `ssl` gives them."""
        self._asked_s = -AGAIN_S
        self._knows_all = True
        """Whether it was never told of a certificate that it did not take, as nobody vouched for it then."""
        if authority:
            self._believe(_successors.get(authority, authority))

    async def context(self, host: str, port: int) -> ssl.SSLContext:
        """The context to connect with. Raises Denied, InvalidInput, OSError."""
        if self._context is None:
            if self._pin in {"", keys.PLAIN}:
                raise InvalidInput(
                    f"cannot verify the identity of https://{host}:{port}; provide a token or context for "
                    "the cluster"
                )
            found = await introduced(host, port)
            for certificate in found:
                if keys.pin_of(certificate) == self._pin:
                    self._knows_all = len(found) == 1
                    return self._believe(certificate)
            raise Denied(f"https://{host}:{port} does not belong to the cluster that this token is for")
        return self._context

    async def follow(self, host: str, port: int, shown: Any) -> None:
        """Keep up with the cluster's certificates, after a member there proved itself with the one `shown`.

        It is asked for them if its own is signed by an authority that is new here, or if several are known.
        """
        assert self._context is not None
        is_new = shown.get("issuer") not in self._names or not self._knows_all
        if not is_new and (len(self._names) == 1 or time.monotonic() - self._asked_s < AGAIN_S):
            return
        self._asked_s = time.monotonic()
        with suppress(OSError):  # It goes on with what it knows; the next connection asks again.
            async with asyncio.timeout(ASK_S):
                found = "".join(await introduced(host, port, self._context))
            self._knows_all = True
            if found and found != self.authority:
                before = self.authority
                self._believe(found)
                _successors[before] = found
                self.on_change()

    def _believe(self, authority: str) -> ssl.SSLContext:
        self.authority, self._context = authority, tls.trusting(authority)
        self._names = [each["subject"] for each in self._context.get_ca_certs()]
        return self._context


async def introduced(host: str, port: int, believing: ssl.SSLContext | None = None) -> list[str]:
    """The certificates that somebody there says the cluster is known by, the one in use first.

    Unless it has to prove itself to `believing`, nobody has vouched for that yet: compare the pin.
    Raises OSError.
    """
    reader, writer = await asyncio.open_connection(host, port, ssl=believing or tls.believing_anybody())
    try:
        writer.write(f"GET {PATH} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        sent = b""
        while len(sent) < _LONGEST_BYTES and (piece := await reader.read(_LONGEST_BYTES)):
            sent += piece
    finally:
        writer.transport.abort()
    return [f"{found}\n" for found in keys.CERTIFICATE.findall(sent.decode("latin-1"))]
