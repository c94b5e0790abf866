"""Services and their instances as text."""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import msgspec

from raftos.errors import RaftosError
from raftos_cli.common.output import Column, echo, print_table
from raftos_cli.common.sanitizer import one_line
from raftos_cli.common.sizes import readable_size
from raftos_cli.task.display import age_text

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.rpc.definitions import FieldChange, VersionChanges
    from raftos.rpc.machines import InstanceStats
    from raftos.state.domains.services import Service, ServiceDetail, ServiceInstance

LAST_LINES = 10


def replaced_volumes(name: str, old: Collection[str], new: Collection[str]) -> str | None:
    """Return a warning if an update drops some volumes and adds others, as a misspelt name does."""
    dropped = sorted({*old} - {*new})
    added = sorted({*new} - {*old})
    if not (dropped and added):
        return None
    return (
        f"this detaches the volume {', '.join(dropped)} from {name} and attaches {', '.join(added)}. No data "
        f"is copied or deleted, and a new volume is empty; `raftos service rollback {name}` undoes it"
    )


def _columns(titles: str) -> list[Column]:
    return [Column(title) for title in titles.split()]


def _age(time_ms: int) -> str:
    return age_text(time.time() * 1000 - time_ms)


def _routes(service: Service) -> str | None:
    return ", ".join(map(str, service.settings.routes)) or None


def print_services(services: Sequence[Service]) -> None:
    rows = [
        [
            each.name,
            each.state,
            f"{each.healthy}/{each.desired}",
            each.version or None,
            each.owner,
            _routes(each),
        ]
        for each in services
    ]
    print_table(_columns("NAME STATE HEALTHY VERSION OWNER ROUTES"), rows)


def outdated_secrets(service: Service) -> str:
    """Return a message that names the secrets changed since an instance started; empty if none."""
    names = ", ".join(service.outdated_secrets)
    return names and f"{names} changed after an instance started; run `raftos service restart {service.name}`"


def print_changes(changes: Sequence[FieldChange]) -> None:
    for change in changes:
        for sign, value in (("-", change.old), ("+", change.new)):
            if value is not None:
                echo(f"  {sign} {change.field} = {msgspec.json.encode(value).decode()}")


def print_history(versions: Sequence[VersionChanges]) -> None:
    for each in versions:
        echo(f"version {each.version}:{'' if each.changes else ' same definition'}")
        print_changes(each.changes)


def print_instances(instances: Sequence[ServiceInstance], stats: Sequence[InstanceStats] = ()) -> None:
    used = {each.id: (f"{each.cpu_percent:.0f}%", readable_size(each.memory_bytes)) for each in stats}
    rows = [
        [
            each.id,
            each.node,
            each.endpoint if each.port else each.address,
            each.version,
            each.state,
            *(used.get(each.id, (None, None)) if used else ()),
            each.detail or None,
        ]
        for each in instances
    ]
    print_table(_columns(f"INSTANCE NODE ADDRESS VERSION STATE {'CPU MEMORY' if used else ''} DETAIL"), rows)


def last_lines(client: Client, service: Service) -> list[str]:
    """Return the end of the output of the instance that failed last, while that failure matters."""
    if service.failure is None or (service.state == "healthy" and not service.rollout.reason):
        return []
    try:
        output = b"".join(piece.data for piece in client.tasks.logs(service.failure.task, tail=LAST_LINES))
    except RaftosError as error:
        return [f"(its output is unavailable: {error.message})"]
    return output.decode(errors="replace").splitlines()[-LAST_LINES:]


def print_service(
    service: ServiceDetail,
    lines: Sequence[str],
    history: Sequence[VersionChanges],
    stats: Sequence[InstanceStats],
) -> None:
    from raftos.client.services.export import to_toml

    rollout = service.rollout
    failure = service.failure
    scale = service.settings.autoscale
    facts = {
        "name": service.name,
        "state": service.state,
        "owner": service.owner,
        "mode": service.settings.mode.replace("_", " "),
        "instances": f"{service.healthy} of {service.desired} healthy, {service.updated} up to date",
        "routes": _routes(service),
        "tls": "yes" if service.current and service.current.tls else None,
        "waits for": service.waits_for,
        "outdated": outdated_secrets(service),
    }
    if current := service.current:
        facts["image"] = current.image_digest and f"{current.spec.image} ({current.image_digest})"
        facts["volumes"] = ", ".join(f"{name}:{path}".rstrip(":") for name, path in current.volumes.items())
        facts["before"] = current.before
        facts["check host"] = current.check_host
    if scale is not None:
        facts["autoscaling"] = f"{scale.min} to {scale.max}, at {scale.cpu_percent}% of the reserved CPU"
    if rollout.version:
        state = rollout.state.replace("_", " ")
        facts["rollout"] = f"version {rollout.version} {state}" + (rollout.reason and f": {rollout.reason}")
    if failure is not None:
        facts["last failure"] = (
            f"{failure.task} on {failure.node}, {_age(failure.at_ms)} ago, "
            f"{failure.count} in a row: {failure.reason}"
        )
    echo("\n".join(f"{name + ':':<14}{one_line(value)}" for name, value in facts.items() if value))
    echo("".join(f"  | {line}\n" for line in lines))
    print_instances(service.instances, stats)
    if service.versions:
        echo("")
        changed = {each.version: [one.field for one in each.changes] for each in history if each.previous}
        rows = [
            [
                f"{each.version}{'*' if each.version == service.version else ''}",
                _age(each.created_ms),
                (f"[{each.spec.image}] " if each.spec.image else "")
                + shlex.join(each.command or each.spec.argv),
                ", ".join(changed.get(each.version, ())) or None,
            ]
            for each in service.versions
        ]
        print_table(_columns("VERSION AGE COMMAND CHANGED"), rows)
        echo(f"\n{to_toml(service).rstrip()}")
