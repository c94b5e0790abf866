"""`raftos ledger`: transfers, holds, history, and the export and its verification."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, BinaryIO

import click
import msgspec

from raftos.common.textinput import name_of, read_lines, read_text
from raftos.errors import UNDECODABLE, InvalidInput
from raftos_cli.common.base import Duration, Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.documents import decode_document
from raftos_cli.common.lists import Limited, limit_for, limit_option, print_rows, print_values
from raftos_cli.common.output import Column
from raftos_cli.common.signals import unwind_on_termination
from raftos_cli.common.words import FreeText
from raftos_cli.ledger import accounts, contracts
from raftos_cli.ledger.common import id_option, load_wallet, post, print_accounts, wallet_option

if TYPE_CHECKING:
    from raftos.state.domains.ledger import Posting, Transfer

MAX_GROUP_BYTES = 1 << 20
SHOWN_ENTRIES = 50
"""About a screenful."""

ledger = Group(
    "ledger",
    help="Keep accounts in a verifiable double-entry ledger.",
    examples="""
        raftos ledger account create lab
        raftos ledger transfer mint lab 500 --id grant-2027
        raftos ledger export | raftos ledger verify -
    """,
)
for _group in (accounts.account, accounts.wallet, contracts.contract):
    ledger.add_command(_group)

memo_option = click.option(
    "--memo", type=FreeText(), default="", metavar="TEXT", help="A note of up to 256 bytes."
)


def _read_group(file: BinaryIO, text: str, group_id: str, memo: str) -> list[Transfer]:
    """Parse JSON lines into an atomic group of transfers. Raises InvalidInput with the line."""
    from raftos.state.domains.ledger import Transfer

    transfers: list[Transfer] = []
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            place = f"{name_of(file)}, line {number}"
            fields = decode_document(line, dict, place)
            try:
                if isinstance(fields.get("amount"), float):
                    # Read the digits again: a float would round 1.00000000000000001 to a whole number.
                    exact = msgspec.json.Decoder(float_hook=Decimal).decode(line)["amount"]
                    fields["amount"] = int(exact) if exact == int(exact) else fields["amount"]
                defaults = {"id": f"{group_id}/{len(transfers) + 1}", "memo": memo}
                transfers.append(msgspec.convert(defaults | fields, Transfer))
                transfers[-1].validate()
            except (InvalidInput, *UNDECODABLE) as error:
                raise InvalidInput(f"{place}: {error}") from None
    return transfers


@ledger.command(
    "transfer",
    examples="""
        raftos ledger transfer lab shop 25 --id order-17 --memo "two cables"
        raftos ledger transfer --file payroll.jsonl --id payroll-01
    """,
)
@click.argument("debit", metavar="[FROM]", type=Text(), required=False)
@click.argument("credit", metavar="[TO]", type=Text(), required=False)
@click.argument("amount", type=WholeNumber(1), required=False)
@click.option(
    "-f", "--file", type=click.File("rb"), help="An atomic group: JSON lines of debit, credit, amount."
)
@id_option
@memo_option
@wallet_option
@pass_invocation
def transfer(
    run: Invocation,
    debit: str | None,
    credit: str,
    amount: int | None,
    file: BinaryIO | None,
    id: str | None,
    memo: str,
    wallet: str | None,
) -> None:
    """Move AMOUNT between two accounts. Exits 4 for an overdraft or a reused id."""
    signer = load_wallet(wallet)
    if file is not None and debit is None:
        text = read_text(file, MAX_GROUP_BYTES)
        wallets = [signer] if signer else []
        post(
            run,
            id,
            lambda book, used: book.transfer_all(_read_group(file, text, used, memo), wallets=wallets),
        )
    elif file is None and debit is not None and amount is not None:
        post(
            run,
            id,
            lambda book, used: book.transfer(debit, credit, amount, id=used, memo=memo, wallet=signer),
        )
    else:
        raise InvalidInput("give either FROM TO AMOUNT, or --file")


@ledger.command("hold", examples="raftos ledger hold lab shop 100 --id order-18 --for 1h")
@click.argument("debit", metavar="FROM", type=Text())
@click.argument("credit", metavar="TO", type=Text())
@click.argument("amount", type=WholeNumber(1))
@click.option("--for", "timeout_s", type=Duration(), default="24h", help="Release it then.  [default: 24h]")
@id_option
@memo_option
@wallet_option
@pass_invocation
def hold(run: Invocation, /, id: str | None, wallet: str | None, **fields: Any) -> None:
    """Reserve AMOUNT for a transfer that is settled later."""
    post(run, id, lambda book, used: book.hold(id=used, wallet=load_wallet(wallet), **fields))


@ledger.command("settle", examples="raftos ledger settle lab order-18 --amount 80")
@click.argument("debit", metavar="FROM", type=Text())
@click.argument("id", type=Text())
@click.option("--amount", type=WholeNumber(1), metavar="N", help="Transfer only N, and release the rest.")
@pass_invocation
def settle(run: Invocation, debit: str, id: str, amount: int | None) -> None:
    """Turn the hold ID on the account FROM into a transfer."""
    post(run, id, lambda book, used: book.settle(debit, used, amount))


@ledger.command("release", examples="raftos ledger release lab order-18")
@click.argument("debit", metavar="FROM", type=Text())
@click.argument("id", type=Text())
@pass_invocation
def release(run: Invocation, debit: str, id: str) -> None:
    """Release the hold ID on the account FROM."""
    post(run, id, lambda book, used: book.release(debit, used))


@ledger.command("balance", examples="raftos ledger balance lab")
@click.argument("name", type=Text())
@pass_invocation
def balance(run: Invocation, name: str) -> None:
    """Show the balance of an account."""
    with run.client() as client:
        found = client.ledger.balance(name)
    run.output.data(found, lambda: print_accounts([found]))


def _row(name: str, posting: Posting) -> list[Any]:
    """Return a posting's row in the history of the account `name`."""
    entry = posting.entry
    time = datetime.fromtimestamp(posting.time_ms / 1000, UTC).astimezone()
    other = next((each for each in (entry.debit, entry.credit) if each != name), None)
    amount = f"{posting.change:+}" if posting.change else f"({entry.amount})" if other else None
    return [
        posting.height,
        f"{time:%Y-%m-%d %H:%M}",
        entry.kind,
        other,
        amount,
        posting.balance,
        entry.id or None,
        entry.memo or None,
    ]


