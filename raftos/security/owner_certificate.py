"""A certificate from files, which a member serves under the names that are configured for it."""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from raftos.common.textinput import read_text
from raftos.errors import InvalidInput
from raftos.security import tls
from raftos.security.certificates import load_chain

MAX_FILE_BYTES = 256 * 1024
WARNING_TIME = timedelta(days=14)
WARNING_SHARE = 0.2
"""A short-lived certificate gets its warning this late, since issuers renew with a third of its life left."""


def normalized(name: str) -> str:
    return name.lower().rstrip(".")


class OwnerCertificate:
    def __init__(self, certificate_file: str, key_file: str, names: Iterable[str]) -> None:
        self._certificate_file = certificate_file
        self._key_file = key_file
        self._names = sorted(map(normalized, names))
        self._loaded_texts = ("", "")
        self._leaf: x509.Certificate | None = None
        self._problem = ""
        self.pem = ""
        """The key and the chain of the last good pair; empty if there was none."""

    def is_for(self, name: str) -> bool:
        return normalized(name) in self._names

    def overlaps(self, pattern: str) -> bool:
        """Whether a name of another certificate, which may be a wildcard, covers one of the names."""
        return any(normalized(pattern) in _patterns_of(name) for name in self._names)

    def reload(self, now: datetime) -> None:
        """Read the files, and take them if they have changed and are a good pair. Blocks."""
        try:
            chain_text = read_text(self._certificate_file, MAX_FILE_BYTES)
            key_text = read_text(self._key_file, MAX_FILE_BYTES)
            if (chain_text, key_text) != self._loaded_texts:
                self._load(chain_text, key_text, now)
        except (OSError, InvalidInput) as error:
            self._problem = str(error)
        else:
            self._problem = ""

    def warnings(self, now: datetime) -> list[str]:
        found = []
        if self._problem:
            served = "the last good one" if self.pem else "the cluster's"
            found.append(f"it cannot use its certificate files, and serves {served}: {self._problem}")
        if self._leaf is not None:
            expiry = self._leaf.not_valid_after_utc
            lifetime = expiry - self._leaf.not_valid_before_utc
            if expiry - now < min(WARNING_TIME, lifetime * WARNING_SHARE):
                verb = "expires" if now < expiry else "expired"
                found.append(
                    f"its certificate {verb} on {expiry:%Y-%m-%d %H:%M} UTC; renew {self._certificate_file}"
                )
        return found

    def _load(self, chain_text: str, key_text: str, now: datetime) -> None:
        """Raises InvalidInput, and then changes nothing."""
        try:
            chain = x509.load_pem_x509_certificates(_without_blanks(chain_text))
            self._check(chain[0], now)
        except (ValueError, x509.InvalidVersion, x509.DuplicateExtension):
            raise InvalidInput(f"{self._certificate_file} holds no valid certificate in PEM") from None
        if chain_text.count("-----BEGIN CERTIFICATE") > len(chain):
            raise InvalidInput(f"{self._certificate_file} holds an incomplete certificate")
        try:
            key = load_pem_private_key(_without_blanks(key_text), None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            raise InvalidInput(f"{self._key_file} holds no unencrypted private key in PEM") from None
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        pem += "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in chain)
        try:
            load_chain(tls.serving(), pem)
        except ssl.SSLError as error:
            files = f"{self._certificate_file} and {self._key_file}"
            raise InvalidInput(f"{files} are no usable pair ({tls.failure_reason(error)})") from None
        self._loaded_texts = (chain_text, key_text)
        self._leaf = chain[0]
        self.pem = pem

    def _check(self, leaf: x509.Certificate, now: datetime) -> None:
        try:
            alternative_names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            covered = set(map(normalized, alternative_names.get_values_for_type(x509.DNSName)))
        except x509.ExtensionNotFound:
            covered = set()
        for name in self._names:
            if covered.isdisjoint(_patterns_of(name)):
                raise InvalidInput(f"the first certificate in {self._certificate_file} does not name {name}")
        # Without a good pair, any dates are better than none: this host's clock may be wrong.
        if self.pem and not leaf.not_valid_before_utc <= now <= leaf.not_valid_after_utc:
            raise InvalidInput(
                f"the certificate in {self._certificate_file} has expired, or is not valid yet"
            )


def _patterns_of(name: str) -> set[str]:
    return {name, "*." + name.partition(".")[2]}


def _without_blanks(text: str) -> bytes:
    lines = [line.strip() for line in text.splitlines()]
    return "".join(f"{line}\n" for line in lines if line).encode()
