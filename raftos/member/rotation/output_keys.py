"""The keys of stored task output.

Output is encrypted under a key that is derived from the current cluster secret. A rotation stores the former
key wrapped under the new one, so the newest secret opens the whole chain, and a former one no later output.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence

from raftos.member.handlers.secret_cipher import SecretCipher, id_of
from raftos.security.keys import derive
from raftos.state.domains.secrets import DropOutputKey, WrapOutputKey
from raftos.state.domains.secrets.domain import wrapped_output_keys


def output_key(secret: bytes) -> bytes:
    """Derive the key of stored task output from a cluster secret."""
    return derive(secret, "raftos task output", 32)


def readable_output_keys(db: sqlite3.Connection, secrets: Sequence[bytes]) -> list[bytes]:
    """Return the output keys of these secrets, and then the former keys that those unwrap."""
    stored = wrapped_output_keys(db)
    found = []
    pending = [output_key(each) for each in secrets]
    while pending:
        if (key := pending.pop(0)) not in found:
            found.append(key)
            pending += SecretCipher([key]).unwrap(stored).values()
    return found


def missing_output_keys(db: sqlite3.Connection, secret: bytes, keys: Iterable[bytes]) -> list[WrapOutputKey]:
    """Return the commands with which a secret opens the output under these other keys."""
    readable = readable_output_keys(db, [secret])
    cipher = SecretCipher(readable[:1])
    return [WrapOutputKey(id_of(key), cipher.wrap(key)) for key in keys if key not in readable]


def exposed_output_keys(db: sqlite3.Connection, secret: bytes) -> list[DropOutputKey]:
    """Return the commands with which no other secret opens this one's output.

    Round 1 has also wrapped the new key under the old one, so that the rotation can be undone.
    """
    key_id = id_of(output_key(secret))
    return [DropOutputKey(key_id)] if key_id in wrapped_output_keys(db) else []
