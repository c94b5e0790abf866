"""`raftos lock`: locks with leases, for scripts.

`acquire NAME -- CMD...` holds a lock while a command runs. Without a command, `acquire` prints a fencing
token, which the script passes to `renew` and `release`. The token also fences writes: `raftos kv txn
--if-revision lock/NAME=TOKEN ...`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import Conflict, RaftosError
from raftos_cli.common.base import Duration, Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.confirm import confirm_in_cluster, yes_option
from raftos_cli.common.follow import keep_trying_option
from raftos_cli.common.names import from_cluster
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.passthrough import Wrapping, words_of

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.lock import Holding, Renewed

TTL_S = 15.0
ANNOUNCE_TIMEOUT_S = 1.0
HELD_SHARE = 5 / 6
"""The fraction of a --once-per period for which the lock is held; below 1 to allow for clock skew."""

lock = Group(
    "lock",
    help="Manage distributed locks with leases and fencing tokens.",
    examples="""
        raftos lock acquire backup -- ./backup.sh
        raftos lock show
    """,
)


@from_cluster
def lock_names(client: Client, _typed: str) -> list[str]:
    return [held.name for held in client.lock.list()]


name_argument = click.argument("name", type=Text(), shell_complete=lock_names)
token_option = click.option(
    "--token",
    type=WholeNumber(1),
    metavar="T",
    help="The fencing token from `raftos lock acquire` or `raftos lock show`.",
)
ttl_option = click.option(
    "--ttl",
    type=Duration(),
    metavar="DURATION",
    help="Lease duration, 1s to 31d.  [default: 15s]",
)


@lock.command(
    "acquire",
    cls=Wrapping,
    examples="""
        raftos lock acquire backup -- ./backup.sh
        raftos lock acquire backup --wait 0 || echo already locked
        raftos lock acquire deploy --ttl 10m --owner ci -o json
        raftos lock acquire nightly --once-per 24h -- ./job.sh    from cron
    """,
)
@name_argument
@ttl_option
@click.option(
    "--wait",
    type=Duration(or_none=True),
    metavar="DURATION",
    help="How long to wait for another holder; 0: try once.  [default: until it is free]",
)
@click.option("--owner", type=Text(), metavar="O", help="Name of the holder.  [default: USER@HOST]")
@click.option(
    "--once-per",
    "period",
    type=Duration(),
    metavar="DURATION",
    help="Run CMD once per period across the cluster, 2s to 37d.",
)
@keep_trying_option
@pass_invocation
@click.pass_context
def acquire(
    ctx: click.Context,
    run: Invocation,
    name: str,
    ttl: float | None,
    wait: float | None,
    owner: str | None,
    period: float | None,
    *,
    keep_trying: bool = False,
) -> int:
    """Acquire the lock NAME. Exits 4 if another client holds it.

    Without CMD, prints the token; use it to renew or release the lock before it expires. With CMD, holds the
    lock while CMD runs, with RAFTOS_LOCK_NAME and RAFTOS_LOCK_TOKEN in its environment, and exits with CMD's
    exit code: 126 if it cannot be run, 127 if it is not found, 125 if the lock was not acquired or was lost.
    Losing the lock terminates CMD and the processes that it started.

    With --once-per, every host can have the same crontab line: one runs CMD, and the others exit 0. The lock
    is not released afterwards, even if CMD fails. It expires after five sixths of the period, so the next run
    can start slightly early. `raftos lock release NAME --force` allows an earlier run. While the lock is held
    without --once-per, the hosts wait for its release.
    """
    words = words_of(ctx)
    if period is not None:
        if not words or (ttl, wait) != (None, None) or keep_trying:
            raise click.UsageError(
                "--once-per needs a CMD after --, and cannot be combined with --ttl, --wait or --keep-trying."
            )
        from raftos_cli.lock_run import run_once

        return run_once(run, words, name, ttl_s=period * HELD_SHARE, owner=owner)
    ttl = ttl or TTL_S
    if keep_trying and wait != 0:
        run.is_served = True  # The wait reports an outage itself.
        _announce_holder(run, name)
    if words:
        from raftos_cli.lock_run import hold

        return hold(run, words, name, ttl_s=ttl, wait_s=wait, owner=owner, keep_trying=keep_trying)
    with run.client() as client:
        if keep_trying:
            holding = client.lock.acquire(name, ttl_s=ttl, wait_s=wait, owner=owner, keep_trying=True)
        else:
            holding = _acquire(run, client, name, ttl, wait, owner)
    run.output.data(holding, lambda: _format_lease(holding))
    return 0


@lock.command(
    "renew",
    examples="""
        raftos lock renew deploy --token 57
        raftos lock renew deploy --token 57 --ttl 10m
    """,
)
@name_argument
@token_option
@ttl_option
@pass_invocation
def renew(run: Invocation, name: str, token: int | None, ttl: float | None) -> None:
    """Renew the lease of the lock NAME.

    Exits 3 if it is no longer held, 4 if it is held with another token.
    """
    if token is None:
        raise _without_token(name)
    with run.client() as client:
        renewed = client.lock.renew(name, token, ttl_s=ttl or TTL_S)
    run.output.data(renewed, lambda: _format_lease(renewed))


@lock.command(
    "release",
    examples="""
        raftos lock release deploy --token 57
        raftos lock release deploy --force
    """,
)
@name_argument
@token_option
@click.option("--force", is_flag=True, help="Release the lock regardless of its holder.")
@yes_option
@pass_invocation
def release(run: Invocation, name: str, token: int | None, force: bool, yes: bool) -> None:
    """Release the lock NAME.

    Exits 3 if it is no longer held, 4 if it is held with another token (it stays held). --force needs no
    token: it shows the holder and asks for confirmation. The holder's command may briefly overlap with that
    of the next holder.
    """
    if token is None and not force:
        raise _without_token(name)
    with run.client() as client:
        if token is None:
            held = client.lock.show(name)
            run.is_served = True
            confirm_in_cluster(
                run, f"{held.owner} holds {name}, with token {held.token}. Force its release?", yes=yes
            )
            token = held.token
        client.lock.release(name, token)
    run.output.data({"name": name, "token": token}, lambda: f"{name}: released")


@lock.command(
    "show",
    examples="""
        raftos lock show
        raftos lock show backup
        raftos lock show backup -o json | jq .token
    """,
)
@click.argument("name", type=Text(), required=False, shell_complete=lock_names)
@pass_invocation
def show(run: Invocation, name: str | None) -> None:
    """Show who holds the lock NAME, or all locks that are held.

    Exits 3 if NAME is not held.
    """
    with run.client() as client:
        held = client.lock.list() if name is None else [client.lock.show(name)]
    value: Any = {"items": held} if name is None else held[0]
    run.output.data(value, lambda: _table(held))


def _without_token(name: str) -> click.UsageError:
    """Build the usage error for a missing --token."""
    return click.UsageError(
        f"Give the --token that `raftos lock acquire` printed; `raftos lock show {name}` shows it."
    )


def _announce_holder(run: Invocation, name: str) -> None:
    """Print the lock's holder, if it has one and the cluster responds promptly."""
    with suppress(RaftosError), run.client(ANNOUNCE_TIMEOUT_S) as client:
        held = client.lock.show(name)
        run.output.say(f"waiting: lock {name!r} is held by {held.owner!r} with token {held.token}")


def _acquire(
    run: Invocation, client: Client, name: str, ttl_s: float, wait_s: float | None, owner: str | None
) -> Holding:
    """Acquire the lock, printing its current holder first if there is a wait."""
    try:
        return client.lock.acquire(name, ttl_s=ttl_s, wait_s=0, owner=owner)
    except Conflict as conflict:
        if wait_s == 0:
            raise
        run.output.say(f"waiting: {conflict.message.partition(';')[0]}")
    return client.lock.acquire(name, ttl_s=ttl_s, wait_s=wait_s, owner=owner)


def _format_lease(lease: Holding | Renewed) -> str:
    return f"{lease.name}: token {lease.token}, expires in {lease.expires_in_s:.1f} s"


def _table(held: Sequence[Holding]) -> None:
    """Print held locks as a table."""
    columns = [Column("NAME", wraps=True), Column("OWNER"), Column("TOKEN", number=True)]
    rows = [[each.name, each.owner, each.token, _time_left(each.expires_in_s)] for each in held]
    print_table([*columns, Column("TIME LEFT", number=True)], rows)


def _time_left(expires_in_s: float | None) -> str | None:
    return None if expires_in_s is None else f"{expires_in_s:.1f} s"
