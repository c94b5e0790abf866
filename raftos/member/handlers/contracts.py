"""The handlers of `rpc/contracts.py`: run the script, then propose what it decided."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from raftos.errors import Conflict, InvalidInput, NotFound, TooLarge, Unavailable
from raftos.ledger.sandbox import Outcome, evaluate
from raftos.member.auth.ownership import origin_of
from raftos.member.auth.signatures import check_signatures
from raftos.member.member import Member
from raftos.rpc import contracts as rpc
from raftos.rpc.base import MEMBER, Identity
from raftos.state.command import Command
from raftos.state.domains import ledger
from raftos.state.domains.access.names import holder_name
from raftos.state.domains.ledger import records
from raftos.state.domains.ledger.contracts import RecordCall, StoreContract
from raftos.state.limits import check_name, check_text, shown

MAX_PROCESSES = 2

_FUNCTION = re.compile(r"(?!init\Z)[A-Za-z][A-Za-z0-9_]{0,63}")


def _json(value: object) -> str:
    return msgspec.json.encode(value, order="sorted").decode()


class ContractService:
    """Deploys and calls ledger contracts.

    A principal runs one script at a time, so that a slow contract delays only its caller.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._processes = asyncio.Semaphore(MAX_PROCESSES)
        self._callers: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.served = (rpc.DEPLOY.by(self.deploy), rpc.CALL.by(self.call))

    async def deploy(self, request: rpc.DeployContract, who: Identity, deadline: float) -> ledger.Account:
        """Run a new contract's `init`, and store the contract with its account."""
        account = ledger.OpenAccount(request.name, request.unit, origin=origin_of(who))
        account.validate()
        check_text("script", request.source, rpc.MAX_SOURCE_BYTES, layout=True)
        async with self._turn(who, deadline):
            try:
                outcome = await self._evaluate(
                    ledger.Contract(request.name, request.source, "{}", 0, 0), "init", request.args, who
                )
            except Conflict as error:
                raise InvalidInput(error.message) from None
        if outcome.pay:
            raise InvalidInput("`init` cannot pay: a new contract has no funds")
        state = _json(outcome.state or {})
        try:
            return msgspec.convert(
                await self._commit(StoreContract(account, request.source, state), deadline), ledger.Account
            )
        except Conflict:
            with suppress(NotFound):  # A retry finds the contract that its first attempt made.
                stored = await self._member.query_one(MEMBER, ledger.GetContract(request.name), deadline)
                found: ledger.Account = await self._member.query_one(
                    MEMBER, ledger.GetAccount(request.name), deadline
                )
                if (stored.source, stored.state, found.unit, found.principal) == (
                    request.source,
                    state,
                    request.unit,
                    who.principal,
                ):
                    return found
            raise

    async def call(self, request: rpc.CallContract, who: Identity, deadline: float) -> ledger.Receipt:
        """Run a contract's function, and commit its new state and payouts.

        If another call has changed the contract meanwhile, the function runs again.
        """
        name = request.name
        payment = request.payment
        if not _FUNCTION.fullmatch(request.function):
            raise InvalidInput(f"{shown(request.function)} is not a function that can be called")
        check_name("id", request.id, ledger.MAX_ID_BYTES)
        if payment is not None:
            payment.validate()
            if payment.credit != name:
                raise InvalidInput(f"the payment must credit the contract {shown(name)}")
            await check_signatures([payment])
        unit = (await self._member.query_one(MEMBER, ledger.GetAccount(name), deadline)).unit
        memo = f"{request.function} {sha256(_json([request.args, payment]).encode()).hexdigest()}"
        entry = ledger.LedgerEntry(
            kind="call",
            id=f"{self._caller(who)} {request.id}",
            debit=name,
            credit=name,
            amount=0,
            unit=unit,
            memo=memo,
        )
        async with self._turn(who, deadline):
            contract = await self._member.query_one(MEMBER, ledger.GetContract(name), deadline)
            while (receipt := self._member.read_now(lambda db: records.repeated(db, entry))) is None:
                outcome = await self._evaluate(contract, request.function, request.args, who, payment)
                state = contract.state if outcome.state is None else _json(outcome.state)
                payouts = tuple((account, amount) for account, amount in outcome.pay.items() if amount)
                command = RecordCall(
                    call=entry,
                    version=contract.version,
                    state=state,
                    payment=payment,
                    payouts=payouts,
                    caller=origin_of(who),
                )
                try:
                    return msgspec.convert(await self._commit(command, deadline), ledger.Receipt)
                except Conflict:
                    contract = await self._member.query_one(MEMBER, ledger.GetContract(name), deadline)
                    if contract.version == command.version:
                        raise
        return receipt

    def _caller(self, who: Identity) -> str:
        """Return the name under which the ledger knows the caller."""
        return self._member.read_now(lambda db: holder_name(db, who.principal))

    @asynccontextmanager
    async def _turn(self, who: Identity, deadline: float) -> AsyncIterator[None]:
        """Hold the caller's lock and one script process during the block. Raises Unavailable."""
        lock = self._callers.setdefault(who.principal, asyncio.Lock())
        try:
            async with asyncio.timeout(deadline - time.monotonic()) as waiting, lock, self._processes:
                waiting.reschedule(None)  # The script and the commit have their own limits.
                yield
        except TimeoutError:
            raise Unavailable("this member is busy with other contract calls; retry") from None

    async def _evaluate(
        self,
        contract: ledger.Contract,
        function: str,
        args: dict[str, Any],
        who: Identity,
        payment: ledger.Transfer | None = None,
    ) -> Outcome:
        """Run one function of a contract's script, and return its outcome. Raises TooLarge."""
        if len(_json(args).encode()) > rpc.MAX_ARGUMENTS_BYTES:
            raise TooLarge(f"the arguments may have {rpc.MAX_ARGUMENTS_BYTES} bytes as JSON")
        paid = payment.amount if payment else 0
        context = {
            "caller": self._caller(who),
            "args": args,
            "state": msgspec.Raw(contract.state),
            "payer": payment.debit if payment else None,
            "paid": paid,
            "balance": contract.balance + paid,
            "time_ms": self._member.consensus.cluster_time_ms() + self._member.machine.ahead_ms,
        }
        return await evaluate(contract.source, function, context)

    async def _commit(self, command: Command, deadline: float) -> Any:
        outcome = await self._member.submit_own(command, deadline)
        return msgspec.msgpack.decode(outcome)["ok"]
