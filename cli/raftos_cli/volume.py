"""`raftos volume`: list, copy, move and delete the volumes of services."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import RaftosError, Unavailable
from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import confirm_in_cluster, yes_option
from raftos_cli.common.names import from_cluster, nodes
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.show import add_show
from raftos_cli.common.unconfirmed import CONFIRM_S, POLL_S, warn_of_unconfirmed
from raftos_cli.service.display import last_lines
from raftos_cli.task.display import age_text
from raftos_cli.task.options import team_option

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.transfers import Transfer

MAX_CRASHES = 5
SETTLE_S = 2.0

volume = Group(
    "volume",
    help="List, export, import, move and delete the volumes of services.",
    examples="""
        raftos service run db --volume data -- /opt/db
        raftos volume ls
    """,
)


@from_cluster
def volume_names(client: Client, _typed: str) -> list[str]:
    return [each.name for each in client.volumes.list(stale=True)]


@volume.command("ls", examples="raftos volume ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List volumes with their nodes and services."""
    with run.client() as client:
        items = client.volumes.list()
    now_ms = time.time() * 1000
    rows = [
        [
            each.name,
            each.state,
            each.node or None,
            each.service or None,
            each.owner,
            age_text(now_ms - each.created_ms),
        ]
        for each in items
    ]
    columns = [Column(title) for title in ("NAME", "STATE", "NODE", "SERVICE", "OWNER", "AGE")]
    run.output.data({"items": items}, lambda: print_table(columns, rows))


@volume.command("rm", examples="raftos volume rm data")
@click.argument("name", type=Text(), shell_complete=volume_names)
@yes_option
@pass_invocation
def rm(run: Invocation, name: str, yes: bool) -> None:
    """Delete a volume and its data. Exits 4 while a service uses it.

    Warns if its node has not deleted the data within 10 s. It is listed as `removing` until then.
    """
    with run.client() as client:
        if any(
            each.short_name == name.partition(".")[0] and not each.service for each in client.volumes.list()
        ):
            confirm_in_cluster(run, f"Delete the volume {name} and its data permanently?", yes=yes)
        removed = client.volumes.remove(name)
        deadline_s = time.monotonic() + CONFIRM_S
        while (remains := removed in client.volumes.list()) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        left = warn_of_unconfirmed(
            run, client, "volume", lambda item: item.name == removed.name, deleted=[removed]
        )
    run.output.record({**msgspec.structs.asdict(removed), "unconfirmed": left}, removed.name, lambda: None)
    if any(item.node_state == "removed" for item in left):
        run.output.say(f"To erase {name}, delete the directory {removed.directory} on that host.")
    elif remains:
        run.output.say(f"{name} is listed as `removing` until {removed.node} has deleted it.")
    else:
        run.output.say(f"Deleted {name}.")


@volume.command("chown", examples="raftos volume chown data ann")
@click.argument("name", type=Text(), shell_complete=volume_names)
@click.argument("principal", type=Text())
@pass_invocation
def chown(run: Invocation, name: str, principal: str) -> None:
    """Give an unused volume to another owner.

    PRINCIPAL is a user, a team, `token:ID` or `cluster`. Only an admin may do this.
    """
    with run.client() as client:
        changed = client.volumes.chown(name, principal)
    run.output.data(changed, lambda: f"{changed.name} now belongs to {changed.owner}.")


def _wait(run: Invocation, client: Client, started: Transfer) -> Transfer:
    """Wait for a transfer that has started, and print its result."""
    run.output.say(f"The {started.kind} has started, and continues without this command.")
    done = client.volumes.wait(started)
    run.output.data(done, lambda: None)
    old_nodes = {each.node for each in started.volumes} - {done.node}
    if old_nodes:  # An import can replace a volume whose node is down.
        warn_of_unconfirmed(
            run, client, None, lambda item: item.node in old_nodes and item.node_state == "down"
        )
    return done


@volume.command(
    "export",
    waits=True,
    examples="""
        raftos volume export data /exports/data.tar --stop
        raftos volume export --home n2 /exports/home.tar
    """,
)
@click.argument("name", type=Text(), shell_complete=volume_names)
@click.argument("path", type=Text())
@click.option("--stop", is_flag=True, help="Stop its service meanwhile, so that the export is consistent.")
@click.option("--home", is_flag=True, help="Export your home on the node NAME.")
@team_option("Export this team's volume or home.")
@pass_invocation
def export(run: Invocation, name: str, path: str, stop: bool, home: bool, team: str | None) -> None:
    """Write the volume NAME to the tar file PATH in the file store."""
    if stop and home:
        raise click.UsageError("--stop does not apply to a home")
    with run.client() as client:
        if home:
            started = client.volumes.export_home(name, path, team=team)
        else:
            started = client.volumes.export(name, path, stop=stop, team=team)
        with run.limited_wait("the export", "volume transfers"):
            _wait(run, client, started)
    run.output.say(f"Exported to {path}.")


