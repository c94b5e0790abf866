"""The permissions of each role, derived from `table.py`.

`viewer`, `user`, `operator` and `admin` each include the permissions of the previous role. `member` and
`agent` each have one narrow purpose, which only `admin` shares; a member that joins learns the cluster
secret.
"""

from __future__ import annotations

from typing import get_args

from raftos.errors import Denied
from raftos.member.policy.rules import FORBIDDEN, PUBLIC, Request, Rule
from raftos.member.policy.table import REQUESTS, UNDECLARED
from raftos.rpc.base import Identity
from raftos.state.domains.access import USER_ROLES, Role


def _may_send(role: Role, request: Request) -> bool:
    """Return whether a role permits a request, before any grant is checked."""
    if role in USER_ROLES and request.role in USER_ROLES:
        return USER_ROLES.index(role) >= USER_ROLES.index(request.role)
    return role in {"admin", request.role} or (role == "agent" and request.agents)


NEEDED = {name: each.role for name, each in REQUESTS.items()}
MAY = {role: {name for name, each in REQUESTS.items() if _may_send(role, each)} for role in get_args(Role)}
AUDITED = {"login", *(name for name, each in REQUESTS.items() if each.audited)}
LASTING = {name for name, each in REQUESTS.items() if each.lasting}
NEEDS_PASSWORD_LOGIN = {name for name, each in REQUESTS.items() if each.needs_password}

LAUNCHER = frozenset(
    {"files.open", "files.commit", "files.commit_many", "files.copy", "files.mkdir", "files.remove"}
)
STEP_LAUNCHER = LAUNCHER | {"files.stat", "files.list", "tasks.show"}
"""What the token of a job launcher may send, and that of a flow's step that depends on others."""
READS_INPUTS = frozenset({"inodes.open"})
"""What it may also send if its job has stored inputs."""


def rule_for(who: Identity, name: str) -> Rule:
    """Return the rule that applies to this caller. Raises Denied if no grant can allow the request."""
    rule = REQUESTS.get(name, UNDECLARED).rule
    if not who.grants.restricted:
        has_all_secrets = who.role == "admin" and who.grants.named_secrets is None
        return rule if rule.everyone and not has_all_secrets else PUBLIC
    if rule is FORBIDDEN:
        raise Denied(f"{name} can reach the data of all users, so it requires the policy `unrestricted`")
    return rule


def missing(name: str, role: Role) -> str:
    """Return the error message for a role that lacks the permission `name`."""
    needed = NEEDED.get(name, "admin")
    is_about_tokens = name in {
        "access.create_token",
        "access.tokens",
        "access.revoke_token",
        "access.rotate_token",
    }
    remedy = "add --personal for your own tokens" if is_about_tokens else "ask an admin for another one"
    return f"{name} requires the role {needed}, and this token has the role {role}; {remedy}"
