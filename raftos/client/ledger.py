"""Accounts, transfers and contracts: `client.ledger`.

    client.ledger.open("mint", floor=-1_000_000)
    client.ledger.open("lab")
    client.ledger.transfer("mint", "lab", 500, id="grant-2027")

Give a transfer an `id` of your own to repeat it safely at any later time. After `OutcomeUnknown`, repeat a
transfer or a call with the error's `id`.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from raftos.client import atomic_file
from raftos.client.arguments import Duration, normalized, seconds
from raftos.client.blocking import Blocking, blocking, blocking_pages
from raftos.client.core import Core
from raftos.errors import Conflict, InvalidInput, OutcomeUnknown
from raftos.ledger.wallet import Wallet as Wallet
from raftos.rpc import contracts
from raftos.state.command import MAX_ROWS
from raftos.state.domains import ledger
from raftos.state.domains.ledger import (
    DEFAULT_HOLD_MS,
    DEFAULT_UNIT,
    EXPORT_FORMAT,
    Account,
    ExportHeader,
    HoldReceipt,
    LedgerHead,
    Posting,
    Receipt,
)
from raftos.state.domains.ledger import Transfer as Transfer


def new_id() -> str:
    """Return a unique id. It begins with the time, which keeps the members' index compact."""
    return f"{time.time_ns() // 1_000_000:012x}{os.urandom(8).hex()}"


@contextmanager
def repeatable(id: str) -> Iterator[None]:
    """Add the id that makes a repetition safe to an OutcomeUnknown."""
    try:
        yield
    except OutcomeUnknown as error:
        if error.id is None:
            error.id = id
            error.message = f"{error.message}; it is safe to repeat with the id {id}"
            error.args = (error.message,)
        raise


