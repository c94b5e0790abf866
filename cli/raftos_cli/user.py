"""`raftos user`: manages users who log in with a password, and their roles."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, cast

import click

from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import read_line
from raftos_cli.common.output import Column, print_table

if TYPE_CHECKING:
    from raftos.state.domains.access import UserRole

ROLES = ("viewer", "user", "operator", "admin")

user = Group(
    "user",
    help="Manage users who log in with a password.",
    examples="""
        raftos user put ann --role operator
        raftos user ls
        raftos user rm ann
    """,
)


@user.command(
    "put",
    examples="""
        raftos user put ann --role operator     asks for a password
        raftos user put ann --role viewer --keep
    """,
)
@click.argument("name", type=Text())
@click.option("--role", type=click.Choice(ROLES), required=True, help="The user's role.")
@click.option("--keep", is_flag=True, help="Keep the current password.")
@pass_invocation
def put(run: Invocation, name: str, role: str, keep: bool) -> None:
    """Create the user NAME, or change its role and password.

    The password is read from the terminal, or from the first line of stdin. Only its hash is sent to the
    cluster.
    """
    password = None if keep else _password()
    with run.client() as client:
        done = client.access.put_user(name, cast("UserRole", role), password=password)
    run.output.data(done, lambda: None)
    run.output.say(
        f"{done.name} has the role {done.role}; log in with `raftos login HOST --user {done.name}`."
    )


def _password() -> str:
    if sys.stdin.isatty():
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    return read_line() or ""


@user.command("ls", examples="raftos user ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List the users and their roles."""
    with run.client() as client:
        items = client.access.users()

    def table() -> None:
        rows = [[each.name, each.role, "yes" if each.has_password else "no"] for each in items]
        print_table([Column("NAME"), Column("ROLE"), Column("PASSWORD")], rows)

    run.output.data({"items": items}, table)


@user.command("rm", examples="raftos user rm ann")
@click.argument("name", type=Text())
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Remove the user NAME and revoke all its logins."""
    with run.client() as client:
        gone = client.access.remove_user(name)
    run.output.data(gone, lambda: None)
    run.output.say(f"{gone.name} is removed, and logged out everywhere.")
