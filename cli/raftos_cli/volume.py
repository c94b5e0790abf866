"""`raftos volume`: list and delete the volumes of services."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import confirm, yes_option
from raftos_cli.common.names import from_cluster
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.show import add_show
from raftos_cli.task.display import age_text

if TYPE_CHECKING:
    from raftos.client import Client

WAIT_S, POLL_S = 10.0, 0.2

volume = Group(
    "volume",
    help="List and delete the volumes of services.",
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
    """Delete a volume and its data. Exits 4 while a service uses it."""
    with run.client() as client:
        if any(each.name == name and not each.service for each in client.volumes.list()):
            confirm(f"Delete the volume {name} and its data permanently?", yes=yes)
        removed, deadline_s = client.volumes.remove(name), time.monotonic() + WAIT_S
        while (remains := removed in client.volumes.list()) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
    run.output.data(removed, lambda: None)
    run.output.say(
        f"{name} is listed as `removing` until {removed.node} has deleted it."
        if remains
        else f"Deleted {name}."
    )


add_show(volume, "volume", "data", lambda client, _: client.volumes.list())
