"""The CA, certificates and keys that are derived from the cluster secret."""

from __future__ import annotations

import hashlib
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftos.security.certificates import Authority, Certificates
from raftos.security.keys import administrator, derive, pin_of, read
from raftos.security.tls import serving, trusting

SECRET, OTHER = b"s" * 32, b"t" * 32
OWN = Certificates([SECRET], ["n1", "10.0.0.1", "fe80::1%eth0", "not a host name"])


def handshake_succeeds(server: ssl.SSLContext, client: ssl.SSLContext, name: str | None = None) -> bool:
    """Whether an in-memory TLS handshake between the two contexts succeeds."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(back, there, server_hostname=name),
        server.wrap_bio(there, back, server_side=True),
    ]
    for _ in range(4):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:
                return False
    return ends[0].version() is not None


def test_ca_certificate_is_deterministic() -> None:
    """Tokens pin its hash, so no new version of raftos or of a library may change it."""
    digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(Authority(SECRET).pem)).hexdigest()
    assert digest == "2737fd3f015ed771501f5b8a8548151f1d12c0219d7872fc943f4e95fa2f8ba1"
    assert Authority(SECRET).pem != Authority(OTHER).pem


def test_pin_is_half_of_the_openssl_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text(OWN.authorities_pem)
    command = ["openssl", "x509", "-in", str(tmp_path / "ca.pem"), "-noout", "-fingerprint", "-sha256"]
    shown = subprocess.run(command, capture_output=True, check=True).stdout.decode().strip().partition("=")[2]
    from base64 import b32encode

    half = b32encode(bytes.fromhex(shown.replace(":", ""))[:16]).decode().rstrip("=").lower()
    assert pin_of(OWN.authorities_pem) == half


@pytest.mark.parametrize("name", ["n1", "10.0.0.1", "fe80::1", "localhost", "127.0.0.1"])
def test_strict_clients_accept_each_member_name(name: str) -> None:
    """Like curl and browsers, Python's strict mode checks names, dates and key usage."""
    strict = ssl.create_default_context(cadata=OWN.authorities_pem)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    assert handshake_succeeds(OWN.api, strict, name)
    assert not handshake_succeeds(OWN.api, strict, "n2")


def test_certificate_is_backdated_and_lasts_about_a_year() -> None:
    for days, accepted in ((0, True), (6, True), (-380, True), (8, False), (-400, False)):
        made = Certificates([SECRET], clock=lambda days=days: datetime.now(UTC) + timedelta(days=days))  # type: ignore[misc]
        strict = ssl.create_default_context(cadata=made.authorities_pem)
        assert handshake_succeeds(made.api, strict, "localhost") is accepted, days


def test_client_verifies_only_the_ca() -> None:
    """Names and dates are ignored; a server without a certificate from this CA is rejected."""
    old = Certificates([SECRET], clock=lambda: datetime(2021, 1, 1, tzinfo=UTC))
    assert handshake_succeeds(old.api, trusting(OWN.authorities_pem), "anything")
    assert not handshake_succeeds(Certificates([OTHER]).api, trusting(OWN.authorities_pem), "n1")
    assert not handshake_succeeds(serving(), trusting(OWN.authorities_pem), "n1")


def test_clients_of_either_ca_connect_during_secret_rotation() -> None:
    for secrets in ([SECRET, OTHER], [OTHER, SECRET]):
        both = Certificates(secrets)
        for authority in (Authority(SECRET), Authority(OTHER)):
            assert handshake_succeeds(both.api, trusting(authority.pem))
    assert not handshake_succeeds(Certificates([OTHER]).api, trusting(Authority(SECRET).pem))


def test_key_derivation_matches_rfc_5869() -> None:
    """The vector is test case 3 of the RFC."""
    assert derive(b"\x0b" * 22, "", 42) == bytes.fromhex(
        "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d9d201395faa4b61a96c8"
    )


def test_credential_round_trips_and_repr_hides_the_secret() -> None:
    own = administrator(SECRET, pin_of(OWN.authorities_pem))
    assert read(str(own)) == own
    assert own.secret not in repr(own)
    for wrong in ("", "secret", str(own)[:-1], f"{own}\n", str(own).upper(), str(own).replace("_", "-")):
        assert read(wrong) is None
