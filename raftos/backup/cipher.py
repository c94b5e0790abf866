"""Encryption of a repository: AES-256-GCM under a random key, which a passphrase wraps through Argon2id."""

from __future__ import annotations

import os
import unicodedata
from typing import Annotated

import msgspec
from argon2.low_level import Type, hash_secret_raw
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftos.chunks.content import Content

KEY_BYTES = 32
NONCE_BYTES = 12


class WrappedKey(msgspec.Struct, frozen=True):
    """The repository's key, encrypted. The defaults are RFC 9106's second recommendation."""

    salt: Annotated[bytes, msgspec.Meta(min_length=16)]
    key: bytes = b""
    passes: Annotated[int, msgspec.Meta(ge=1, le=64)] = 3
    memory_kib: Annotated[int, msgspec.Meta(ge=1024, le=2**21)] = 64 * 1024
    lanes: Annotated[int, msgspec.Meta(ge=1, le=64)] = 4


class Cipher:
    """Encrypts values and binds each to a label, so that none can replace another. No key: plaintext."""

    def __init__(self, key: bytes | None, second_key: bytes = b"") -> None:
        """`second_key` only decrypts."""
        self._second = Cipher(second_key) if second_key else None
        self._aead = None if key is None else AESGCM(key)
        self.encrypts = key is not None

    def encrypt(self, plain: Content, label: bytes) -> Content:
        if self._aead is None:
            return plain
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._aead.encrypt(nonce, plain, label)

    def decrypt(self, stored: Content, label: bytes) -> Content | None:
        """None if the value was changed, or belongs to another key or label."""
        if self._aead is None:
            return stored
        view = memoryview(stored)
        try:
            return self._aead.decrypt(view[:NONCE_BYTES], view[NONCE_BYTES:], label)
        except (InvalidTag, ValueError):
            return self._second.decrypt(stored, label) if self._second else None


def new_key(passphrase: str) -> WrappedKey:
    settings = WrappedKey(os.urandom(16))
    key = _derive(passphrase, settings).encrypt(os.urandom(KEY_BYTES), b"key")
    return msgspec.structs.replace(settings, key=bytes(key))


def unwrap(wrapped: WrappedKey, passphrase: str) -> Cipher | None:
    """None for a wrong passphrase."""
    key = _derive(passphrase, wrapped).decrypt(wrapped.key, b"key")
    return None if key is None else Cipher(bytes(key))


def _derive(passphrase: str, key: WrappedKey) -> Cipher:
    secret = unicodedata.normalize("NFC", passphrase).encode(errors="surrogateescape")
    return Cipher(
        hash_secret_raw(secret, key.salt, key.passes, key.memory_kib, key.lanes, KEY_BYTES, Type.ID)
    )
