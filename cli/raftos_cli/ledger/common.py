"""Options and output that the ledger's commands share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click
import msgspec

from raftos_cli.common.base import Invocation, Text
from raftos_cli.common.output import Column, print_table

if TYPE_CHECKING:
    from raftos.client.ledger import BlockingLedger, Wallet
    from raftos.state.domains.ledger import Account, Receipt

unit_option = click.option(
    "--unit", default="credits", metavar="UNIT", help="What amounts count.  [default: credits]"
)
id_option = click.option("--id", type=Text(), metavar="ID", help="Repeating it with this id changes nothing.")
wallet_option = click.option(
    "--wallet",
    type=click.Path(readable=False),
    metavar="FILE",
    help="The wallet that signs the account's debits.",
)


def load_wallet(path: str | None) -> Wallet | None:
    from raftos.ledger.wallet import Wallet

    return None if path is None else Wallet.load(path)


def post(run: Invocation, id: str | None, send: Callable[[BlockingLedger, str], Receipt]) -> None:
    """Send a request under the given id or a new one, and print its receipt."""
    from raftos.client.ledger import new_id, repeatable
    from raftos.state.domains.ledger import HoldReceipt

    used = new_id() if id is None else id
    with repeatable(used), run.client() as client:
        receipt = send(client.ledger, used)
    if isinstance(receipt, HoldReceipt) and receipt.ended:
        run.output.warn(f"the hold {used} has ended and reserves nothing; a new hold needs another id")
    text = f"{used}: {'already ' if receipt.repeated else ''}in block {receipt.height}"
    run.output.data({"id": used, **msgspec.structs.asdict(receipt)}, lambda: text)


def print_accounts(accounts: Sequence[Account]) -> None:
    numbers = [Column(title, number=True) for title in ("BALANCE", "HELD", "FLOOR", "AVAILABLE")]
    rows = [
        [a.name, a.balance, a.held, a.floor, a.available, a.unit, a.principal, _kind(a)] for a in accounts
    ]
    print_table([Column("ACCOUNT"), *numbers, *map(Column, ("UNIT", "OWNER", "KIND"))], rows)


def _kind(account: Account) -> str:
    return "contract" if account.contract else "wallet" if account.key else "plain"
