"""Plans a transfer to a user or team: the grants that the heir gets, and the work that it could not run.

A transfer grants only what was the user's own: its `{user}` data, and the names of what it owned. Anything
else, such as a shared secret, is an admin's decision, so work that needs it is an obstacle.
"""

from __future__ import annotations

import posixpath
import shlex
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple
from urllib.parse import unquote

from msgspec.structs import replace

from raftos.common.patterns import literal_folder
from raftos.launcher import layout
from raftos.member.handlers.trigger_sources import event_types
from raftos.member.policy.events import EVENT_RULES, Readable
from raftos.rpc.users import Belonging, HandoverPlan, PlanHandover
from raftos.state.command import Rejected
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
from raftos.state.domains.access.grants import (
    NO_GRANTS,
    Grants,
    Mode,
    as_grant,
    compile_grants,
    parse_resource,
)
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
    """A service or trigger."""

    item: Belonging
    origin: Origin
    spec: Spec
    is_active: bool
    """Whether it is meant to run: not stopped, paused or being removed."""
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


def chown_obstacles(item: Belonging, given: str, db: sqlite3.Connection) -> list[str]:
    """Return why a service or trigger cannot pass to a principal with the grants that it has now."""
    found = principals.new_owner(db, given)
    if isinstance(found, Rejected):  # The command itself reports that.
        return []
    heir_name, heir = found
    grants = policies.grants_of(db, heir.principal)
    if memberships.team_named_by(heir.principal):
        obstacles = _team_obstacles(db, item, heir, grants)
    else:
        obstacles = _user_obstacles(db, item, heir_name, grants)
    return obstacles or _exposures(db, item, heir_name, grants)


def _user_obstacles(db: sqlite3.Connection, item: Belonging, heir_name: str, grants: Grants) -> list[str]:
    """Return why each run would fail for a user or token. Without a grant for its name, work only waits."""
    work = _load_work(db, item)
    if work is None or not work.is_active:
        return []
    missing = _not_granted(_spec_grants(work.spec, heir_name), grants)
    if not missing:
        return []
    return [
        f"The {item} needs {', '.join(grant for _, grant in missing)}.",
        f"Run `{_HALT_COMMANDS[item.kind]} {item.name}`, transfer it, and define it again.",
    ]


def _exposures(db: sqlite3.Connection, item: Belonging, heir_name: str, grants: Grants) -> list[str]:
    """Return an obstacle if the heir's runs would store files where the former owner can read them."""
    work = _load_work(db, item)
    if work is None or not _writes_beside_script(work.spec):
        return []
    folder = layout.root_of(work.spec.argv[1])
    if not grants.allows("write", "files", folder):
        return []
    # After an earlier transfer, the script's author is no longer the owner.
    author = Origin(principals.qualified(db, unquote(posixpath.basename(folder))))
    formers = [_usable_grants(db, each) for each in (work.origin, author)]
    readers = [each for each in formers if each.allows("read", "files", folder)]
    if all(each.allows("read", "files", layout.user_folder(heir_name)) for each in readers):
        return []
    return [
        f"The {item} would store its outputs and checkpoints in {folder}, which its former owner can read.",
        "Remove it, and let the new owner define it again.",
    ]


def _usable_grants(db: sqlite3.Connection, origin: Origin) -> Grants:
    """Return a principal's grants; none if it is removed or revoked. A disabled user can be enabled again."""
    if principals.role_of(db, origin) is None:
        return NO_GRANTS
    return policies.grants_of(db, origin.principal)


def _team_obstacles(db: sqlite3.Connection, item: Belonging, heir: Origin, grants: Grants) -> list[str]:
    """Return why a team could not run or manage a service or trigger."""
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
        work = _load_work(db, item)
        if work and work.is_active:
            yield work


def _load_work(db: sqlite3.Connection, item: Belonging) -> _Work | None:
    """Return a service or trigger; None if the item is neither, or does not exist."""
    service = services.load(db, item.name) if item.kind == "service" else None
    if service and (template := services.template_of(db, service.name, service.version)):
        return _Work(
            item,
            service.origin,
            template.spec,
            is_active=not service.stopped and not service.removing,
            replicas=service.settings.replicas,
            volume_nodes=frozenset(each.node for each in of_service(db, service.name) if each.node),
        )
    trigger = triggers.load(db, item.name) if item.kind == "trigger" else None
    if trigger is None:
        return None
    return _Work(
        item,
        trigger.origin,
        triggers.spec_of(db, trigger.name),
        is_active=not trigger.paused,
        priority=trigger.settings.priority,
        source=trigger.settings.source,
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
    missing = _not_granted([*needed, *_spec_grants(work.spec, heir_name)], grants)
    if work.source:
        missing += [("read", grant) for grant in _event_grants(work.source, grants)]
    return missing


def _spec_grants(spec: Spec, heir_name: str) -> list[tuple[Mode, str]]:
    """List the grants for a task's secrets, script and kept logs."""
    needed: list[tuple[Mode, str]] = [("read", f"secret:{name}") for name in spec.secret_names]
    if spec.has_manifest:
        mode: Mode = "write" if _writes_beside_script(spec) else "read"
        needed.append((mode, f"files:{layout.root_of(spec.argv[1])}"))
    if spec.keep_logs:
        needed.append(("write", f"files:{layout.user_folder(heir_name)}"))
    return needed


def _writes_beside_script(spec: Spec) -> bool:
    """Whether a task stores outputs and checkpoints in its script's job folder. A driver stores none."""
    return spec.has_manifest and not (spec.job and spec.job.is_driver)


def _not_granted(needed: Sequence[tuple[Mode, str]], grants: Grants) -> list[tuple[Mode, str]]:
    return [(mode, grant) for mode, grant in needed if not grants.allows(mode, *parse_resource(grant))]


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
