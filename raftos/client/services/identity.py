"""A key and its certificate for mutual TLS between services. The key never leaves its machine."""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache
from pathlib import Path

import msgspec

from raftos.errors import InvalidInput
from raftos.rpc.services import WorkloadCertificate

DIRECTORY_VARIABLE = "RAFTOS_TLS_DIR"
KEY_FILE = "key.pem"
CERTIFICATE_FILE = "cert.pem"
ROOTS_FILE = "ca.pem"
RENEW_AFTER_S = 8 * 3_600
REFRESH_S = 60.0
"""How often to call `renewed`, so that a rotation of the cluster secret is noticed."""


class TlsIdentity(msgspec.Struct, frozen=True):
    """A private key, its certificate and the roots to trust, as PEM."""

    key: str
    certificate: str
    roots: str
    issued_s: float = 0.0

    def __repr__(self) -> str:
        return "TlsIdentity(...)"

    def client_context(self) -> ssl.SSLContext:
        """Return a context for connecting with the server name `NAME.service.raftos`."""
        return _client_context(self)


@lru_cache(maxsize=512)
def _client_context(identity: TlsIdentity) -> ssl.SSLContext:
    """Build the TLS context that presents this identity and trusts its roots."""
    from raftos.security.certificates import load_chain

    context = ssl.create_default_context(cadata=identity.roots)
    load_chain(context, identity.key + identity.certificate)
    return context


def instance_identity() -> TlsIdentity | None:
    """Return the identity of the instance that this process belongs to, if it has one.

    Raises InvalidInput.
    """
    if not (folder := os.environ.get(DIRECTORY_VARIABLE)):
        return None
    try:
        key, certificate, roots = (
            Path(folder, name).read_text("ascii") for name in (KEY_FILE, CERTIFICATE_FILE, ROOTS_FILE)
        )
    except (OSError, UnicodeError) as error:
        raise InvalidInput(f"cannot read the files in {DIRECTORY_VARIABLE}: {error}") from error
    return TlsIdentity(key, certificate, roots)


async def renewed(
    current: TlsIdentity | None, sign: Callable[[str], Awaitable[WorkloadCertificate]]
) -> TlsIdentity:
    """Return a newly signed identity, or `current` unless it is due or the roots have changed.

    `sign` gets the public key. The key stays the same, so a program that reads the files during a renewal
    finds a matching pair.
    """
    from raftos.security.certificates import new_key, public_key_of

    key = current.key if current else new_key()
    signed = await sign(public_key_of(key))
    if current and current.roots == signed.roots and 0 <= time.time() - current.issued_s < RENEW_AFTER_S:
        return current
    return TlsIdentity(key, signed.certificate, signed.roots, time.time())
