"""The start of a transfer, the invariants, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from msgspec.structs import replace

from raftos.levels import REQUIRED_PATHS_SINCE, TRANSFERS_SINCE, VOLUME_PATHS_SINCE
from raftos.state.command import Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.access import Origin, memberships, principals, team_work
from raftos.state.domains.access.team_work import WorkOwner
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.files.apply import check_target
from raftos.state.domains.files.tree import find
from raftos.state.domains.transfers import records, steps
from raftos.state.domains.transfers.types import (
    ANSWERS,
    AdvanceTransfer,
    ListTransfers,
    StartTransfer,
    Transfer,
)
from raftos.state.domains.volumes import ListVolumes, Volume
from raftos.state.domains.volumes import domain as volumes
from raftos.state.domains.volumes.records import pass_on_path, root_of
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

MAX_UNFINISHED = 8
"""The transfers that one principal may have at a time."""
_STEPS = {
    "export": ["upload"],
    "import": ["download", "reserve", "stop"],
    "move": ["upload", "download", "reserve", "stop", "upload_rest", "download_rest"],
}


def apply_start(db: sqlite3.Connection, command: StartTransfer, context: Context) -> Result:
    """Check an export, import or move of volumes, and store it with its list of steps."""
    owner = _owner_of(db, command)
    if isinstance(owner, Rejected):
        return owner
    caller = owner.origin
    chosen = _choose(db, command, caller, context)
    if isinstance(chosen, Rejected):
        return chosen
    node = command.node or next((each.node for each in chosen), "")
    if rejected := _refuse_overlap(db, chosen, caller) or _refuse_nodes(db, command, chosen, node, caller):
        return rejected
    if reason := principals.launch_rejection(db, caller):
        return Rejected("denied", f"the transfer cannot run: {reason}")
    if command.kind == "export" and (rejected := check_target(db, find(db, command.path), None, 0)):
        return rejected
    origin = principals.bind(db, caller, context)
    suffix = f"-{context.revision}-{context.time_ms}"
    if command.volume and not chosen:
        created = volumes.attach(db, command.volume, "", owner.name, origin, context)
        created = replace(created, state="locked", node=node)
        volumes.save(db, created)
        chosen = [created]
    locks = command.kind == "export" and (command.stop or not all(each.service for each in chosen))
    folder = f"/.jobs/{owner.name.replace('/', '%2F')}/runs/{context.revision}"
    first_steps = ["check", "stop"] if locks else ["check"]
    transfer = Transfer(
        id=context.revision,
        kind=command.kind,
        volumes=chosen,
        node=node,
        path=folder if command.kind == "move" else command.path,
        steps=[*first_steps, *_STEPS[command.kind], "clean_up"],
        owner=owner.name,
        origin=origin,
        suffix=suffix,
        step_since_ms=context.time_ms,
    )
    if command.kind == "export" and not locks:
        transfer.warning = "files that change during the export may be inconsistent in it"
    if command.kind != "export" and chosen[0].state == "ready" and context.level >= VOLUME_PATHS_SINCE:
        _plan_copy(db, transfer)
        if context.level >= REQUIRED_PATHS_SINCE:
            transfer.must_keep_path = command.force is not True
    return records.save(db, transfer, context.revision)


def _owner_of(db: sqlite3.Connection, command: StartTransfer) -> WorkOwner | Rejected:
    """Return who runs a transfer: the named team, a member's team whose volume it is, or else the caller."""
    caller = principals.caller_of(command.origin)
    if caller.delegate:
        return Rejected(
            "denied", "a JWT or task credential cannot transfer a volume; use a login's own token"
        )
    team = command.team or None
    is_new_name = command.kind == "import" and "." not in command.volume
    if team is None and command.volume and not is_new_name and principals.role_of(db, caller) != "admin":
        volume = volumes.editable(db, command.volume, caller)
        team = None if isinstance(volume, Rejected) else memberships.team_named_by(volume.principal)
    owner = team_work.owner_of(db, WorkOwner(command.owner, caller), team)
    if isinstance(owner, Rejected) or command.kind == "move":
        return owner
    need: team_work.Need = ("write" if command.kind == "export" else "read", "files", command.path)
    return team_work.reject_foreign(db, owner.origin, [need]) or owner


def _plan_copy(db: sqlite3.Connection, transfer: Transfer) -> None:
    """Keep the volumes' paths and encrypt a move, or warn that a node is too old for that."""
    known = [pass_on_path(db, each, each.short_name + transfer.suffix) for each in transfer.volumes]
    old = sorted(name for name in {transfer.volumes[0].node, transfer.node} if not root_of(db, name))
    transfer.is_encrypted = transfer.kind == "move" and not old
    effects = []
    if (transfer.node in old or not all(known)) and not steps.in_container(db, transfer):
        effects.append("the volume's path changes, which breaks a program that has stored it")
    if transfer.kind == "move" and old:
        effects.append(f"users with access to {transfer.path} can read the data in transit")
    if effects:
        transfer.warning = f"without raftos 0.6.0 on {' and '.join(old)}, {', and '.join(effects)}"


