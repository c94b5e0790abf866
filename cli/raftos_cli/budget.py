"""`raftos budget`: prices, and the accounts that pay for tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Duration, Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.show import add_show

if TYPE_CHECKING:
    from raftos.state.domains.usage import Prices

budget = Group(
    "budget",
    help="Charge reserved resources to ledger accounts.",
    examples="""
        raftos budget prices --account revenue --cpu 10 --gpu 200
        raftos budget set student lab
    """,
)


def _text(prices: Prices) -> str:
    """Format a price list on one line."""
    return (
        f"per hour: {prices.cpu} a core, {prices.memory} a GiB, {prices.gpu} a GPU; "
        f"{'CPU as the greater of reserved and used; ' if prices.used_cpu else ''}"
        f"paid to {prices.account}; grace period {prices.grace_ms / 1000:g}s"
    )


@budget.command("prices", examples="raftos budget prices --account revenue --cpu 10 --memory 2 --gpu 200")
@click.option("--account", type=Text(), metavar="NAME", help="Account that receives the charges.")
@click.option("--cpu", type=WholeNumber(0), metavar="N", help="Price of a core for an hour.")
@click.option("--memory", type=WholeNumber(0), metavar="N", help="Price of a GiB for an hour.")
@click.option("--gpu", type=WholeNumber(0), metavar="N", help="Price of a GPU for an hour.")
@click.option(
    "--grace", type=Duration(or_none=True), help="From exhaustion to closing sessions.  [default: 5m]"
)
@click.option(
    "--used-cpu/--no-used-cpu",
    default=None,
    help="Charge the greater of reserved and used CPU, or reserved only.",
)
@pass_invocation
def set_prices(
    run: Invocation, /, account: str | None, grace: float | None, used_cpu: bool | None, **rates: int | None
) -> None:
    """Show the price list, or change the given parts of it."""
    from raftos.state.domains.usage import DEFAULT_GRACE_MS, Prices

    with run.client() as client:
        prices = client.usage.budgets().prices or Prices("", 0, 0, 0, DEFAULT_GRACE_MS)
        if not (account or prices.account):
            raise InvalidInput("there is no price list; create one with --account and at least one price")
        if any(value is not None for value in (account, grace, used_cpu, *rates.values())):
            merged = {name: getattr(prices, name) if rate is None else rate for name, rate in rates.items()}
            grace_s = prices.grace_ms / 1000 if grace is None else grace
            prices = client.usage.set_prices(
                account or prices.account, grace_s=grace_s, used_cpu=used_cpu, **merged
            )
    run.output.record(prices, prices.account, lambda: _text(prices))


@budget.command("set", examples="raftos budget set student lab")
@click.argument("user", type=Text())
@click.argument("account", type=Text())
@pass_invocation
def set_budget(run: Invocation, user: str, account: str) -> None:
    """Charge all tasks of USER, or of `token:ID`, to ACCOUNT."""
    with run.client() as client:
        made = client.usage.set_budget(user, account)
    run.output.record(
        made, made.principal, lambda: f"{made.principal}: {made.available} {made.unit} in {account}"
    )


@budget.command("rm", examples="raftos budget rm student")
@click.argument("user", type=Text())
@pass_invocation
def rm(run: Invocation, user: str) -> None:
    """Post the accrued charges of USER, and stop charging."""
    with run.client() as client:
        client.usage.remove_budget(user)
    run.output.data({"name": user}, lambda: f"{user}: budget removed")


@budget.command("ls", examples="raftos budget ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List budgets and what is left of them."""
    with run.client() as client:
        items = client.usage.budgets().items
    columns = [
        Column(title, number=title == "LEFT") for title in ("PRINCIPAL", "ACCOUNT", "LEFT", "UNIT", "STATE")
    ]
    rows = [
        [b.principal, b.account, b.available, b.unit, "exhausted" if b.exhausted else "ok"] for b in items
    ]
    values = [each.principal for each in items] if run.format == "name" else items
    run.output.data({"items": values}, lambda: print_table(columns, rows))


add_show(budget, "budget of", "ann", lambda client, _: client.usage.budgets().items, "principal")