def _arguments(args: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the arguments of a contract's function. Raises InvalidInput."""
    arguments = dict(args or {})
    try:
        msgspec.msgpack.encode(arguments)
    except OverflowError:
        raise InvalidInput("an integer in the arguments exceeds 64 bits; pass it as a JSON string") from None
    except (TypeError, UnicodeError, RecursionError) as error:
        raise InvalidInput(f"the arguments must be JSON values: {error}") from None
    return arguments


@normalized
class AsyncLedger:
    """`client.ledger`: double-entry accounts in a verifiable hash chain."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._anchors: dict[str, str] = {}

    async def open(
        self,
        name: str,
        *,
        unit: str = DEFAULT_UNIT,
        floor: int = 0,
        key: str | None = None,
        owner: str | None = None,
    ) -> Account:
        """Open an account. With `key`, a wallet's `public_key`, that wallet must sign each debit.

        Only admins may give a negative `floor` or an `owner`. Raises Conflict (it exists), Denied.
        """
        return await self._core.command(ledger.OpenAccount(name, unit, floor, key, owner), Account)

    async def chown(self, name: str, owner: str) -> Account:
        """Give an account to a user or to `token:ID`; for admins. Raises NotFound, Denied."""
        return await self._core.command(ledger.ChownAccount(name, owner), Account)

    async def transfer(
        self,
        debit: str,
        credit: str,
        amount: int,
        *,
        id: str | None = None,
        memo: str = "",
        wallet: Wallet | None = None,
    ) -> Receipt:
        """Move an amount. Raises Conflict (overdraft, reused id), InvalidInput, NotFound, Denied."""
        transfer = Transfer(debit, credit, amount, new_id() if id is None else id, memo)
        with repeatable(transfer.id):
            return await self._core.command(
                ledger.PostTransfers((await self._signed(transfer, wallet),)), Receipt
            )

    async def transfer_all(self, transfers: Sequence[Transfer], *, wallets: Sequence[Wallet] = ()) -> Receipt:
        """Post up to 100 transfers in order: all, or none. Each wallet signs for its accounts.

        Raises like `transfer`.
        """
        ledger.PostTransfers(tuple(transfers)).validate()
        by_key = {wallet.public_key: wallet for wallet in wallets}
        debited = {each.debit for each in transfers if wallets}
        signers = {name: by_key.get((await self.balance(name)).key or "") for name in debited}
        signed = [await self._signed(each, signers.get(each.debit)) for each in transfers]
        return await self._core.command(ledger.PostTransfers(tuple(signed)), Receipt)

    async def hold(
        self,
        debit: str,
        credit: str,
        amount: int,
        *,
        id: str,
        memo: str = "",
        timeout_s: Duration = DEFAULT_HOLD_MS / 1000,
        wallet: Wallet | None = None,
    ) -> HoldReceipt:
        """Reserve an amount until `settle`, `release` or the timeout.

        Repeating a settled hold returns its receipt with `ended`. Raises like `transfer`, and Conflict if the
        hold with this id was released or has timed out.
        """
        timeout_ms = round(seconds("timeout_s", timeout_s) * 1000)
        transfer = await self._signed(Transfer(debit, credit, amount, id, memo), wallet, timeout_ms)
        return await self._core.command(ledger.PlaceHold(transfer, timeout_ms), HoldReceipt)

    async def _signed(self, transfer: Transfer, wallet: Wallet | None, timeout_ms: int = 0) -> Transfer:
        """Return the transfer with the wallet's signature, or unchanged without a wallet."""
        if wallet is None:
            return transfer
        transfer.validate()
        if transfer.debit not in self._anchors:
            self._anchors[transfer.debit] = (await self.balance(transfer.debit)).anchor
        return wallet.sign(transfer, self._anchors[transfer.debit], timeout_ms)

    async def settle(self, debit: str, id: str, amount: int | None = None) -> Receipt:
        """Transfer a held amount or part of it, and release the rest. Raises NotFound, Conflict, Denied."""
        return await self._core.command(ledger.SettleHold(debit, id, amount), Receipt)

    async def release(self, debit: str, id: str) -> Receipt:
        """Release a hold. Raises NotFound, Conflict (it was settled), Denied."""
        return await self._core.command(ledger.ReleaseHold(debit, id), Receipt)

    async def balance(self, name: str, *, stale: bool = False) -> Account:
        """Read an account with its balance. Raises NotFound."""
        return await self._core.query(ledger.GetAccount(name), Account, stale=stale)

    async def accounts(self) -> Sequence[Account]:
        """List all accounts by name. Each 1,000 are read at one moment."""
        found: list[Account] = []
        while True:
            page = await self._core.query(
                ledger.ListAccounts(found[-1].name if found else ""), ledger.Accounts
            )
            found += page.items
            if len(page.items) < MAX_ROWS:
                return found

    async def history_pages(self, name: str) -> AsyncIterator[Sequence[Posting]]:
        """Yield the entries of an account, newest first, in batches. Raises NotFound."""
        cursor = None
        while True:
            page = await self._core.query(ledger.GetHistory(name, MAX_ROWS, cursor), ledger.Postings)
            yield page.items
            if (cursor := page.cursor) is None:
                return

    async def history(self, name: str) -> AsyncIterator[Posting]:
        """Yield the entries of an account, newest first. Raises NotFound."""
        async for page in self.history_pages(name):
            for posting in page:
                yield posting

    async def head(self) -> LedgerHead:
        """Read the height and hash of the latest block."""
        return await self._core.query(ledger.GetHead(), LedgerHead)

    async def export_pages(self, head: LedgerHead) -> AsyncIterator[Sequence[bytes]]:
        """Yield the lines of an export up to `head`, in batches. Raises Conflict after a restore."""
        yield [msgspec.json.encode(ExportHeader(EXPORT_FORMAT, head.height, head.hash)) + b"\n"]
        height = 0
        while height < head.height:
            blocks = (await self._core.query(ledger.ListBlocks(height), ledger.Blocks)).items[
                : head.height - height
            ]
            height += len(blocks)
            if not blocks or (height == head.height and blocks[-1].hash != head.hash):
                raise Conflict(f"the ledger no longer has block {head.height}; was the cluster restored?")
            yield [msgspec.json.encode(block) + b"\n" for block in blocks]

    async def export_lines(self, head: LedgerHead) -> AsyncIterator[bytes]:
        """Yield the lines of an export up to `head`. Raises Conflict after a restore."""
        async for lines in self.export_pages(head):
            for line in lines:
                yield line

    async def export(self, path: str | Path) -> LedgerHead:
        """Write all blocks to a file, whole or not at all, for `raftos.ledger.verify`. Raises OSError."""
        head = await self.head()
        target = atomic_file.place_of(Path(path))
        with atomic_file.begun(target) as file:
            async for lines in self.export_pages(head):
                file.writelines(lines)
            await asyncio.to_thread(atomic_file.sync, file, target)
            atomic_file.put_in_place(file, target)
        await asyncio.to_thread(atomic_file.sync_folder, target)
        return head

    async def deploy(
        self, name: str, source: str, args: Mapping[str, Any] | None = None, *, unit: str = DEFAULT_UNIT
    ) -> Account:
        """Open an account that a Starlark script governs. Raises InvalidInput, Conflict, NotEnabled."""
        return await self._core.ask(
            contracts.DEPLOY, contracts.DeployContract(name, source, unit, _arguments(args))
        )

    async def call(
        self,
        name: str,
        function: str,
        args: Mapping[str, Any] | None = None,
        *,
        id: str | None = None,
        pay: tuple[str, int] | None = None,
        wallet: Wallet | None = None,
    ) -> Receipt:
        """Call a contract, paying it `(account, amount)`. Raises Conflict if refused, or as `transfer`."""
        call_id = new_id() if id is None else id
        payment = None if pay is None else await self._signed(Transfer(pay[0], name, pay[1], call_id), wallet)
        if payment is not None:
            payment.validate()
        with repeatable(call_id):
            return await self._core.ask(
                contracts.CALL, contracts.CallContract(name, function, call_id, _arguments(args), payment)
            )

    async def contract(self, name: str) -> ledger.Contract:
        """Read the script and state of a contract. Raises NotFound."""
        return await self._core.query(ledger.GetContract(name), ledger.Contract)


class BlockingLedger(Blocking):
    """`client.ledger`: double-entry accounts in a verifiable hash chain."""

    open = blocking(AsyncLedger.open)
    chown = blocking(AsyncLedger.chown)
    transfer = blocking(AsyncLedger.transfer)
    transfer_all = blocking(AsyncLedger.transfer_all)
    hold = blocking(AsyncLedger.hold)
    settle = blocking(AsyncLedger.settle)
    release = blocking(AsyncLedger.release)
    balance = blocking(AsyncLedger.balance)
    accounts = blocking(AsyncLedger.accounts)
    history = blocking_pages(AsyncLedger.history_pages)
    head = blocking(AsyncLedger.head)
    export_lines = blocking_pages(AsyncLedger.export_pages)
    export = blocking(AsyncLedger.export)
    deploy = blocking(AsyncLedger.deploy)
    call = blocking(AsyncLedger.call)
    contract = blocking(AsyncLedger.contract)
