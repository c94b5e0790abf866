"""Stores access policies, and compiles the grants of a principal.

A principal without a row in `policy_attachments` has the default policy. The row stays when its last policy
is detached, so detaching never widens access. Every change increments `CHANGES`.

Until an admin chooses a default, it is `personal`. Below `PRIVATE_SINCE` it was `unrestricted`, and those who
had it then keep it through `old_defaults`, until they get a policy or a default is chosen.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from raftos.errors import NotFound
from raftos.levels import POLICIES_SINCE, PRIVATE_SINCE, TEAMS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import memberships
from raftos.state.domains.access import names as user_names
from raftos.state.domains.access.grants import (
    ACTIONS,
    ADMIN_GRANTS,
    DEFAULT_GRANTS,
    NO_GRANTS,
    USER_VARIABLE,
    Grants,
    canonical,
    compile_grants,
    parse_resource,
)
from raftos.state.domains.access.policy_types import (
    MAX_ATTACHED,
    MAX_GRANTS,
    MAX_POLICY_BYTES,
    PERSONAL,
    PERSONAL_ROOMS,
    POLICIES,
    PROGRAM_POLICIES,
    UNRESTRICTED,
    AccessPolicies,
    AccessPolicy,
    Attachment,
    AttachPolicy,
    CheckAccess,
    Decision,
    DetachPolicy,
    ListPolicies,
    PolicyContents,
    RemovePolicy,
    SetDefaultPolicy,
    SetPolicy,
    UpdatePolicy,
    heir_policy,
    personal_grants,
)
from raftos.state.domains.access.team_types import TeamMembership, team_data_grants, team_job_grants
from raftos.state.domains.access.types import CHANGES, CLUSTER_PRINCIPAL, POLICY_ROLES
from raftos.state.domains.access.user_types import NAMED_SECRETS, ScopeOfSecrets, SetSecretScope
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

ANONYMOUS = "anonymous"
"""The principal of an open etcd listener. Its row holds the default policy."""

_USER = "SELECT role, name FROM users WHERE name = ?"
# A token can have the name of its role or of a user. Such a name does not identify it.
_TOKEN = """
SELECT role, iif(name = role OR name IN (SELECT name FROM users), NULL, name) FROM tokens
WHERE id = ? AND user IS NULL AND source IS NULL
"""  # noqa: S105 - not a password
_ATTACHMENTS = "SELECT principal, policies FROM policy_attachments ORDER BY principal"
_USED_BY = """
SELECT principal FROM policy_attachments WHERE instr(' ' || policies || ' ', ?) ORDER BY principal LIMIT 1
"""
_WITH_DEFAULT = """
SELECT 'user:' || name FROM users WHERE role != 'admin' UNION ALL
SELECT 'token:' || id FROM tokens WHERE user IS NULL AND source IS NULL
    AND role IN ('viewer', 'user', 'operator')
EXCEPT SELECT principal FROM policy_attachments
"""
_UNCONFIRMED = """
SELECT principal FROM old_defaults
LEFT JOIN users ON principal GLOB 'user:*' AND users.name = substr(principal, 6)
LEFT JOIN tokens ON principal GLOB 'token:*' AND tokens.id = substr(principal, 7)
WHERE ifnull(users.role, tokens.role) IN ('viewer', 'user') ORDER BY principal
"""


class _StoredPolicy(AccessPolicy, frozen=True):
    is_built_in: bool = False
    """Whether it is `personal` with updates, whose original grants still never reach another user."""


_decode = msgspec.msgpack.Decoder(_StoredPolicy).decode


class Subject(NamedTuple):
    role: str
    name: str | None
    """The value of `{user}`."""
    withheld: tuple[str, ...] = ()
    teams: tuple[TeamMembership, ...] = ()


def grants_of(db: sqlite3.Connection, principal: str) -> Grants:
    """Return a principal's current grants, at any feature level. A removed principal has none."""
    subject = subject_of(db, principal)
    if subject is None:
        return NO_GRANTS
    grants = grants_with(db, subject, effective(db, principal) if enabled_level(db) >= POLICIES_SINCE else [])
    if subject.teams and grants.rate is None and not principal.startswith("user:"):
        return msgspec.structs.replace(grants, rate=_team_rate(db, subject.teams[0].team))
    return grants


