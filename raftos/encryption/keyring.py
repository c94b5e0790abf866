"""The file with a node's data keys, wrapped with AES-256-GCM under the operator's key."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.encryption.fscrypt import KEY_BYTES
from raftos.encryption.key_source import KeySource
from raftos.errors import InvalidInput, StartupError

_NONCE_BYTES = 12
_LABEL = b"raftos data keys"


class Keyring(msgspec.Struct, frozen=True):
    source: KeySource
    """Where the operator's key came from; used unless a setting names another source."""
    wrapped: bytes
    """The current data key and, during a conversion, the previous one."""
    converting: bool = False
    format: Literal[1] = 1

    def unwrap(self, source: KeySource | None = None) -> list[bytes]:
        """The data keys, the current one first. Raises StartupError."""
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        source = source or self.source
        cipher = AESGCM(source.read())
        try:
            keys = cipher.decrypt(self.wrapped[:_NONCE_BYTES], self.wrapped[_NONCE_BYTES:], _LABEL)
        except (InvalidTag, ValueError):
            raise StartupError(
                f"{source} gives the wrong key for this node; provide the key that {self.source} gave when "
                "encryption was enabled or last rotated"
            ) from None
        return [keys[start : start + KEY_BYTES] for start in range(0, len(keys), KEY_BYTES)]


def wrap(keys: Sequence[bytes], source: KeySource, *, converting: bool = False) -> Keyring:
    """Raises StartupError, also for a source whose key could not be read again."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    key = source.read()
    nonce = os.urandom(_NONCE_BYTES)
    if source.read() != key:
        raise StartupError(f"{source} gives a different key each time; it must always give the same one")
    return Keyring(source, nonce + AESGCM(key).encrypt(nonce, b"".join(keys), _LABEL), converting)


def load_keyring(file: Path) -> Keyring | None:
    """None if there is no such file. Raises StartupError."""
    if not os.path.lexists(file):
        return None
    try:
        return msgspec.json.decode(read_text(file, MAX_SECRET_BYTES), type=Keyring)
    except (OSError, InvalidInput, msgspec.MsgspecError) as error:
        raise StartupError(f"cannot read the data key in {file}: {error}; restore that file") from error
