"""Plans a transfer to a user or team: the grants that the heir gets, and the work that it could not run.

A transfer grants only what was the user's own: its `{user}` data, and the names of what it owned. Anything
else, such as a shared secret, is an admin's decision, so work that needs it is an obstacle.
"""

from __future__ import annotations

import shlex
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from raftos.common.patterns import literal_folder
from raftos.launcher import layout
from raftos.member.handlers.trigger_sources import event_types
from raftos.member.policy.events import EVENT_RULES, Readable
from raftos.rpc.users import Belonging, HandoverPlan, PlanHandover
from raftos.state.domains.access import (
    MAX_ATTACHED,
    MAX_GRANTS,
    ListPolicies,
    Origin,
    memberships,
    names,
    policies,
    principals,
)
from raftos.state.domains.access.grants import Grants, Mode, as_grant, compile_grants, parse_resource
from raftos.state.domains.access.policy_types import heir_policy
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.agents.domain import with_labels
from raftos.state.domains.services import records as services
from raftos.state.domains.tasks import DEFAULT_PRIORITY, Spec
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.triggers import TriggerSource
from raftos.state.domains.triggers import records as triggers
from raftos.state.domains.volumes.domain import of_service
from raftos.state.tally import enabled_level

_HALT_COMMANDS = {"service": "raftos service stop", "trigger": "raftos trigger pause"}


class _Work(NamedTuple):
    """A service or trigger that is meant to run."""

    item: Belonging
    origin: Origin
    spec: Spec
    replicas: int = 1
    priority: int = DEFAULT_PRIORITY
    source: TriggerSource | None = None
    volume_nodes: frozenset[str] = frozenset()


def plan(request: PlanHandover, items: Sequence[Belonging], db: sqlite3.Connection) -> HandoverPlan:
    """Plan the transfer of `items`. Raises NotFound for an unknown heir."""
    kind = "team" if memberships.exists(db, request.heir) else "user"
    heir = principals.named(db, f"{kind}:{request.heir}")
    owned = [each for each in items if not each.is_prefix]
    if owned and (reason := principals.launch_rejection(db, heir)):
        return HandoverPlan([], [f"The {owned[0]} would be unusable: {reason}. Choose another user."])
    if principals.role_of(db, heir) == "admin":
        return HandoverPlan([], [])
    data = [str(each) for each in items if each.is_prefix and not each.is_shared]
    current = policies.grants_of(db, heir.principal)
    added = [*data, *_name_grants(db, owned, _widened(current, data))]
    grants = _widened(current, added)
    obstacles = []
    if added and heir.principal in policies.unconfirmed(db):
        obstacles.append(
            "That user still has the former default policy, which another policy would replace. First run "
            f"`raftos policy attach POLICY {shlex.quote(heir.principal)}`."
        )
    attached = {*policies.effective(db, heir.principal), heir_policy(request.name)}
    if len(added) > MAX_GRANTS or (added and len(attached) > MAX_ATTACHED):
        obstacles.append("That user would have too many policies or grants. Choose another user.")
    return HandoverPlan(added, obstacles + _work_obstacles(db, owned, heir, grants))


def obstacles_for_team(db: sqlite3.Connection, item: Belonging, team: str) -> list[str]:
    """Return why a team could not run or manage a service or trigger with the grants that it has now."""
    heir = Origin(f"team:{team}")
    grants = policies.grants_of(db, heir.principal)
    name = f"{item.kind}:{item.name}"
    if not grants.allows("write", *parse_resource(name)):
        advice = _grant_advice(db, heir.principal, [("write", f"{name}$")])
        return [f"Its members could not manage the {item} without {name}.", advice]
    return _work_obstacles(db, [item], heir, grants)


def _work_obstacles(
    db: sqlite3.Connection, owned: Sequence[Belonging], heir: Origin, grants: Grants
) -> list[str]:
    """Return why an heir with these grants could not run the work, and the remedies."""
    obstacles = []
    heir_name = heir.principal.partition(":")[2]
    missing: set[tuple[Mode, str]] = set()
    for work in _active_work(db, owned):
        if reason := _refusal(db, work, heir):
            obstacles.append(
                f"The {work.item} could not run: {reason}. An admin must own it, or stop it with "
                f"`{_HALT_COMMANDS[work.item.kind]} {work.item.name}`."
            )
        elif needed := _missing_grants(work, heir_name, grants):
            obstacles.append(f"The {work.item} needs {', '.join(grant for _, grant in needed)}.")
            if memberships.team_named_by(heir.principal):
                obstacles.append(
                    f"Run `{_HALT_COMMANDS[work.item.kind]} {work.item.name}`, transfer it, and define it "
                    "again with the team's names."
                )
            else:
                missing.update(needed)
    if missing:
        obstacles.append(_grant_advice(db, heir.principal, sorted(missing)))
    return obstacles