def _team_rate(db: sqlite3.Connection, team: str) -> int | None:
    """Return the request rate of a team's tokens and tasks: that of its policies, or else the default's."""
    for names in (attached_to(db, f"team:{team}"), [default_name(db)]):
        rates = [policy.rate for name in names if (policy := _policy(db, name)) and policy.rate]
        if rates:
            return max(rates)
    return None


def grants_with(db: sqlite3.Connection, subject: Subject, names: list[str]) -> Grants:
    """Return the grants of a role and name under these policies."""
    if subject.role == "admin":
        return ADMIN_GRANTS
    if subject.role not in POLICY_ROLES or enabled_level(db) < POLICIES_SINCE:
        return DEFAULT_GRANTS
    return _compile(db, subject, names)


def uses_name(db: sqlite3.Connection, principal: str) -> bool:
    """Whether one of the principal's policies has a `{user}` grant."""
    policies = [policy for name in effective(db, principal) if (policy := _policy(db, name))]
    return any(USER_VARIABLE in grant for each in policies for grant in each.read + each.write)


def all_names(db: sqlite3.Connection) -> list[str]:
    """Return the sorted names of all policies, including the built-in ones."""
    stored = {name for (name,) in db.execute("SELECT name FROM policies")}
    return sorted(
        stored | {name for name in (UNRESTRICTED, PERSONAL, *PROGRAM_POLICIES) if _policy(db, name)}
    )


def name_prefixes(
    db: sqlite3.Connection, user: str, names: list[str], *, writable: bool = False
) -> tuple[str, ...]:
    """Return the prefixes that the `{user}` grants of these policies compile to for a user."""
    policies = [policy for name in names if (policy := _policy(db, name, user))]
    grants = (grant for each in policies for grant in each.write + (() if writable else each.read))
    return compile_grants((grant for grant in grants if USER_VARIABLE in grant), _variable(user))


def owns_path(db: sqlite3.Connection, principal: str, path: str) -> bool:
    """Whether a `{user}` write grant of its policies or `personal`, or a team that it owns, has a path."""
    if (subject := subject_of(db, principal)) is None or subject.name is None:
        return False
    owned = [each.team for each in subject.teams if each.rank == "owner"]
    is_of_team = any(f"{path}/".startswith((f"/{team}/", f"/.jobs/{team}/")) for team in owned)
    return is_of_team or is_personal_path(db, principal, path)


def is_personal_path(db: sqlite3.Connection, principal: str, path: str) -> bool:
    """Whether a `{user}` write grant of its policies, or of `personal`, gives a principal this file path."""
    if (subject := subject_of(db, principal)) is None or subject.name is None:
        return False
    named = name_prefixes(db, subject.name, [PERSONAL, *effective(db, principal)], writable=True)
    own = (each for each in named if not user_names.overlaps(each, subject.withheld))
    return f"files:{path}/".startswith(tuple(own))


def transferred(db: sqlite3.Connection, user: str) -> tuple[str, ...]:
    """Return the prefixes of a removed user of this name that another principal has received."""
    name = heir_policy(user)
    policy = _stored(db, name)
    used = db.execute(_USED_BY, (f" {name} ",)).fetchone()
    return compile_grants(policy.read + policy.write, None) if policy and used else ()


def _variable(name: str | None) -> str | None:
    """Return the value of `{user}` for a name; None if such grants must not apply to it."""
    # The name `ann/x` would reach into the folder or prefix of `ann`.
    return None if "/" in (name or "") else name