def _open_holds(name: str, newest_first: Iterable[Posting]) -> Iterator[Posting]:
    """Yield the holds on the account `name` that are neither settled nor released."""
    ended = set()
    for posting in newest_first:
        entry = posting.entry
        if entry.debit == name and entry.kind in {"settle", "release"}:
            ended.add(entry.id)
        elif entry.debit == name and entry.kind == "hold" and entry.id not in ended:
            yield posting


@ledger.command("history", examples="raftos ledger history lab -o jsonl")
@click.argument("name", type=Text())
@limit_option("entries", on_terminal=SHOWN_ENTRIES)
@click.option("--held", is_flag=True, help="Only the open holds on this account.")
@pass_invocation
def history(run: Invocation, name: str, limit: int | None, held: bool = False) -> None:
    """List the entries of an account, newest first."""
    limit = limit_for(run.output, limit, on_terminal=SHOWN_ENTRIES)
    with run.client() as client:
        postings = client.ledger.history(name)
        found = Limited(_open_holds(name, postings) if held else postings, limit)
        if run.format == "table":
            titles = ("BLOCK", "TIME", "KIND", "ACCOUNT", "AMOUNT", "BALANCE", "ID", "MEMO")
            columns = [Column(title, number=title in {"BLOCK", "AMOUNT", "BALANCE"}) for title in titles]
            print_rows(columns, (_row(name, each) for each in found))
        elif run.format == "name":
            print_values(run.output, (each.entry.id for each in found if each.entry.id))
        else:
            print_values(run.output, found)
    if found.is_cut:
        run.output.warn(f"older entries are not shown; raise --limit above {limit}")


@ledger.command("head", examples="raftos ledger head >> heads.txt")
@pass_invocation
def head(run: Invocation) -> None:
    """Print the latest block as HEIGHT:HASH, for `verify --head`."""
    with run.client() as client:
        found = client.ledger.head()
    text = f"{found.height}:{found.hash}"
    run.output.record(found, text, lambda: text)


@ledger.command("export", examples="raftos ledger export ledger.jsonl")
@click.argument("file", type=click.Path(allow_dash=True), default="-")
@pass_invocation
@unwind_on_termination()
def export(run: Invocation, file: str) -> None:
    """Write all blocks as JSON lines to FILE, or to stdout."""
    with run.client() as client:
        if file == "-":
            sys.stdout.buffer.writelines(client.ledger.export_lines(client.ledger.head()))
            sys.stdout.buffer.flush()
            return
        last = client.ledger.export(file)
    run.output.record(last, file, lambda: f"{last.height}:{last.hash}")


@ledger.command("verify", examples="raftos ledger verify ledger.jsonl")
@click.argument("file", type=click.File("rb"))
@click.option("--head", metavar="HEIGHT:HASH", help="An earlier `ledger head` that the export must contain.")
@pass_invocation
def verify(run: Invocation, file: BinaryIO, head: str | None) -> None:
    """Verify an export offline. Exits 1, naming the first invalid block."""
    from raftos.ledger.verify import MAX_LINE_BYTES, verify_lines
    from raftos.state.domains.ledger import LedgerHead

    parts = re.fullmatch(r"([0-9]{1,16}):([0-9a-f]{64})", (head or "").strip())
    if head is not None and parts is None:
        raise InvalidInput("write --head as HEIGHT:HASH, as `raftos ledger head` prints it")
    done = verify_lines(
        read_lines(file, MAX_LINE_BYTES), LedgerHead(int(parts[1]), parts[2]) if parts else None
    )
    last = f"{done.height}:{done.hash}"
    run.output.record(
        done, last, lambda: f"valid: {done.entries} entries, {done.signatures} signed, up to {last}"
    )
    if done.unchecked_payouts:
        run.output.warn(
            f"unchecked payouts: {done.unchecked_payouts}. They are within their contracts' balances, but an "
            "export lacks the scripts that decided them."
        )
