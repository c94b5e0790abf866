"""The cluster's CA, which each member derives locally, and the certificates that it issues.

The **CA** is derived from the cluster secret. Its key, name, dates and signature are byte-identical on every
member, so nothing needs to be distributed or stored. It signs only members, so a client that trusts it need
not check host names, and tunnels, load balancers and address changes need no configuration.

A **member** generates a key and a certificate at each start and once a day (`renew`), and never stores them.
The certificate's names and dates serve curl and browsers; raftos' own peers and clients ignore both
(`tls.py`).

During a **secret rotation**, a member trusts two CAs. It signs with one, and sends a **link**: a certificate
in which the previous CA signs that one. A client that trusts either can then connect.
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
from typing import NamedTuple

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

from raftos.common.system import memfd_create
from raftos.config import is_host
from raftos.security import tls
from raftos.security.keys import CERTIFICATE_URI, base32, derive

_CA_VALIDITY = (datetime(2020, 1, 1, tzinfo=UTC), datetime(2070, 1, 1, tzinfo=UTC))
_VALID = timedelta(days=397)
"""The lifetime of a member's certificate: the longest that browsers accept."""
_BACKDATE = timedelta(days=7)
"""How far certificates are backdated, to tolerate clock skew."""
_WORKLOAD_VALID = timedelta(hours=24)
_WORKLOAD_BACKDATE = timedelta(hours=1)
_COMMON_NAME_LENGTH = 64
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_DERIVED_BYTES = 48
"""Bytes derived for a key. The surplus over the key's size removes modulo bias (FIPS 186-5, A.2.1)."""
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
    """The certificate authority derived from one cluster secret."""

    def __init__(self, secret: bytes) -> None:
        number = int.from_bytes(derive(secret, "raftos authority", _DERIVED_BYTES), "big")
        self._key = ec.derive_private_key(number % (_P256_ORDER - 1) + 1, ec.SECP256R1())
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        # Chains are built by issuer name, so each secret's CA needs a distinct name.
        self.name = f"raftos {base32(identifier.digest)[:16]}"
        self.pem = _pem(self.cross_sign(self, authorities_below=1))
        """The CA's self-signed certificate, for clients to trust. It is public."""

    def cross_sign(self, other: Authority, authorities_below: int = 0) -> x509.Certificate:
        """Return a CA certificate for `other`, signed by this CA."""
        key = other._key.public_key()
        identifier = x509.SubjectKeyIdentifier.from_public_key(key)
        # NSS rejects two certificates with the same issuer and serial number, which has at most 159 bits.
        serial_number = 1 if other is self else int.from_bytes(identifier.digest[:16], "big")
        unsigned = (
            self._unsigned(other.name, key, _CA_VALIDITY)
            .serial_number(serial_number)
            .add_extension(x509.BasicConstraints(ca=True, path_length=authorities_below), critical=True)
            .add_extension(_SIGNS_CERTIFICATES, critical=True)
            .add_extension(identifier, critical=False)
        )
        # Sign deterministically (RFC 6979), so that every member produces the same certificate.
        return unsigned.sign(self._key, hashes.SHA256(), ecdsa_deterministic=True)

    def link_to(self, successor: Authority) -> str:
        """Return the link from this CA to another, as PEM."""
        return _pem(self.cross_sign(successor))

    def sign(self, key: ec.EllipticCurvePublicKey, names: Iterable[str], now: datetime) -> x509.Certificate:
        """Issue a member's certificate for these host names and IP addresses."""
        begins = now - _BACKDATE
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
        not_before, not_after = period
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(_named(subject))
            .issuer_name(_named(self.name))
            .public_key(key)
            .not_valid_before(not_before)
            .not_valid_after(not_after)
            .add_extension(issuer, critical=False)
        )


class WorkloadAuthority(Authority):
    """The root CA for the certificates of user services.

    It is separate from the cluster's CA, because any certificate signed by that CA authenticates a member.
    """

    def __init__(self, secret: bytes) -> None:
        super().__init__(derive(secret, "raftos workloads", 32))

    def issue(self, public_key_pem: str, uri: str, host: str | None, now: datetime) -> str:
        """Issue a service's client certificate, which is also a server certificate for `host` if given.

        Raises ValueError for an invalid key.
        """
        key = _load_public_key(public_key_pem)
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if host is not None:
            names.append(x509.DNSName(host))
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        subject = host if host and len(host) <= _COMMON_NAME_LENGTH else "raftos workload"
        unsigned = (
            self._unsigned(subject, key, (now - _WORKLOAD_BACKDATE, now + _WORKLOAD_VALID))
            .serial_number(x509.random_serial_number())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
        )
        return _pem(unsigned.sign(self._key, hashes.SHA256()))


