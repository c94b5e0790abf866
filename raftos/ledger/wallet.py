"""Ed25519 keys that sign transfers. A wallet is a PKCS #8 PEM file, as `openssl genpkey` writes it."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from raftos.common.durable import sync_folder
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.ledger import LedgerEntry, Signature, Transfer, signed_bytes


class Wallet:
    """A private key, which is never sent to the cluster. Without an argument it is a new one."""

    def __init__(self, key: Ed25519PrivateKey | None = None) -> None:
        self._key = key or Ed25519PrivateKey.generate()
        self.public_key = self._key.public_key().public_bytes_raw().hex()

    @classmethod
    def load(cls, path: str | Path) -> Wallet:
        """Raises InvalidInput."""
        try:
            lines = filter(None, map(str.strip, read_text(path, MAX_SECRET_BYTES).splitlines()))
            key = load_pem_private_key("\n".join(lines).encode(), None)
        except OSError as error:
            raise InvalidInput(f"cannot read the wallet {path}: {error.strerror}") from error
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            raise InvalidInput(f"{path} is not an unencrypted Ed25519 private key in PEM format")
        return cls(key)

    def save(self, path: str | Path) -> None:
        """Write a new file that only this user can read. Raises Conflict if it exists, InvalidInput."""
        try:
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
                file.flush()
                os.fsync(file.fileno())
            sync_folder(Path(path).parent)
        except FileExistsError:
            raise Conflict(f"{path} exists; a wallet is never overwritten") from None
        except OSError as error:
            raise InvalidInput(f"cannot write the wallet {path}: {error.strerror}") from error

    def sign(self, transfer: Transfer, anchor: str, timeout_ms: int = 0) -> Transfer:
        """Sign a transfer, or with `timeout_ms` a hold, for the account that has this anchor."""
        value = self._key.sign(signed_bytes(anchor, transfer.entry(timeout_ms=timeout_ms))).hex()
        return msgspec.structs.replace(transfer, signature=Signature(self.public_key, anchor, value))


def is_signed(entry: LedgerEntry, key: str, anchor: str) -> bool:
    try:
        public_key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(key))
        public_key.verify(bytes.fromhex(entry.proof), signed_bytes(anchor, entry))
    except (InvalidSignature, ValueError):
        return False
    return True
