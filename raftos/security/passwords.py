"""Password hashing (Argon2id, RFC 9106). Each hash costs 64 MiB and about 0.2 s.

Only the hash enters the log; a member verifies logins against it.
"""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from argon2 import PasswordHasher

MAX_COST = {"m": 64 * 1024, "t": 3, "p": 4}
_HASH = re.compile(
    r"\$argon2id\$v=19\$m=(?P<m>\d{1,9}),t=(?P<t>\d{1,9}),p=(?P<p>\d{1,9})(\$[\w+/]+){2}", re.ASCII
)


@cache
def _hasher() -> PasswordHasher:
    from argon2 import PasswordHasher  # Imported lazily: few commands and members need it.

    return PasswordHasher(time_cost=MAX_COST["t"], memory_cost=MAX_COST["m"], parallelism=1)


def hashed(password: str) -> str:
    """Hash a password with a new salt. The result includes the salt and the parameters."""
    return _hasher().hash(password)


def is_within_max_cost(hash_: str) -> bool:
    """Whether a hash is well-formed and cheap enough: verifying a costlier one would delay all logins."""
    found = _HASH.fullmatch(hash_)
    return found is not None and all(int(found[name]) <= limit for name, limit in MAX_COST.items())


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