_force_option = click.option(
    "--force", is_flag=True, help="Continue even if the node cannot provide the volume's path."
)


@volume.command("import", waits=True, examples="raftos volume import data /exports/data.tar --node n2")
@click.argument("name", type=Text(), shell_complete=volume_names)
@click.argument("path", type=Text())
@click.option("--node", type=Text(), shell_complete=nodes, help="Where to put it; by default, where it is.")
@click.option(
    "--replace", is_flag=True, help="Replace the data of an existing volume, and restart its service."
)
@_force_option
@team_option("The team that owns the volume.")
@pass_invocation
def import_(run: Invocation, /, name: str, path: str, node: str | None, **options: Any) -> None:
    """Create the volume NAME from the tar file PATH in the file store."""
    with run.client() as client:
        started = client.volumes.import_(name, path, node=node or "", **options)
        with run.limited_wait("the import", "volume transfers"):
            done = _wait(run, client, started)
    run.output.say(f"Imported {name} on {done.node}.")


@volume.command("move", examples="raftos volume move data n2 --wait")
@click.argument("name", type=Text(), shell_complete=volume_names)
@click.argument("node", type=Text(), shell_complete=nodes)
@click.option("--wait", is_flag=True, help="Wait until the move has ended and the service is healthy.")
@_force_option
@pass_invocation
def move(run: Invocation, name: str, node: str, wait: bool, force: bool) -> None:
    """Move the volume NAME to NODE, with its service.

    The service's other volumes move too. It runs during the copy, and stops only for the last changes.
    """
    with run.client() as client:
        started = client.volumes.move(name, node, force=force)
        if not wait:
            if started.warning:
                run.output.warn(started.warning)
            run.output.data(started, lambda: None)
            run.output.say("The move has started; `raftos volume transfers` shows its progress.")
            return
        with run.limited_wait("the move", "volume transfers"):
            _wait(run, client, started)
            run.output.say(f"Moved {', '.join(each.name for each in started.volumes)} to {node}.")
            if (service := started.volumes[0].service) and client.services.show(service).desired:
                _wait_for_service(run, client, service)


def _wait_for_service(run: Invocation, client: Client, name: str) -> None:
    """Wait until a moved service is healthy. Raises RaftosError if it keeps crashing.

    A move is no rollout, so nothing else would end the wait for a service that keeps crashing.
    """
    from raftos.client.outages import Wait

    deadline_s = time.monotonic() + run.service_wait_s
    while time.monotonic() < deadline_s:
        with suppress(Unavailable), Wait(deadline=deadline_s).active():
            service = client.services.show(name)
            if (failure := service.failure) and failure.count >= MAX_CRASHES:
                for line in last_lines(client, service):
                    run.output.say(f"  | {line}")
                raise RaftosError(f"{name} failed {failure.count} times after the move: {failure.reason}")
            client.services.wait(name, timeout_s=1)
            time.sleep(SETTLE_S)  # Without a check, an instance is healthy until it exits.
            if client.services.show(name).failure == failure:
                return
    client.services.wait(name, timeout_s=1)


@volume.command("transfers", examples="raftos volume transfers")
@pass_invocation
def transfers(run: Invocation) -> None:
    """List the unfinished and recent exports, imports and moves."""
    with run.client() as client:
        items = client.volumes.transfers()
    rows = [
        [
            str(each.id), each.kind, _subject(each), each.node,
            each.steps[0] if each.steps else "failed" if each.error else "succeeded", each.task or None,
            each.error or each.warning or None,
        ]
        for each in items
    ]  # fmt: skip
    columns = [Column(title) for title in ("ID", "KIND", "VOLUMES", "NODE", "STATE", "TASK", "MESSAGE")]
    run.output.data({"items": items}, lambda: print_table(columns, rows))


def _subject(transfer: Transfer) -> str | None:
    """Name what a transfer copies; None if a restore has removed that from its record."""
    if transfer.is_of_home:
        return "(home)"
    return ", ".join(each.name for each in transfer.volumes) or None


add_show(volume, "volume", "data", lambda client, _: client.volumes.list())
