"""Contracts: Starlark scripts that govern ledger accounts. The receiving member runs them before the log."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import Conflict, LimitReached, NoQuorum, NoSpace, NotEnabled, NotFound, OutcomeUnknown
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.ledger import DEFAULT_UNIT, Account, AccountName, Receipt, Transfer

MAX_SOURCE_BYTES = 64 * 1024
MAX_ARGUMENTS_BYTES = 16 * 1024

Arguments = Annotated[dict[str, Any], described("The function's `args`.")]


class DeployContract(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Open an account that a script governs forever, and call the script's `init`."""

    name: AccountName
    source: Annotated[str, described("The Starlark script.", maxLength=MAX_SOURCE_BYTES)]
    unit: Annotated[str, described("The account's unit.")] = DEFAULT_UNIT
    args: Arguments = {}


class CallContract(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Call a function of a contract. Rejected with `conflict` if the script fails."""

    name: AccountName
    function: Annotated[str, described("Any but `init` and those that start with `_`.")]
    id: Annotated[str, described("Makes the call idempotent; unique per caller and contract.")]
    args: Arguments = {}
    payment: Annotated[Transfer | None, described("A transfer to the contract, atomic with the call.")] = None


_RAISES = (Conflict, LimitReached, NoQuorum, NoSpace, NotEnabled, NotFound, OutcomeUnknown)
DEPLOY = Verb(
    name="contracts.deploy", request=DeployContract, answer=Account, raises=_RAISES, attempt_timeout_s=9.0
)
CALL = Verb(
    name="contracts.call", request=CallContract, answer=Receipt, raises=_RAISES, attempt_timeout_s=9.0
)

VERBS = (DEPLOY, CALL)