def _compile(db: sqlite3.Connection, subject: Subject, names: list[str]) -> Grants:
    """Combine the named policies and its teams' into a subject's grants, without its withheld prefixes."""
    policies = [policy for name in names if (policy := _policy(db, name, subject.name or ""))]
    policies += [_team_policy(db, each) for each in subject.teams]
    user = _variable(subject.name)

    def is_withheld(grant: str) -> bool:
        prefixes = compile_grants([grant], user) if subject.withheld and USER_VARIABLE in grant else ()
        return any(user_names.overlaps(prefix, subject.withheld) for prefix in prefixes)

    def compiled(grants: Iterable[str]) -> tuple[str, ...]:
        return compile_grants((grant for grant in grants if not is_withheld(grant)), user)

    return Grants(
        restricted=subject.role != "operator" and UNRESTRICTED not in names,
        read=compiled(grant for each in policies for grant in each.read + each.write),
        write=compiled(grant for each in policies for grant in each.write),
        rate=max((each.rate for each in policies if each.rate), default=None),
        teams=frozenset(each.team for each in subject.teams),
    )


def _team_policy(db: sqlite3.Connection, membership: TeamMembership) -> AccessPolicy:
    """Return what a membership grants: the team's names, and the policies that are attached to the team."""
    team = membership.team
    attached = [policy for name in attached_to(db, f"team:{team}") if (policy := _policy(db, name))]
    read = [grant for each in attached for grant in each.read if USER_VARIABLE not in grant]
    write = [grant for each in attached for grant in each.write if USER_VARIABLE not in grant]
    write += [*team_data_grants(team), *team_job_grants(team), "tasks"]
    if membership.rank != "reader":
        return AccessPolicy(team, tuple(read), tuple(write))
    visible = (grant for grant in read + write if grant not in ACTIONS and not grant.startswith("secret:"))
    return AccessPolicy(team, tuple(visible))


def subject_of(db: sqlite3.Connection, principal: str) -> Subject | None:
    """Return the role and name by which policies apply to a principal; None if it does not exist."""
    if principal in {CLUSTER_PRINCIPAL, ANONYMOUS}:
        return Subject("user" if principal == ANONYMOUS else "admin", None)
    kind, _, key = principal.partition(":")
    teams = tuple(memberships.of(db, principal))
    if kind == "team":
        return Subject("user", None, teams=teams) if teams else None
    if (row := db.execute(_USER if kind == "user" else _TOKEN, (key,)).fetchone()) is None:
        return None
    role, name = row
    if name is None or (earlier := user_names.removed(db, name)) is None:
        return Subject(role, name, teams=teams)
    return (
        Subject(role, name, earlier.withheld, teams) if kind == "user" else Subject(role, None, teams=teams)
    )


def _stored(db: sqlite3.Connection, name: str) -> _StoredPolicy | None:
    """Return the stored policy of this name, or None. A built-in policy is stored only once it is changed."""
    row = db.execute("SELECT body FROM policies WHERE name = ?", (name,)).fetchone()
    return _decode(row[0]) if row else None


def _policy(db: sqlite3.Connection, name: str, user: str = "") -> AccessPolicy | None:
    """Return the stored or built-in policy of this name as it applies to `user`, or None."""
    if name == UNRESTRICTED:
        return AccessPolicy(name)
    stored = _stored(db, name)
    level = enabled_level(db)
    if stored is None and name == PERSONAL and level >= TEAMS_SINCE:
        withheld = PERSONAL_ROOMS if user_names.has_withheld_rooms(db, user) else ()
        return AccessPolicy(name, write=_without(personal_grants(user, level), withheld))
    if stored is None and name in PROGRAM_POLICIES and level >= PRIVATE_SINCE:
        return AccessPolicy(name, read=PROGRAM_POLICIES[name])
    if stored is None:
        return None
    unsafe = _without(personal_grants("", level), personal_grants(user, level)) if stored.is_built_in else ()
    return AccessPolicy(name, _without(stored.read, unsafe), _without(stored.write, unsafe), stored.rate)


