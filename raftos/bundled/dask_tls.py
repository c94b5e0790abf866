"""Mutual TLS for a Dask cluster whose processes share a secret."""

from __future__ import annotations

import importlib
import ssl
from datetime import UTC, datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def security_of(secret: str) -> Any:
    """A `distributed.Security` for 32 bytes in hex. Ed25519 is deterministic, so all get one certificate."""
    key = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret))
    name = x509.Name.from_rfc4514_string("CN=raftos-dask")
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
    builder = builder.not_valid_after(datetime(2120, 1, 1, tzinfo=UTC))
    pem = {
        "cert": builder.serial_number(1).sign(key, None).public_bytes(Encoding.PEM).decode(),
        "key": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    }
    roles = {f"tls_{role}_{part}": pem[part] for role in ("client", "scheduler", "worker") for part in pem}
    return importlib.import_module("distributed").Security(
        require_encryption=True, tls_ca_file=pem["cert"], tls_min_version=ssl.TLSVersion.TLSv1_3, **roles
    )