def _widened(grants: Grants, added: Sequence[str]) -> Grants:
    """Return the grants with read and write access to `added`."""
    read = compile_grants([*map(as_grant, grants.read), *added], None)
    write = compile_grants([*map(as_grant, grants.write), *added], None)
    return replace(grants, read=read, write=write)


def _name_grants(db: sqlite3.Connection, owned: Sequence[Belonging], grants: Grants) -> Iterator[str]:
    """Yield the missing grants for the names of `owned`, unless they also cover another owner's name."""
    wanted = [f"{each.kind}:{each.name}" for each in owned if each.kind != "volume"]
    for grant in wanted:
        if grants.allows("write", *parse_resource(grant)):
            continue
        own_count = sum(each.startswith(grant) for each in wanted)
        if names.count_under(db, grant, own_count + 1) <= own_count:
            yield grant


def _active_work(db: sqlite3.Connection, owned: Sequence[Belonging]) -> Iterator[_Work]:
    """Yield the services and triggers among `owned` that are not stopped or paused."""
    for item in owned:
        service = services.load(db, item.name) if item.kind == "service" else None
        if service and not service.stopped and not service.removing:
            template = services.template_of(db, service.name, service.version)
            nodes = frozenset(each.node for each in of_service(db, service.name) if each.node)
            if template:
                yield _Work(
                    item, service.origin, template.spec, service.settings.replicas, volume_nodes=nodes
                )
        trigger = triggers.load(db, item.name) if item.kind == "trigger" else None
        if trigger and not trigger.paused:
            spec = triggers.spec_of(db, trigger.name)
            yield _Work(
                item, trigger.origin, spec, priority=trigger.settings.priority, source=trigger.settings.source
            )


def _refusal(db: sqlite3.Connection, work: _Work, heir: Origin) -> str | None:
    """Return why an heir who is no admin could not run the work, whatever its grants; None if it could."""
    if reason := principals.image_rejection(db, heir, work.spec.image):
        return reason
    if rejected := Admission(db, heir, enabled_level(db)).check_work(work.spec, work.priority, work.replicas):
        return rejected.message
    if principals.role_of(db, work.origin) and principals.needs_isolation(db, work.origin):
        return None  # It keeps the nodes that it has now.
    nodes = list(with_labels(db, work.spec.where))
    for_admins = {each.name for each in nodes if each.labels.get(ISOLATED) != "yes"}
    if for_admins & work.volume_nodes or (nodes and len(for_admins) == len(nodes)):
        return "its nodes are not isolated, so they run only the tasks of admins"
    return None


def _missing_grants(work: _Work, heir_name: str, grants: Grants) -> list[tuple[Mode, str]]:
    """List the grants that the heir would need, beyond `grants`, to run the work."""
    needed: list[tuple[Mode, str]] = [("write", "tasks"), ("write", f"{work.item.kind}:{work.item.name}")]
    needed += [("read", f"secret:{name}") for name in work.spec.secret_names]
    if work.spec.has_manifest:
        needed.append(("write", f"files:{layout.root_of(work.spec.argv[1])}"))
    if work.spec.keep_logs:
        needed.append(("write", f"files:{layout.user_folder(heir_name)}"))
    missing = [(mode, grant) for mode, grant in needed if not grants.allows(mode, *parse_resource(grant))]
    if work.source:
        missing += [("read", grant) for grant in _event_grants(work.source, grants)]
    return missing


def _event_grants(source: TriggerSource, grants: Grants) -> Iterator[str]:
    """Yield a grant for each topic of which a trigger would see no event."""
    if source.watch and not grants.prefixes("read", "files", literal_folder(source.watch)):
        yield f"files:{literal_folder(source.watch)}"
    for topic in source.event.split(","):
        rules = [EVENT_RULES.get(each) for each in event_types(topic)]
        watched = {(each.kind, each.prefix + source.prefix) for each in rules if isinstance(each, Readable)}
        if not watched or any(grants.prefixes("read", kind, prefix) for kind, prefix in watched):
            continue
        kind, prefix = min(watched, key=lambda each: len(each[1]))
        yield as_grant(f"{kind}:{prefix}")


def _grant_advice(db: sqlite3.Connection, principal: str, missing: Sequence[tuple[Mode, str]]) -> str:
    """Return the commands that add grants to a principal, and change nothing else."""
    listed = policies.list_policies(db, ListPolicies())
    taken = {each.name for each in listed.items}
    name = next(f"handover-{number}" for number in count(1) if f"handover-{number}" not in taken)
    options = " ".join(f"--{mode} {shlex.quote(grant)}" for mode, grant in missing)
    # The first attached policy would replace the default.
    attached = [listed.default, name] if principal in listed.with_default else [name]
    commands = [f"`raftos policy set {name} {options}`"]
    commands += [f"`raftos policy attach {each} {shlex.quote(principal)}`" for each in attached]
    return f"To grant that, run {' and '.join(commands)}."