def _without(grants: Iterable[str], excluded: Iterable[str]) -> tuple[str, ...]:
    """Return the grants that equal none of `excluded`."""
    unwanted = set(map(canonical, excluded))
    return tuple(each for each in grants if canonical(each) not in unwanted)


def _attached(db: sqlite3.Connection, principal: str) -> list[str] | None:
    """Return the names of the policies attached to a principal; None if it has the default policy."""
    row = db.execute("SELECT policies FROM policy_attachments WHERE principal = ?", (principal,)).fetchone()
    return row[0].split() if row else None


def attached_to(db: sqlite3.Connection, principal: str) -> list[str]:
    """Return the sorted names of the policies attached to a principal, without the default."""
    return _attached(db, principal) or []


def effective(db: sqlite3.Connection, principal: str) -> list[str]:
    """Return the names of the policies that apply to a principal: those attached, or else the default."""
    names = _attached(db, principal)
    if names is not None or memberships.team_named_by(principal):
        return names or []
    if principal == ANONYMOUS or _has_old_default(db, principal):
        return [UNRESTRICTED]
    return [default_name(db)]


def default_name(db: sqlite3.Connection) -> str:
    """Return the name of the policy that a new user gets."""
    if chosen := _attached(db, ANONYMOUS):
        return chosen[0]
    return PERSONAL if enabled_level(db) >= PRIVATE_SINCE else UNRESTRICTED


def _has_old_default(db: sqlite3.Connection, principal: str) -> bool:
    if enabled_level(db) < PRIVATE_SINCE:
        return False
    return db.execute("SELECT 1 FROM old_defaults WHERE principal = ?", (principal,)).fetchone() is not None


def unconfirmed(db: sqlite3.Connection) -> list[str]:
    """Return the principals that reach everything only because `unrestricted` once was the default."""
    if enabled_level(db) < PRIVATE_SINCE:
        return []
    return [principal for (principal,) in db.execute(_UNCONFIRMED)]


def _no_policy(name: str) -> Rejected:
    return Rejected("not_found", f"there is no policy {shown(name)}; `raftos policy ls` lists them")


def _no_principal(principal: str) -> Rejected:
    return Rejected(
        "not_found",
        f"there is no principal {shown(principal)}; name a user, a team, or a token that is not a login",
    )


# Apply


def reject_unknown(db: sqlite3.Connection, names: Iterable[str]) -> Rejected | None:
    """Return a rejection for the first name that is no policy, or None."""
    return next((_no_policy(name) for name in names if _policy(db, name) is None), None)


def set_attached(db: sqlite3.Connection, principal: str, names: Iterable[str], context: Context) -> None:
    """Replace the policies that are attached to a principal."""
    db.execute(
        "REPLACE INTO policy_attachments (principal, policies) VALUES (?, ?)",
        (principal, " ".join(sorted(set(names)))),
    )
    if context.level >= PRIVATE_SINCE:  # A chosen default applies to all who have no policy.
        db.execute("DELETE FROM old_defaults WHERE ?1 IN (principal, ?2)", (principal, ANONYMOUS))
    context.counts[CHANGES] += 1


def forget(db: sqlite3.Connection, principal: str, context: Context) -> None:
    """Delete a removed principal's policies and memberships, so that a later one of that name has none."""
    if context.level >= POLICIES_SINCE:
        db.execute("DELETE FROM policy_attachments WHERE principal = ?", (principal,))
    if context.level >= PRIVATE_SINCE:
        db.execute("DELETE FROM old_defaults WHERE principal = ?", (principal,))
    for each in memberships.of(db, principal):
        memberships.leave(db, principal, each.team, context)


