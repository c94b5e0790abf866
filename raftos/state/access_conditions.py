"""Rejects a request that a member authorized by an outdated state.

A member authorizes a write by its own state, which may lack a revocation. So the request carries an
`AccessCondition`, and is applied only if that still holds. The rejection is not stored as the request's
result: the member catches up, authorizes the write again, and proposes it under the same request id.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

from raftos.state.command import AccessCondition, Rejected, encode_result
from raftos.state.domains.access import CHANGES
from raftos.state.domains.tasks.owners import is_running

OUTDATED = encode_result(Rejected("not_ready", "access has changed since this request was authorized"))


def access_changes(counts: Mapping[str, int]) -> int:
    """Return how often users, tokens and policies have changed."""
    return counts.get(CHANGES, 0)


def holds(condition: AccessCondition, db: sqlite3.Connection, changes: int) -> bool:
    """Whether a request may be applied. `changes` is the count at the start of its entry."""
    if condition.changes != changes:
        return False
    return condition.attempt is None or is_running(db, condition.attempt)
