"""`raftos ledger contract`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, BinaryIO

import click
import msgspec

from raftos.common.textinput import read_text
from raftos.errors import UNDECODABLE
from raftos_cli.common.base import Group, Invocation, Pair, Text, WholeNumber, pass_invocation
from raftos_cli.ledger.common import id_option, load_wallet, post, unit_option, wallet_option

Pairs = Sequence[tuple[str, str]]

contract = Group(
    "contract", help="Accounts that a Starlark script governs.", examples="raftos ledger contract show deal"
)
arg_option = click.option(
    "--arg", type=Pair(), multiple=True, metavar="K=V", help="An argument; V is JSON or text."
)


def _arguments(pairs: Pairs) -> dict[str, Any]:
    """Convert --arg pairs to a dict, decoding each value that is valid JSON."""

    def value(text: str) -> Any:
        try:
            return msgspec.json.decode(text)
        except UNDECODABLE:
            return text

    return {name: value(text) for name, text in pairs}


@contract.command(
    "deploy",
    examples="""
        raftos ledger contract deploy dinner shared_bill.star \\
            --arg total=90 --arg payee=shop
    """,
)
@click.argument("name", type=Text())
@click.argument("file", type=click.File("rb"))
@unit_option
@arg_option
@pass_invocation
def deploy(run: Invocation, name: str, file: BinaryIO, unit: str, arg: Pairs) -> None:
    """Create the account NAME, governed forever by the script FILE."""
    from raftos.rpc.contracts import MAX_SOURCE_BYTES

    source = read_text(file, MAX_SOURCE_BYTES)
    with run.client() as client:
        made = client.ledger.deploy(name, source, _arguments(arg), unit=unit)
    run.output.data(made, lambda: f"{name}: deployed")


@contract.command("call", examples="raftos ledger contract call dinner contribute --pay lab 30")
@click.argument("name", type=Text())
@click.argument("function", type=Text())
@arg_option
@click.option(
    "--pay", type=(Text(), WholeNumber(1)), metavar="FROM N", help="Pay the contract with the call."
)
@id_option
@wallet_option
@pass_invocation
def call(
    run: Invocation,
    name: str,
    function: str,
    arg: Pairs,
    pay: tuple[str, int] | None,
    id: str | None,
    wallet: str | None,
) -> None:
    """Call a function of a contract. Exits 4, with nothing paid, if it refuses."""
    signer = load_wallet(wallet)
    post(
        run,
        id,
        lambda ledger, used: ledger.call(name, function, _arguments(arg), id=used, pay=pay, wallet=signer),
    )


@contract.command("show", examples="raftos ledger contract show dinner")
@click.argument("name", type=Text())
@pass_invocation
def show(run: Invocation, name: str) -> None:
    """Show the balance, state and script of a contract."""
    with run.client() as client:
        found = client.ledger.contract(name)
    run.output.data(found, lambda: f"balance: {found.balance}\nstate:   {found.state}\n\n{found.source}")
