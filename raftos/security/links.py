"""Follows the links from an old CA to the current one.

A link is a certificate in which one CA signs the key of its successor. OpenSSL accepts only one in a chain,
so a client verifies them here, one by one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from raftos.security.keys import pin_of

PATH = "/v1/authority/links"


class Link(msgspec.Struct, frozen=True):
    """Three certificates as PEM: two roots, and the old one's signature of the new one."""

    old_root: str
    new_root: str
    certificate: str


class Links(msgspec.Struct, frozen=True):
    items: list[Link]


def follow(pins: Collection[str], links: Iterable[Link]) -> str:
    """Return the last root that the links lead to from one of these pins; empty if there is none.

    The links are untrusted, and ordered from the oldest.
    """
    reached = ""
    try:
        for link in links:
            if pin_of(link.old_root) in pins:
                reached = _verified_root(link, pins)
                pins = [pin_of(reached)]
    except ValueError:
        return ""
    return reached


def _verified_root(link: Link, pins: Collection[str]) -> str:
    """Return the link's new root. Raises ValueError unless the old one has a pin and has signed it."""
    # Slow to import, and needed only by a client with an old CA.
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding

    try:
        old = x509.load_pem_x509_certificate(link.old_root.encode())
        new = x509.load_pem_x509_certificate(link.new_root.encode())
        signed = x509.load_pem_x509_certificate(link.certificate.encode())
        # A text may hold several certificates, so only those that were parsed count.
        if pin_of(old.public_bytes(Encoding.PEM).decode()) not in pins:
            raise ValueError("the old root is not trusted")
        signed.verify_directly_issued_by(old)
        new.verify_directly_issued_by(new)
    except (InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion, TypeError) as error:
        raise ValueError("a signature is invalid") from error
    is_authority = signed.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    if not is_authority or signed.public_key() != new.public_key():
        raise ValueError("the old root has not signed the new one")
    return new.public_bytes(Encoding.PEM).decode()