def apply_set(db: sqlite3.Connection, command: SetPolicy, context: Context) -> Result:
    """Create or replace a policy."""
    if command.expect is not msgspec.UNSET:
        before = _policy(db, command.name)
        contents = PolicyContents(before.read, before.write, before.rate) if before else None
        if contents != command.expect:
            cause = "was changed meanwhile" if command.expect else "exists"
            return Rejected("conflict", f"the policy {command.name} {cause}, so nothing was saved")
    policy = AccessPolicy(command.name, command.read, command.write, command.rate)
    return _store(db, policy, context) or Ok(policy)


def apply_update(db: sqlite3.Connection, command: UpdatePolicy, context: Context) -> Result:
    """Add grants to a policy or remove some, and change its rate."""
    name = command.name
    if (before := _policy(db, name)) is None:
        return _no_policy(name)
    if unknown := _without(command.remove, before.read + before.write):
        return Rejected(
            "not_found", f"the policy {name} has no grant {shown(unknown[0])}; `raftos policy ls` lists them"
        )
    read = _without(dict.fromkeys(before.read + command.read), command.write + command.remove)
    write = _without(dict.fromkeys(before.write + command.write), command.read + command.remove)
    if len(read + write) > MAX_GRANTS or len("".join(read + write).encode()) > MAX_POLICY_BYTES:
        return Rejected(
            "limit_reached",
            f"a policy is limited to {MAX_GRANTS} grants and {MAX_POLICY_BYTES} bytes; split it",
        )
    rate = before.rate if command.rate is None else command.rate or None
    stored = _stored(db, name)
    updated = _StoredPolicy(name, read, write, rate, is_built_in=stored is None or stored.is_built_in)
    return _store(db, updated, context) or Ok(AccessPolicy(name, read, write, rate))


def _store(db: sqlite3.Connection, policy: AccessPolicy, context: Context) -> Rejected | None:
    """Create or replace a policy's row. Return a rejection if a new one would exceed the quota."""
    if _stored(db, policy.name) is None:
        if context.counts[POLICIES] >= context.most[POLICIES]:
            return Rejected("limit_reached", f"there are {context.counts[POLICIES]} policies; remove some")
        context.counts[POLICIES] += 1
    db.execute(
        "REPLACE INTO policies (name, body) VALUES (?, ?)", (policy.name, msgspec.msgpack.encode(policy))
    )
    context.counts[CHANGES] += 1
    return None


def apply_remove(db: sqlite3.Connection, command: RemovePolicy, context: Context) -> Result:
    if (policy := _policy(db, command.name)) is None:
        return _no_policy(command.name)
    if _stored(db, command.name) is None:
        return Rejected("conflict", f"the policy {command.name} is built in, and cannot be removed")
    if row := db.execute(_USED_BY, (f" {command.name} ",)).fetchone():
        use = "the default; choose another" if row[0] == ANONYMOUS else f"attached to {row[0]}; detach it"
        return Rejected("conflict", f"the policy {command.name} is {use} first")
    db.execute("DELETE FROM policies WHERE name = ?", (command.name,))
    context.counts[POLICIES] -= 1
    context.counts[CHANGES] += 1
    return Ok(policy)


def apply_attach(db: sqlite3.Connection, command: AttachPolicy, context: Context) -> Result:
    if _policy(db, command.name) is None:
        return _no_policy(command.name)
    if (subject := subject_of(db, command.principal)) is None:
        return _no_principal(command.principal)
    if subject.role not in POLICY_ROLES:
        return Rejected("conflict", f"policies do not affect the role {subject.role} of {command.principal}")
    if command.name == UNRESTRICTED and memberships.team_named_by(command.principal):
        return Rejected("conflict", f"a team cannot have the policy {UNRESTRICTED}; attach one with grants")
    names = sorted({*(_attached(db, command.principal) or ()), command.name})
    if len(names) > MAX_ATTACHED:
        return Rejected("limit_reached", f"{command.principal} has {MAX_ATTACHED} policies; detach one")
    set_attached(db, command.principal, names, context)
    return Ok(Attachment(command.principal, subject.role, names))


