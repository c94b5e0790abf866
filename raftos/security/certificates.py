"""The cluster's authority, which each member makes for itself, and the certificates members sign with it.

The **authority** follows from the secret: key, name, dates and signature are the same to the byte on every
member, always, so nothing has to be handed around or stored. It signs members only. Who knows a cluster by
its authority therefore need not look at host names: tunnels, load balancers and changed addresses just work.

A **member** makes a key and a certificate at each start, and again every day (`renew`): neither is ever in a
file. The names in it serve curl and browsers, which look at names and dates. Links and clients of raftos look
at neither (`tls.py`).

While the **secret changes**, a member has two: it signs with the first and believes both. The second
authority vouches for the first, so that a client which knows either of them is content.
"""

from __future__ import annotations

import os
import ssl
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftos.config import is_host
from raftos.security import tls
from raftos.security.keys import base32, derive

_ALWAYS = (datetime(2020, 1, 1, tzinfo=UTC), datetime(2070, 1, 1, tzinfo=UTC))
_VALID = timedelta(days=397)
"""The longest that browsers accept."""
_HEAD_START = timedelta(days=7)
"""A certificate begins before it is made: clocks differ."""
_WORKLOAD_VALID, _WORKLOAD_HEAD_START = timedelta(hours=24), timedelta(hours=1)
_COMMON_NAME_LENGTH = 64
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_DERIVED_BYTES = 48
"""More than a key has, so that none is likelier than another (FIPS 186-5, A.2.1)."""
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


class Authority:
    """The authority that follows from one secret."""

    def __init__(self, secret: bytes) -> None:
        number = int.from_bytes(derive(secret, "raftos authority", _DERIVED_BYTES), "big")
        self._key = ec.derive_private_key(number % (_P256_ORDER - 1) + 1, ec.SECP256R1())
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        # Chains are searched by name, so that two secrets of one cluster need two.
        self._name = f"raftos {base32(identifier.digest)[:16]}"
        self.pem = _pem(self.vouch_for(self, authorities_below=1))
        """The certificate, for whoever is to know the cluster by it. Nothing in it is secret."""

    def vouch_for(self, other: Authority, authorities_below: int = 0) -> x509.Certificate:
        """The other authority's certificate, signed by this one."""
        key = other._key.public_key()
        unsigned = (
            self._unsigned(other._name, key, _ALWAYS)
            .serial_number(1)
            .add_extension(x509.BasicConstraints(ca=True, path_length=authorities_below), critical=True)
            .add_extension(_SIGNS_CERTIFICATES, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        )
        # With a random nonce each member would make another one (RFC 6979).
        return unsigned.sign(self._key, hashes.SHA256(), ecdsa_deterministic=True)

    def sign(self, key: ec.EllipticCurvePublicKey, names: Iterable[str], now: datetime) -> x509.Certificate:
        """A member's certificate, good for these host names and addresses."""
        begins = now - _HEAD_START
        unsigned = (
            self._unsigned("raftos member", key, (begins, begins + _VALID))
            .serial_number(x509.random_serial_number())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(_general_names(names)), critical=False)
        )
        return unsigned.sign(self._key, hashes.SHA256())

    def _unsigned(
        self, subject: str, key: ec.EllipticCurvePublicKey, period: tuple[datetime, datetime]
    ) -> x509.CertificateBuilder:
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(_named(subject))
            .issuer_name(_named(self._name))
            .public_key(key)
            .not_valid_before(period[0])
            .not_valid_after(period[1])
            .add_extension(issuer, critical=False)
        )


class WorkloadAuthority(Authority):
    """The root for services. It is separate, because any certificate of the cluster CA passes as a member."""

    def __init__(self, secret: bytes) -> None:
        super().__init__(derive(secret, "raftos workloads", 32))

    def issue(self, public_key_pem: str, uri: str, host: str | None, now: datetime) -> str:
        """A certificate for a client, and with `host` also for a server. Raises ValueError for a bad key."""
        try:
            key = load_pem_public_key(public_key_pem.encode())
        except UnsupportedAlgorithm:
            key = None
        if not (isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == ec.SECP256R1.name):
            raise ValueError("not a P-256 key")
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if host is not None:
            names.append(x509.DNSName(host))
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        subject = host if host and len(host) <= _COMMON_NAME_LENGTH else "raftos workload"
        unsigned = (
            self._unsigned(subject, key, (now - _WORKLOAD_HEAD_START, now + _WORKLOAD_VALID))
            .serial_number(x509.random_serial_number())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
        )
        return _pem(unsigned.sign(self._key, hashes.SHA256()))


def new_key() -> str:
    """A P-256 private key as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def public_key_of(key_pem: str) -> str:
    key = load_pem_private_key(key_pem.encode(), None).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


class Certificates:
    """The contexts of one member for TLS: `api` for its clients, `links` for its peers.

    `secrets` are the cluster's, the one in use first; `names` are those its API is asked under; `clock` is
    this machine's, which may be wrong.
    """

    def __init__(
        self,
        secrets: Sequence[bytes],
        names: Iterable[str] = (),
        clock: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._authorities = [Authority(secret) for secret in secrets]
        self._names = ("localhost", "127.0.0.1", "::1", *names)
        self._clock = clock
        self.authorities_pem = believed = "".join(authority.pem for authority in self._authorities)
        """The certificates to know the cluster by, the one in use first."""
        self.api = tls.serving()
        self.links = tls.Links(tls.accepting(believed), tls.trusting(believed))
        self.renew()

    def renew(self) -> None:
        """Make a new key and certificate; connections that stand keep theirs."""
        first, *others = self._authorities
        key = ec.generate_private_key(ec.SECP256R1())
        shown = [first.sign(key.public_key(), self._names, self._clock())]
        shown += [other.vouch_for(first) for other in others]
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        for context in (self.api, *self.links):
            load_chain(context, private + "".join(map(_pem, shown)))


def load_chain(context: ssl.SSLContext, chain: str) -> None:
    """Python takes a chain from files only; on Linux, this one is never on a disk."""
    if sys.platform != "linux":
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "chain.pem")).write_text(chain, "ascii")
            context.load_cert_chain(path)
        return
    file = os.memfd_create("certificate")
    try:
        with open(file, "w", encoding="ascii", closefd=False) as opened:
            opened.write(chain)
        context.load_cert_chain(f"/proc/self/fd/{file}")
    finally:
        os.close(file)


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _general_names(names: Iterable[str]) -> list[x509.GeneralName]:
    """Each once; what is neither an address nor a host name cannot be asked for, and is left out."""
    found: dict[x509.GeneralName, None] = {}
    for name in names:
        try:
            found[x509.IPAddress(ip_address(name.partition("%")[0]))] = None
        except ValueError:
            if is_host(name):
                found[x509.DNSName(name)] = None
    return list(found)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()
