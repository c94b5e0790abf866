"""Encryption of secrets and wrapping of their store keys, with AES-SIV.

AES-SIV is deterministic, so a retried write produces the same command on every member. The name and the
request id are associated data: equal values look different, and no value can be moved to another name.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftos.errors import Conflict, Fault, InvalidInput, TooLarge
from raftos.security.keys import derive
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.secrets import Store, WrapKey
from raftos.state.domains.secrets.domain import stored, wrapped_keys
from raftos.state.domains.tasks import Spec
from raftos.state.limits import shown

KEY_BYTES = 64
MAX_TASK_BYTES = 256 * 1024
LOCKED = (
    "the secrets are locked by a former cluster secret; run `raftos secret unlock --old-secret-file FILE`"
)
UNWRAPPED = "the store key is not yet wrapped under both cluster secrets; keep the old secret until it is"
_FORMAT = b"\x01"
"""Precedes each plaintext, because some versions of OpenSSL reject an empty one."""


class TaskSecrets(NamedTuple):
    variables: dict[str, str]
    files: dict[str, bytes]


class SecretCipher:
    """Wraps and unwraps store keys with the keys that are derived from `cluster_secrets`."""

    def __init__(self, cluster_secrets: Sequence[bytes]) -> None:
        self.replace_secrets(cluster_secrets)

    def replace_secrets(self, cluster_secrets: Sequence[bytes]) -> None:
        self._wrapping_keys = {
            derive(each, "raftos secrets fingerprint", 8).hex(): derive(each, "raftos secrets", KEY_BYTES)
            for each in cluster_secrets
        }

    def wrap(self, key: bytes) -> dict[str, bytes]:
        """Encrypt a key under each cluster secret, and return the results by the secret's fingerprint."""
        return {name: _encrypt(each, key, []) for name, each in self._wrapping_keys.items()}

    def keys(self, db: sqlite3.Connection) -> dict[str, bytes]:
        """Return the store keys that can be unwrapped, by id."""
        return self.unwrap(wrapped_keys(db))

    def unwrap(self, keys: Mapping[str, Mapping[str, bytes]]) -> dict[str, bytes]:
        """Decrypt those of the keys, given by id and fingerprint, that a cluster secret opens."""
        return {
            key_id: _decrypt(self._wrapping_keys[fingerprint], wrapped[fingerprint], [])
            for key_id, wrapped in keys.items()
            for fingerprint in wrapped.keys() & self._wrapping_keys.keys()
        }

    def locked(self, db: sqlite3.Connection) -> list[str]:
        """Return the ids of the store keys that no cluster secret of this member opens."""
        return [
            name for name, each in wrapped_keys(db).items() if each.keys().isdisjoint(self._wrapping_keys)
        ]

    def missing_wraps(self, db: sqlite3.Connection) -> list[WrapKey]:
        """Return commands that wrap the store keys which only one of two cluster secrets opens."""
        return [
            WrapKey(key_id, self.wrap(self.keys(db)[key_id]))
            for key_id, wrapped in wrapped_keys(db).items()
            if 0 < len(wrapped.keys() & self._wrapping_keys.keys()) < len(self._wrapping_keys)
        ]

    def problem(self, db: sqlite3.Connection) -> str | None:
        """Return the text of the SECRET_KEY alarm, or None if every store key is fully wrapped."""
        if self.locked(db):
            return LOCKED
        return UNWRAPPED if self.missing_wraps(db) else None

    def for_task(self, db: sqlite3.Connection, spec: Spec, grants: Grants) -> TaskSecrets:
        """Decrypt a task's secrets.

        Raises Denied, NotFound, Conflict (locked) or InvalidInput, in that order.
        """
        names = [*spec.secrets.values(), *spec.secret_files.values()]
        for name in names:
            grants.require("read", "secret", name)
        rows = [stored(db, name) for name in names]
        keys = self.keys(db)
        values = {row.name: decrypt(row, keys) for row in rows}
        if sum(len(values[name]) for name in names) > MAX_TASK_BYTES:
            raise TooLarge(f"the secrets of one task may have {MAX_TASK_BYTES:,} bytes together; use fewer")
        return TaskSecrets(
            {variable: _as_text(name, values[name]) for variable, name in spec.secrets.items()},
            {path: values[name] for path, name in spec.secret_files.items()},
        )


def id_of(key: bytes) -> str:
    """Derive the id under which a store key is stored."""
    return derive(key, "raftos store key id", 16).hex()


def encrypt(name: str, value: bytes, nonce: bytes, key: bytes) -> Store:
    """Encrypt a secret's value with a store key, and return the command that stores it."""
    return Store(name, id_of(key), nonce, _encrypt(key, value, [name.encode(), nonce]))


def decrypt(secret: Store, keys: Mapping[str, bytes]) -> bytes:
    """Decrypt a stored secret. Raises Conflict if `keys` does not have its store key."""
    if secret.key_id not in keys:
        raise Conflict(LOCKED)
    return _decrypt(keys[secret.key_id], secret.ciphertext, [secret.name.encode(), secret.nonce])


def _as_text(name: str, value: bytes) -> str:
    """Decode a secret for an environment variable. Raises InvalidInput if it is not text."""
    if b"\0" not in value:
        with suppress(UnicodeDecodeError):
            return value.decode()
    raise InvalidInput(f"the secret {shown(name)} is not UTF-8 text, as a variable needs; use --secret-file")


def _encrypt(key: bytes, plaintext: bytes, associated: list[bytes]) -> bytes:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    return AESSIV(key).encrypt(_FORMAT + plaintext, associated)


def _decrypt(key: bytes, ciphertext: bytes, associated: list[bytes]) -> bytes:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    try:
        return AESSIV(key).decrypt(ciphertext, associated)[len(_FORMAT) :]
    except InvalidTag:
        raise Fault("a secret or its key is damaged on this member; try another member") from None