class ClientAuthority(Authority):
    """The root CA for the certificates of etcd clients. Only the etcd listener trusts it."""

    def __init__(self, secret: bytes) -> None:
        super().__init__(derive(secret, "raftos etcd clients", 32))

    def issue(self, public_key_pem: str, token_id: str) -> str:
        """Issue a certificate that lasts as long as a token. Raises ValueError for an invalid key."""
        name = x509.UniformResourceIdentifier(CERTIFICATE_URI + token_id)
        unsigned = (
            self._unsigned(f"raftos token {token_id}", _load_public_key(public_key_pem), _CA_VALIDITY)
            .serial_number(x509.random_serial_number())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
            .add_extension(x509.SubjectAlternativeName([name]), critical=False)
        )
        return _pem(unsigned.sign(self._key, hashes.SHA256()))


def _load_public_key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = load_pem_public_key(pem.encode())
    except UnsupportedAlgorithm:
        key = None
    if not (isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == ec.SECP256R1.name):
        raise ValueError("not a P-256 key")
    return key


def new_key() -> str:
    """Generate a P-256 private key, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def public_key_of(key_pem: str) -> str:
    key = load_pem_private_key(key_pem.encode(), None).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


class Signing(NamedTuple):
    secret: bytes
    """The secret whose CA signs the member's certificate."""
    link: str
    """The certificate that is sent with it, as PEM; may be empty."""


class Certificates:
    """A member's TLS contexts: `api` for its clients, `links` for its peers.

    `secrets` are the cluster secrets, the current one first. `names` are the API's host names and addresses.
    `clock` is the host's clock, which may be wrong. By default, the first CA signs, with a link from the
    second.
    """

    def __init__(
        self,
        secrets: Sequence[bytes],
        names: Iterable[str] = (),
        clock: Callable[[], datetime] = lambda: datetime.now(UTC),
        *,
        signing: Signing | None = None,
    ) -> None:
        authorities = [Authority(secret) for secret in secrets]
        if signing is None:
            signing = Signing(secrets[0], "".join(each.link_to(authorities[0]) for each in authorities[1:]))
        self._signer = authorities[secrets.index(signing.secret)]
        self._link = signing.link
        self._names = ("localhost", "127.0.0.1", "::1", *names)
        self._clock = clock
        self.authorities_pem = trusted = "".join(authority.pem for authority in authorities)
        """The cluster's CA certificates as PEM, the current one first."""
        self.api = tls.serving()
        self.links = tls.Links(tls.accepting(trusted), tls.trusting(trusted))
        self._secrets = secrets
        self._contexts = [self.api, *self.links]
        self.renew()

    def client_authorities_pem(self) -> str:
        """The roots of the certificates of etcd clients."""
        return "".join(ClientAuthority(secret).pem for secret in self._secrets)

    def add_context(self, context: ssl.SSLContext) -> None:
        """Give another server context this member's certificate, now and at each renewal."""
        self._contexts.append(context)
        load_chain(context, self._chain)

    def renew_if_due(self) -> None:
        """Renew once the wall clock has moved by a day, in either direction."""
        if abs(self._clock() - self._issued) >= timedelta(days=1):
            self.renew()

    def renew(self) -> None:
        """Generate a new key and certificate. Established connections are unaffected."""
        now = self._clock()
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._signer.sign(key.public_key(), self._names, now)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        self._chain: str = private + _pem(certificate) + self._link
        for context in self._contexts:
            load_chain(context, self._chain)
        self._issued: datetime = now


def load_chain(context: ssl.SSLContext, chain: str) -> None:
    """Load a PEM key and chain. `ssl` reads only files, so on Linux a memfd keeps the key off the disk."""
    if sys.platform != "linux":
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "chain.pem")).write_text(chain, "ascii")
            context.load_cert_chain(path)
        return
    file = memfd_create("certificate")
    try:
        with open(file, "w", encoding="ascii", closefd=False) as opened:
            opened.write(chain)
        context.load_cert_chain(f"/proc/self/fd/{file}")
    finally:
        os.close(file)


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _general_names(names: Iterable[str]) -> list[x509.GeneralName]:
    """Convert names to unique SAN entries, skipping any that is neither an IP address nor a host name."""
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
