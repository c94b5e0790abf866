"""The ledger's transfers against puts of keys, and its listings against that of as many keys."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.harness.team import USER
from bench.survey.lab import IN_FLIGHT, Lab, concurrently
from bench.survey.timing import Stopwatch, expect

MINT = f"{USER}/mint"
"""A team has no accounts."""


def rows(lab: Lab) -> Iterator[Row]:
    ledger = lab.client.ledger
    ledger.open(MINT)
    lab.admin.ledger.open("bank", floor=-(10**9))
    lab.admin.ledger.transfer("bank", MINT, 10**9)
    few = lab.size(200)
    many = lab.size(5_000)
    accounts = []

    def open_account() -> str:
        accounts.append(f"{USER}/{lab.label()}")
        ledger.open(accounts[-1])
        return accounts[-1]

    def transfer(watch: Stopwatch) -> None:
        account = open_account()
        with watch:
            for _ in range(few):
                ledger.transfer(MINT, account, 1)
        expect(ledger.balance(account).balance, few)

    def transfer_concurrently(watch: Stopwatch) -> None:
        account = open_account()
        concurrently(watch, many, lambda client, _: client.ledger.transfer(MINT, account, 1))
        expect(ledger.balance(account).balance, many)

    yield lab.row(f"{few} transfers, against puts", transfer, lab.puts(few))
    what = f"{many:,} transfers, {IN_FLIGHT} in flight, against puts"
    yield lab.row(what, transfer_concurrently, lab.concurrent_puts(many))
    yield lab.row(
        f"`ledger history` of {many:,} entries, against `kv ls`",
        lab.prints(f"raftos ledger history {accounts[-1]}", "transfer", many),
        lab.prints(f"raftos kv ls {lab.store_keys(many)}", "key-", many),
    )
    # The number of rounds above varies, so both sides get the ledger's actual size.
    lab.admin.access.set_policy("auditor", read=["ledger:"])
    lab.admin.access.attach_policy("auditor", f"user:{USER}")
    blocks = ledger.head().height
    keys = lab.prints(f"raftos kv export - --format jsonl --prefix {lab.store_keys(blocks)}", "key-", blocks)

    def export(watch: Stopwatch) -> None:
        exported = lab.run("raftos ledger export", watch=watch)
        (lab.folder / "blocks.jsonl").write_bytes(exported)
        expect(len(exported.splitlines()[1:]), blocks)  # The first line is a header.

    yield lab.row("`ledger export`, against `kv export` of as many keys", export, keys)
    verify = lab.prints("raftos ledger verify blocks.jsonl -o json", ledger.head().hash)
    yield lab.row("`ledger verify`, against `ledger export`", verify, export)