def apply_detach(db: sqlite3.Connection, command: DetachPolicy, context: Context) -> Result:
    if (subject := subject_of(db, command.principal)) is None:
        return _no_principal(command.principal)
    names = _attached(db, command.principal) or []
    if command.name not in names:
        return Rejected("not_found", f"the policy {command.name} is not attached to {command.principal}")
    names.remove(command.name)
    set_attached(db, command.principal, names, context)
    return Ok(Attachment(command.principal, subject.role, names))


def apply_set_default(db: sqlite3.Connection, command: SetDefaultPolicy, context: Context) -> Result:
    if (policy := _policy(db, command.name)) is None:
        return _no_policy(command.name)
    set_attached(db, ANONYMOUS, [command.name], context)
    return Ok(policy)


def apply_set_secret_scope(_db: sqlite3.Connection, command: SetSecretScope, context: Context) -> Result:
    context.counts[NAMED_SECRETS] = int(command.scope == "named")
    context.counts[CHANGES] += 1
    return Ok(ScopeOfSecrets(command.scope))


# Queries


def list_policies(db: sqlite3.Connection, _query: ListPolicies) -> AccessPolicies:
    principals: defaultdict[str, list[str]] = defaultdict(list)
    for principal, names in db.execute(_ATTACHMENTS):
        for name in names.split() if principal != ANONYMOUS else ():
            principals[name].append(principal)
    items = [
        msgspec.structs.replace(policy, principals=tuple(principals[name]))
        for name in all_names(db)
        if (policy := _policy(db, name))
    ]
    is_named = db.execute("SELECT 1 FROM tallies WHERE name = ? AND value", (NAMED_SECRETS,)).fetchone()
    with_default = sorted(principal for (principal,) in db.execute(_WITH_DEFAULT))
    return AccessPolicies(items, default_name(db), with_default, bool(is_named), unconfirmed(db))


def check_access(db: sqlite3.Connection, query: CheckAccess) -> Decision:
    """Decide whether a principal may read or write a resource, and say why. Raises NotFound."""
    if (subject := subject_of(db, query.principal)) is None:
        raise NotFound(_no_principal(query.principal).message)
    kind, name = parse_resource(query.resource)
    if subject.role == "admin" or (subject.role == "operator" and kind != "secret"):
        return Decision(allowed=True, reason=f"allowed by the role {subject.role}")
    if subject.role not in POLICY_ROLES or (subject.role, query.mode) == ("viewer", "write"):
        return Decision(allowed=False, reason=f"the role {subject.role} cannot {query.mode} {query.resource}")
    if (kind, query.mode) == ("tasks", "read"):
        return Decision(allowed=True, reason="every principal can read its own tasks")
    for policy in effective(db, query.principal):
        if _compile(db, subject._replace(teams=()), [policy]).allows(query.mode, kind, name):
            return Decision(allowed=True, reason=f"allowed by the policy {policy}")
    for each in subject.teams:
        if _compile(db, subject._replace(teams=(each,)), []).allows(query.mode, kind, name):
            return Decision(allowed=True, reason=f"allowed by the team {each.team}")
    return Decision(allowed=False, reason=f"missing grant: {query.mode} {query.resource}")


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message if policies are miscounted, or an attachment names something missing."""
    if enabled_level(db) < POLICIES_SINCE:
        return
    counts = "SELECT (SELECT count(*) FROM policies), value FROM tallies WHERE name = ?"
    stored, counted = db.execute(counts, (POLICIES,)).fetchone()
    if stored != counted:
        yield f"{POLICIES} is {counted}, and there are {stored}"
    for principal, names in db.execute(_ATTACHMENTS):
        if subject_of(db, principal) is None or reject_unknown(db, names.split()):
            yield f"the attachment of {principal} names a missing principal or policy"
