"""`raftos ledger account` and `raftos ledger wallet`."""

from __future__ import annotations

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.show import add_show
from raftos_cli.ledger.common import load_wallet, print_accounts, unit_option, wallet_option

account = Group("account", help="Create and list accounts.", examples="raftos ledger account create lab")
wallet = Group(
    "wallet", help="Manage keys that sign transfers.", examples="raftos ledger wallet create lab.pem"
)


@account.command(
    "create",
    examples="""
        raftos ledger account create mint --floor -1000000
        raftos ledger account create savings --wallet savings.pem
    """,
)
@click.argument("name", type=Text())
@unit_option
@click.option("--floor", type=int, default=0, metavar="N", help="Lowest balance; negative for admins only.")
@click.option("--owner", type=Text(), metavar="USER", help="Owner, or token:ID; for admins.  [default: you]")
@wallet_option
@click.option("--key", metavar="HEX", help="That wallet's public key, instead of --wallet.")
@pass_invocation
def create(
    run: Invocation, name: str, unit: str, floor: int, owner: str | None, wallet: str | None, key: str | None
) -> None:
    """Create an account with the balance 0. Exits 4 if it exists."""
    if (loaded := load_wallet(wallet)) and key:
        raise InvalidInput("give --wallet or --key, not both")
    with run.client() as client:
        made = client.ledger.open(
            name, unit=unit, floor=floor, owner=owner, key=loaded.public_key if loaded else key
        )
    run.output.data(made, lambda: f"{name}: created for {made.principal}")


@account.command("ls", examples="raftos ledger account ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List accounts and their balances."""
    with run.client() as client:
        items = client.ledger.accounts()
    run.output.data({"items": items}, lambda: print_accounts(items))


@account.command("chown", examples="raftos ledger account chown lab treasurer")
@click.argument("name", type=Text())
@click.argument("owner", type=Text())
@pass_invocation
def chown(run: Invocation, name: str, owner: str) -> None:
    """Give an account to a user or to `token:ID`. The ledger records this."""
    with run.client() as client:
        changed = client.ledger.chown(name, owner)
    run.output.data(changed, lambda: f"{name}: belongs to {changed.principal}")


@wallet.command("create", examples="raftos ledger wallet create savings.pem")
@click.argument("file", type=click.Path())
@pass_invocation
def create_wallet(run: Invocation, file: str) -> None:
    """Write a new private key to FILE, and print its public key.

    Back FILE up: without it, its accounts can never be debited again.
    """
    from raftos.ledger.wallet import Wallet

    made = Wallet()
    made.save(file)
    run.output.data({"key": made.public_key}, lambda: made.public_key)


@wallet.command("show", examples="raftos ledger wallet show savings.pem")
@click.argument("file", type=click.Path())
@pass_invocation
def show_wallet(run: Invocation, file: str) -> None:
    """Print the public key of a wallet."""
    from raftos.ledger.wallet import Wallet

    key = Wallet.load(file).public_key
    run.output.data({"key": key}, lambda: key)


add_show(account, "account", "team-a", lambda client, name: [client.ledger.balance(name)])
