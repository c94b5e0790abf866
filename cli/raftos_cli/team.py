"""`raftos team`: manages teams, which own one name everywhere, and their members."""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING

import click

from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.output import Column, one_line, print_table
from raftos_cli.common.revocation import revoking

if TYPE_CHECKING:
    from raftos.state.domains.access import Rank, Team

team = Group(
    "team",
    help="Manage teams, which share data and work.",
    examples="""
        raftos team create lab --owner ann
        raftos team add lab bob
        raftos team ls
    """,
)


@team.command("create", examples="raftos team create lab --owner ann")
@click.argument("name", type=Text())
@click.option(
    "--owner", "owners", type=Text(), multiple=True, metavar="USER", help="Who manages it; repeatable."
)
@click.option("--adopt", is_flag=True, help="Give the team the data that its name already has.")
@pass_invocation
def create(run: Invocation, name: str, owners: tuple[str, ...], *, adopt: bool) -> None:
    """Create the team NAME. This needs an admin.

    It owns the folder and bucket /NAME; NAME/... for keys, locks, queues and secrets; /NAME/ in etcd; and the
    rooms, services and triggers NAME and NAME--OTHER.
    """
    with run.client() as client:
        made = client.teams.create(name, owners=owners, adopt=adopt)
        default = client.access.policies().default
    run.output.data(made, lambda: None)
    run.output.say(f"Created the team {name}. `raftos team add {name} USER` adds a member.")
    if default == "unrestricted":
        run.output.warn("The default policy is unrestricted, so only the team's secrets are private.")


@team.command(
    "add",
    examples="""
        raftos team add lab bob
        raftos team add lab bob --reader
    """,
)
@click.argument("name", type=Text())
@click.argument("user", type=Text())
@click.option("--reader", is_flag=True, help="The user only reads, and gets no secrets.")
@click.option("--owner", is_flag=True, help="The user also manages the members and tokens.")
@pass_invocation
def add(run: Invocation, name: str, user: str, *, reader: bool, owner: bool) -> None:
    """Add USER to the team NAME, or change USER's rank. This needs an owner or an admin."""
    if reader and owner:
        raise click.UsageError("Give either --reader or --owner.")
    rank: Rank = "member"
    if reader:
        rank = "reader"
    if owner:
        rank = "owner"
    with run.client() as client, revoking(run, client, applies=not owner):
        done = client.teams.add(name, user, rank=rank)
    run.output.data(done, lambda: None)
    run.output.say(f"{user} is {'an' if owner else 'a'} {rank} of {name}.")
    if reader:
        warn_of_exposed_tokens(run, done, user)


@team.command("remove", examples="raftos team remove lab bob")
@click.argument("name", type=Text())
@click.argument("user", type=Text())
@pass_invocation
def remove(run: Invocation, name: str, user: str) -> None:
    """Remove USER from the team NAME. This needs an owner or an admin.

    The user's logins, tokens and tasks lose the team's grants. The team's work continues.
    """
    with run.client() as client, revoking(run, client):
        done = client.teams.remove(name, user)
    run.output.data(done, lambda: None)
    run.output.say(f"{user} is no longer in {name}.")
    warn_of_exposed_tokens(run, done, user)


def warn_of_exposed_tokens(run: Invocation, found: Team, user: str | None = None) -> None:
    """Name the team's tokens that a former member, or this one, could have copied."""
    for token in found.tokens:
        if names := [each for each in token.exposed_to if user in {None, each}]:
            run.output.warn(
                f"{', '.join(names)} could have copied the token {one_line(token.name)}; an owner replaces "
                f"it with `raftos token rotate {quote(token.id)} --overlap 0`."
            )


@team.command("ls", examples="raftos team ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List your teams; for an admin, all teams."""
    with run.client() as client:
        items = client.teams.list()

    def table() -> None:
        columns = [Column("NAME"), *(Column(each, wraps=True) for each in ("OWNERS", "MEMBERS", "READERS"))]
        rows = [
            [each.name, *(_users(each, rank) for rank in ("owner", "member", "reader"))] for each in items
        ]
        print_table(columns, rows)

    run.output.data({"items": items}, table)


def _users(found: Team, rank: str) -> str | None:
    return ", ".join(each.user for each in found.members if each.rank == rank) or None


@team.command("show", examples="raftos team show lab")
@click.argument("name", type=Text())
@pass_invocation
def show(run: Invocation, name: str) -> None:
    """Show the members, tokens and policies of the team NAME. Exits 3 if you have no such team."""
    with run.client() as client:
        found = client.teams.show(name)
    lines = [f"name    {found.name}"]
    lines += [f"{each.rank:<8}{each.user}" for each in found.members]
    lines += [f"token   {each.id}  {each.name}  {each.role}" for each in found.tokens]
    lines += [f"policy  {each}" for each in found.policies]
    run.output.record(found, name, lambda: "\n".join(map(one_line, lines)))
    warn_of_exposed_tokens(run, found)


@team.command("rm", examples="raftos team rm lab")
@click.argument("name", type=Text())
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Remove the team NAME and its tokens. This needs an admin.

    Exits 4 while the team has data or work.
    """
    with run.client() as client, revoking(run, client):
        gone = client.teams.delete(name)
    run.output.data(gone, lambda: None)
    run.output.say(f"The team {name} is removed.")
