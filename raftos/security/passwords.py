"""Password hashing (Argon2id, RFC 9106). Each hash costs 64 MiB and about 0.2 s.

The client that sets a password sends only its hash; a member verifies logins against it.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from argon2 import PasswordHasher


@cache
def _hasher() -> PasswordHasher:
    from argon2 import PasswordHasher  # Imported lazily: few commands and members need it.

    return PasswordHasher(time_cost=3, memory_cost=64 * 1024, parallelism=1)


def hashed(password: str) -> str:
    """Hash a password with a new salt. The result includes the salt and the parameters."""
    return _hasher().hash(password)


def verify(password: str, hash_: str | None) -> bool:
    """Whether the password matches the hash. Takes equally long without a hash, to hide unknown users."""
    from argon2.exceptions import Argon2Error, InvalidHashError

    try:
        _hasher().verify(hash_ or _dummy_hash(), password)
    except (Argon2Error, InvalidHashError):
        return False
    return hash_ is not None


@cache
def _dummy_hash() -> str:
    return hashed("")
