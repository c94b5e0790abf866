"""Stores the limits of policies, and combines those of a principal.

Limits are stored apart from grants, so replacing the grants keeps them, and built-in policies can have them.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgspec

from raftos.levels import FAIR_SHARE_SINCE, PRIVATE_SINCE
from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.access import memberships, policies, principals
from raftos.state.domains.access.limit_types import PolicyLimits
from raftos.state.domains.access.policy_types import (
    PERSONAL,
    UNRESTRICTED,
    AccessPolicies,
    ListPolicies,
    RemovePolicy,
    SetLimits,
)
from raftos.state.domains.access.types import CHANGES, Origin
from raftos.state.tally import enabled_level

_decode = msgspec.msgpack.Decoder(PolicyLimits).decode


class Limit(NamedTuple):
    amount: int
    policy: str


def limits_of(db: sqlite3.Connection, principal: str, level: int) -> dict[str, Limit]:
    """Return a principal's limits, by field of `PolicyLimits`: of each, the highest that its policies set.

    With `personal`, which replaces `unrestricted` as the default, the latter supplies the remaining limits.
    """
    if level < FAIR_SHARE_SINCE or principals.role_of(db, Origin(principal)) == "admin":
        return {}
    own = policies.effective(db, principal)
    # Without the default's limits, a team's work would escape those of its members.
    inherited = [policies.default_name(db)] if memberships.team_named_by(principal) else []
    found = _highest(db, inherited) | _highest(db, own)
    if level >= PRIVATE_SINCE and PERSONAL in (*own, *inherited):
        found = _highest(db, [UNRESTRICTED]) | found
    return found


def _highest(db: sqlite3.Connection, names: list[str]) -> dict[str, Limit]:
    found: dict[str, Limit] = {}
    for policy in names:
        for (body,) in db.execute("SELECT body FROM policy_limits WHERE policy = ?", (policy,)):
            for name, amount in _decode(body).given().items():
                if name not in found or amount > found[name].amount:
                    found[name] = Limit(amount, policy)
    return found


def apply_set(db: sqlite3.Connection, command: SetLimits, context: Context) -> Result:
    """Replace the limits of a policy."""
    if rejected := policies.reject_unknown(db, [command.name]):
        return rejected
    db.execute("DELETE FROM policy_limits WHERE policy = ?", (command.name,))
    if command.limits.given():
        body = msgspec.msgpack.encode(command.limits)
        db.execute("INSERT INTO policy_limits (policy, body) VALUES (?, ?)", (command.name, body))
    context.counts[CHANGES] += 1
    return Ok(command.limits)


def apply_remove_policy(db: sqlite3.Connection, command: RemovePolicy, context: Context) -> Result:
    """Remove a policy with its limits."""
    result = policies.apply_remove(db, command, context)
    if isinstance(result, Ok) and context.level >= FAIR_SHARE_SINCE:
        db.execute("DELETE FROM policy_limits WHERE policy = ?", (command.name,))
    return result


def list_policies(db: sqlite3.Connection, query: ListPolicies) -> AccessPolicies:
    """Return all policies, with their limits."""
    listed = policies.list_policies(db, query)
    if enabled_level(db) < FAIR_SHARE_SINCE:
        return listed
    limits = {policy: _decode(body) for policy, body in db.execute("SELECT policy, body FROM policy_limits")}
    items = [
        msgspec.structs.replace(each, limits=limits.get(each.name, msgspec.UNSET)) for each in listed.items
    ]
    return msgspec.structs.replace(listed, items=items)
