"""`raftos policy`: access to keys, files, rooms, secrets and tasks, per user or token."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import click

from raftos.errors import Denied
from raftos_cli.common.base import Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.revocation import revoking
from raftos_cli.common.show import add_show
from raftos_cli.policy_limits import limit, limits_text

if TYPE_CHECKING:
    from raftos.state.domains.access import AccessPolicy

OPERATOR_NOTE = "Operators cannot be restricted: only a policy's secret grants and rate apply."

policy = Group(
    "policy",
    help="Restrict users and tokens to some keys, files and rooms.",
    examples="""
        raftos policy set team-a --write kv:team-a/ --read files:/shared
        raftos policy attach team-a user:ann
        raftos policy check user:ann write kv:team-a/config
    """,
)
policy.add_command(limit)


@policy.command(
    "set",
    examples="""
        raftos policy set team-a --write kv:team-a/ --write chat:team-a
        raftos policy set homes --write 'files:/home/{user}' --rate 100
    """,
)
@click.argument("name", type=Text())
@click.option("--read", type=Text(), multiple=True, metavar="GRANT", help="Allow reading; repeatable.")
@click.option(
    "--write", type=Text(), multiple=True, metavar="GRANT", help="Allow reading and writing; repeatable."
)
@click.option(
    "--rate", type=WholeNumber(1), metavar="N", help="Requests per second, per principal and member."
)
@pass_invocation
def set_policy(
    run: Invocation, name: str, read: tuple[str, ...], write: tuple[str, ...], rate: int | None
) -> None:
    """Create the policy NAME, or replace all its grants and its rate.

    To change a part of a policy, use `raftos policy update`.

    A GRANT is `kv:PREFIX`, `etcd:PREFIX`, `files:/PATH`, `chat:ROOM`, `chat:PREFIX*`, `secret:PREFIX`,
    `ledger:PREFIX`, `service:PREFIX`, `trigger:PREFIX`, `tasks` or `compact` (of the etcd history).
    `{user}` stands for the caller's name. The lock NAME is the key `lock/NAME`.
    """
    with run.client() as client:
        before = next((each for each in client.access.policies().items if each.name == name), None)
        with revoking(run, client, applies=before is not None):
            saved = client.access.set_policy(name, read=read, write=write, rate=rate)
    run.output.data(saved, lambda: None)
    run.output.say(f"Saved the policy {name}.")
    if before and (removed := _removed_options(before, saved)):
        run.output.warn(
            f"This replaced the policy, and removed: {shlex.join(removed)}. To add them again, pass them to "
            f"`raftos policy update {name}`."
        )


def _removed_options(before: AccessPolicy, after: AccessPolicy) -> list[str]:
    """Return the options of `policy update` that restore what replacing a policy removed."""
    from raftos.state.domains.access.grants import canonical

    options = []
    for grant in before.read:
        if canonical(grant) not in map(canonical, after.read + after.write + before.write):
            options += ["--read", grant]
    for grant in before.write:
        if canonical(grant) not in map(canonical, after.write):
            options += ["--write", grant]
    if before.rate and not after.rate:
        options += ["--rate", str(before.rate)]
    return options


@policy.command(
    "update",
    examples="""
        raftos policy update personal --rate 100
        raftos policy update team-a --read files:/docs --remove kv:team-a/
    """,
)
@click.argument("name", type=Text())
@click.option("--read", type=Text(), multiple=True, metavar="GRANT", help="Allow only reading; repeatable.")
@click.option(
    "--write", type=Text(), multiple=True, metavar="GRANT", help="Allow reading and writing; repeatable."
)
@click.option("--remove", type=Text(), multiple=True, metavar="GRANT", help="Remove a grant; repeatable.")
@click.option(
    "--rate", type=WholeNumber(1), metavar="N", help="Requests per second, per principal and member."
)
@click.option("--no-rate", is_flag=True, help="Remove the rate limit.")
@pass_invocation
def update(
    run: Invocation,
    name: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    remove: tuple[str, ...],
    rate: int | None,
    no_rate: bool,
) -> None:
    """Change some grants or the rate of the policy NAME.

    What is not named stays. Exits 3 if the policy, or a grant to remove, does not exist.
    """
    if rate and no_rate:
        raise click.UsageError("Give either --rate or --no-rate.")
    if not (read or write or remove or rate or no_rate):
        raise click.UsageError("Give --read, --write, --remove, --rate or --no-rate.")
    with run.client() as client, revoking(run, client, applies=bool(remove or read)):
        saved = client.access.update_policy(
            name, read=read, write=write, remove=remove, rate=0 if no_rate else rate
        )
    run.output.data(saved, lambda: None)
    run.output.say(f"Updated the policy {name}.")


@policy.command("attach", examples="raftos policy attach team-a user:ann")
@click.argument("name", type=Text())
@click.argument("principal", type=Text())
@pass_invocation
def attach(run: Invocation, name: str, principal: str) -> None:
    """Attach the policy NAME to a user, token or team.

    PRINCIPAL is `user:NAME`, `token:ID` or `team:NAME`. The default policy then no longer applies to it.
    A team's members get the policy's grants, and its work also the limits.
    """
    with run.client() as client:
        before = client.access.policies()
        with revoking(run, client, applies=principal in before.with_default):
            attached = client.access.attach_policy(name, principal)
    run.output.data(attached, lambda: None)
    run.output.say(f"Policies of {principal}: {', '.join(attached.policies)}.")
    former = "unrestricted" if principal in before.unconfirmed else before.default
    if principal in before.with_default and former not in attached.policies:
        run.output.warn(
            f"The default policy {former} no longer applies to {principal}. To keep it, run "
            f"`raftos policy attach {former} {principal}`."
        )
    if attached.role == "operator":
        run.output.warn(OPERATOR_NOTE)


@policy.command("detach", examples="raftos policy detach team-a user:ann")
@click.argument("name", type=Text())
@click.argument("principal", type=Text())
@pass_invocation
def detach(run: Invocation, name: str, principal: str) -> None:
    """Detach the policy NAME from a user or token.

    Detaching the last policy leaves no access. Attach `unrestricted` to lift the restrictions.
    """
    with run.client() as client, revoking(run, client):
        attached = client.access.detach_policy(name, principal)
    run.output.data(attached, lambda: None)
    run.output.say(f"Policies of {principal}: {', '.join(attached.policies) or 'none, so it has no grants'}.")


@policy.command(
    "default",
    examples="""
        raftos policy default homes
        raftos policy default unrestricted
    """,
)
@click.argument("name", type=Text(), required=False)
@pass_invocation
def default(run: Invocation, name: str | None) -> None:
    """Show or set the default policy.

    It applies to the users and tokens that never had a policy attached, and starts as `personal`.
    Once you set it, even to `personal`, it also applies to the clients of `etcd_open`.
    """
    from raftos.state.domains.access import UNRESTRICTED

    with run.client() as client, revoking(run, client, applies=name is not None):
        current = (
            client.access.policies().default if name is None else client.access.set_default_policy(name).name
        )
    run.output.data({"name": current}, lambda: current if name is None else None)
    if name is not None:
        run.output.say(f"The default policy is now {name}.")
    if name not in {None, UNRESTRICTED}:
        run.output.say(
            "If a member has `etcd_open`, its clients without a login now have only this policy's grants, "
            "and none with {user}."
        )


@policy.command("ls", examples="raftos policy ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List the policies, their grants, limits and principals."""
    from raftos.state.domains.access import UNRESTRICTED

    with run.client() as client:
        listed = client.access.policies()
    columns = [
        Column("NAME"),
        *(Column(title, wraps=True) for title in ("READ", "WRITE", "RATE", "LIMITS", "ATTACHED TO")),
    ]
    rows = [
        [
            f"{each.name} (default)" if each.name == listed.default else each.name,
            ", ".join(each.read) or None,
            "all but secrets" if each.name == UNRESTRICTED else ", ".join(each.write) or None,
            each.rate,
            limits_text(each.limits) if each.limits else None,
            ", ".join(each.principals) or None,
        ]
        for each in listed.items
    ]
    run.output.data(listed, lambda: print_table(columns, rows))
    if listed.unconfirmed:
        run.output.warn(
            f"These still have the former default, unrestricted: {', '.join(listed.unconfirmed)}. "
            "Attach a policy to each."
        )


@policy.command("rm", examples="raftos policy rm team-a")
@click.argument("name", type=Text())
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Remove the policy NAME, which must not be in use."""
    with run.client() as client:
        removed = client.access.remove_policy(name)
    run.output.data(removed, lambda: None)
    run.output.say(f"Removed the policy {name}.")


@policy.command("check", examples="raftos policy check user:ann read files:/shared/a.txt")
@click.argument("principal", type=Text())
@click.argument("mode", type=click.Choice(["read", "write"]))
@click.argument("resource", type=Text())
@pass_invocation
def check(run: Invocation, principal: str, mode: str, resource: str) -> None:
    """Check whether a user or token can access a resource.

    Names the policy that allows it, or the missing grant with exit code 6.
    """
    with run.client() as client:
        decision = client.access.check(principal, "write" if mode == "write" else "read", resource)
    if not decision.allowed:
        raise Denied(decision.reason)
    run.output.data(decision, lambda: decision.reason)


add_show(policy, "policy", "team-a", lambda client, _: client.access.policies().items)