def _choose(
    db: sqlite3.Connection, command: StartTransfer, caller: Origin, context: Context
) -> list[Volume] | Rejected:
    """The existing volumes that a transfer concerns."""
    name = command.volume
    if not name:
        return []
    volume = volumes.editable(db, name, caller)
    if isinstance(volume, Rejected):
        if command.kind != "import" or "." in name or volume.code == "conflict":
            return volume
        return volumes.refuse_new(db, [name], caller, context) or []
    if command.kind == "import" and "." not in name and not volumes.belongs_to(db, volume, caller):
        return Rejected(
            "conflict",
            f"the volume {name} belongs to {volume.owner!r}; choose another name, or write {name}.0",
        )
    if command.kind == "import" and not command.replace:
        return Rejected("conflict", f"the volume {volume.name} exists; --replace deletes its data")
    chosen = volumes.of_service(db, volume.service) if volume.service and command.kind == "move" else [volume]
    for each in chosen:
        if each.state == "new":
            return Rejected(
                "conflict", f"the volume {each.name} has no data yet; let its service run, or remove it"
            )
        if each.state != "ready" or each.node != volume.node:
            return Rejected("conflict", f"the volume {each.name} is {each.state} on {each.node}")
    return chosen


def _refuse_overlap(db: sqlite3.Connection, chosen: list[Volume], caller: Origin) -> Rejected | None:
    """Reject a transfer if one of its volumes is in another, or its caller has too many."""
    others = records.unfinished(db)
    names = {each.name for each in chosen}
    for other in others:
        if shared := names.intersection(each.name for each in other.volumes):
            return Rejected("conflict", f"the volume {min(shared)} has an unfinished {other.kind}")
    if sum(each.origin.principal == caller.principal for each in others) >= MAX_UNFINISHED:
        return Rejected("limit_reached", f"you have {MAX_UNFINISHED} unfinished transfers; wait for one")
    return None


def _refuse_nodes(
    db: sqlite3.Connection, command: StartTransfer, chosen: list[Volume], node: str, caller: Origin
) -> Rejected | None:
    """Reject a transfer whose source or destination node cannot take part in it."""
    if not node:
        return Rejected("invalid", "a new volume needs a node; give --node")
    source, service = (chosen[0].node, chosen[0].service) if chosen else (node, "")
    if command.kind == "move" and source == node:
        return Rejected("conflict", f"the volume {command.volume} is already on {node}")
    stays = chosen and source == node and enabled_level(db) >= VOLUME_PATHS_SINCE
    starts_service = not stays and (command.kind != "export" or (command.stop and service))
    for name in (node, source) if command.kind == "move" else (node,):
        if (agent := find_agent(db, name)) is None:
            return Rejected("not_found", f"there is no node {shown(name)} that runs tasks")
        if agent.state != "alive":
            return Rejected("conflict", f"the node {name} is down")
        if agent.supported_level < TRANSFERS_SINCE:
            return Rejected(
                "conflict",
                f"{name} lacks feature level {TRANSFERS_SINCE}; upgrade it, and let it become idle once",
            )
        if agent.draining and name == node and starts_service:
            return Rejected("conflict", f"the node {name} is draining, so no service can start there")
        if agent.labels.get(ISOLATED) != "yes" and principals.needs_isolation(db, caller):
            return Rejected("denied", f"the node {name} is not isolated, so it runs only admins' tasks")
    has_siblings = service and len(volumes.of_service(db, service)) > len(chosen)
    if has_siblings and source != node and (agent := find_agent(db, source)) and agent.state == "alive":
        return Rejected(
            "conflict", f"{service} has other volumes on {source}; import there, and then move them"
        )
    return None


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each volume that is locked without a transfer."""
    names = {each.name for transfer in records.unfinished(db) for each in transfer.volumes}
    for each in volumes.list_volumes(db, ListVolumes()).items:
        if each.state == "locked" and each.name not in names:
            yield f"the volume {each.name} is locked without a transfer"


DOMAIN = Domain(
    name="transfers",
    since=TRANSFERS_SINCE,
    commands={StartTransfer: apply_start, AdvanceTransfer: steps.apply_advance},
    queries={ListTransfers: records.list_transfers},
    answers=ANSWERS,
    on_adopt=records.interrupt_transfers,
    check=check,
)
