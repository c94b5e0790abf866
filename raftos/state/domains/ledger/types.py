"""The ledger: double-entry accounts with integer amounts, in a hash chain that anyone can verify.

Every transfer debits one account and credits another of the same unit, so each unit sums to 0. Only its owner
can debit an account, and never below its floor. An id is unique per debited account forever: sending it again
returns the first result, or `conflict` if the contents differ. Nothing is ever deleted.
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import LEDGER_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.domains.access import OriginField
from raftos.state.domains.ledger.blocks import Block, LedgerEntry
from raftos.state.limits import MAX_INTEGER, check_count, check_name, check_number, check_text, shown

ACCOUNTS = "ledger.accounts"
ENTRIES = "ledger.entries"
MAX_ACCOUNTS = 100_000
MAX_ENTRIES = 5_000_000
MAX_GROUP = 100
MAX_ID_BYTES = 128
MAX_MEMO_BYTES = 256
MAX_HOLD_MS = 10 * 365 * 86_400_000
DEFAULT_HOLD_MS = 86_400_000
DEFAULT_UNIT = "credits"

_NAME = re.compile("[A-Za-z0-9][A-Za-z0-9._/@-]{0,63}")
_HEX = re.compile("[0-9a-f]+")

AccountName = Annotated[str, described("The account's name.", minLength=1, maxLength=64, examples=["lab"])]
TransferId = Annotated[str, described("Unique per debited account.", minLength=1, maxLength=MAX_ID_BYTES)]
Limit = Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)]


def check_account(name: str, what: str = "account name") -> None:
    if not _NAME.fullmatch(name):
        raise InvalidInput(
            f"{shown(name)} is not a valid {what}; use up to 64 ASCII letters, digits and ._/@-, starting "
            "with a letter or digit"
        )


def _check_hex(what: str, text: str, digits: int) -> None:
    if len(text) != digits or not _HEX.fullmatch(text):
        raise InvalidInput(f"the {what} must be {digits} lower-case hexadecimal digits")


class Signature(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An Ed25519 signature, with the debited account's public key and anchor; all in hex."""

    key: str
    anchor: str
    value: str


class Transfer(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True):
    """An amount that moves from `debit` to `credit`."""

    debit: AccountName
    credit: Annotated[str, described("The account that receives it.", examples=["shop"])]
    amount: Annotated[int, described("In the accounts' unit.", minimum=1, maximum=MAX_INTEGER)]
    id: TransferId
    memo: str = ""
    signature: Signature | None = None

    def validate(self) -> None:
        check_account(self.debit)
        check_account(self.credit)
        if self.debit == self.credit:
            raise InvalidInput("a transfer needs two different accounts")
        check_number("amount", self.amount, 1)
        check_name("id", self.id, MAX_ID_BYTES)
        if self.memo:
            check_text("memo", self.memo, MAX_MEMO_BYTES)
        if self.signature is not None:
            _check_hex("public key", self.signature.key, 64)
            _check_hex("anchor", self.signature.anchor, 64)
            _check_hex("signature", self.signature.value, 128)

    def entry(self, unit: str = "", timeout_ms: int = 0) -> LedgerEntry:
        """Build the ledger entry: a hold if `timeout_ms` is set, otherwise a transfer."""
        kind = "hold" if timeout_ms else "transfer"
        proof = self.signature.value if self.signature else ""
        return LedgerEntry(
            kind=kind,
            id=self.id,
            debit=self.debit,
            credit=self.credit,
            amount=self.amount,
            unit=unit,
            memo=self.memo,
            timeout_ms=timeout_ms,
            proof=proof,
        )


class OpenAccount(Command, frozen=True, tag="ledger.open"):
    """Open an account with the balance 0. Rejected with `conflict` if the name is taken."""

    since: ClassVar[int] = LEDGER_SINCE

    name: AccountName
    unit: Annotated[str, described("What its amounts count.")] = DEFAULT_UNIT
    floor: Annotated[int, described("The lowest balance that a debit may leave. Negative: admins only.")] = 0
    key: Annotated[str | None, described("An Ed25519 public key in hex that must sign each debit.")] = None
    principal: Annotated[str | None, described("For admins: the owner, if not the caller.")] = None
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_account(self.name)
        check_account(self.unit, "unit")
        check_number("floor", self.floor, -MAX_INTEGER)
        if self.key is not None:
            _check_hex("public key", self.key, 64)
        if self.principal is not None:
            check_name("owner", self.principal, MAX_ID_BYTES)


class ChownAccount(Command, frozen=True, tag="ledger.chown"):
    """Give an account to another principal. Its key or contract stays."""

    since: ClassVar[int] = LEDGER_SINCE

    name: AccountName
    principal: Annotated[str, described("A user name, `user:NAME`, `token:ID` or `cluster`.", minLength=1)]

    def validate(self) -> None:
        check_account(self.name)
        check_name("owner", self.principal, MAX_ID_BYTES)


class PostTransfers(Command, frozen=True, tag="ledger.transfer"):
    """Post transfers in order: all of them, or none.

    Rejected with `conflict` for an overdraft or a reused id, `invalid` for mixed units, and `denied` for
    another owner's account or a wrong signature.
    """

    since: ClassVar[int] = LEDGER_SINCE

    transfers: Annotated[tuple[Transfer, ...], described("The transfers.", minItems=1, maxItems=MAX_GROUP)]
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        count = len(self.transfers)
        check_count("transfers", count, 1, MAX_GROUP)
        for transfer in self.transfers:
            transfer.validate()
        if count > 1 and len({(each.debit, each.id) for each in self.transfers}) < count:
            raise InvalidInput("two transfers from one account have the same id")


class PlaceHold(Command, frozen=True, tag="ledger.hold"):
    """Reserve the amount of a transfer until it is settled, released or times out."""

    since: ClassVar[int] = LEDGER_SINCE

    transfer: Annotated[Transfer, described("The largest transfer that can settle it.")]
    timeout_ms: Annotated[int, described("When it is released automatically.", minimum=1)] = DEFAULT_HOLD_MS
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        self.transfer.validate()
        check_number("timeout_ms", self.timeout_ms, 1, MAX_HOLD_MS)


class HoldCommand(Command, frozen=True):
    """The base of the commands that end a hold."""

    since: ClassVar[int] = LEDGER_SINCE

    debit: AccountName
    id: TransferId

    def validate(self) -> None:
        check_account(self.debit)
        check_name("id", self.id, MAX_ID_BYTES)


class SettleHold(HoldCommand, frozen=True, tag="ledger.settle"):
    """Transfer a held amount or part of it, and release the rest; for the owner of either account."""

    amount: Annotated[int | None, described("By default all of it.", minimum=1)] = None
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        if self.amount is not None:
            check_number("amount", self.amount, 1)


class ReleaseHold(HoldCommand, frozen=True, tag="ledger.release"):
    """Release a hold; for the owner of either account."""

    origin: OriginField = msgspec.UNSET


class ExpireHold(HoldCommand, frozen=True, tag="ledger.expire"):
    """Release a hold that has timed out."""

    internal: ClassVar[bool] = True


class LedgerQuery(Query, frozen=True):
    """The base of the queries of this domain."""

    min_level: ClassVar[int] = LEDGER_SINCE


class GetAccount(LedgerQuery, frozen=True, tag="ledger.balance"):
    """An account with its balance. `not_found` if there is none."""

    point: ClassVar[bool] = True

    name: AccountName

    def validate(self) -> None:
        check_account(self.name)


class GetContract(GetAccount, frozen=True, tag="ledger.contract"):
    """The script and state of a contract. `not_found` if the account has none."""


class ListAccounts(LedgerQuery, frozen=True, tag="ledger.accounts"):
    """Accounts by name, a page at a time."""

    after: Annotated[str, described("The last name of the previous page.")] = ""
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_number("limit", self.limit, 1, MAX_ROWS)


class GetHistory(LedgerQuery, frozen=True, tag="ledger.history"):
    """The entries of an account, newest first, a page at a time."""

    name: AccountName
    limit: Limit = 100
    cursor: Annotated[int | None, described("The `cursor` of the previous page.", minimum=1)] = None

    def validate(self) -> None:
        check_account(self.name)
        check_number("limit", self.limit, 1, MAX_ROWS)
        check_number("cursor", self.cursor or 0, 0)


class GetHead(LedgerQuery, frozen=True, tag="ledger.head"):
    """The height and hash of the latest block."""

    point: ClassVar[bool] = True


class ListBlocks(LedgerQuery, frozen=True, tag="ledger.blocks"):
    """Blocks in order, with up to 1,000 entries together."""

    after: Annotated[int, described("The height of the last block already read.", minimum=0)] = 0

    def validate(self) -> None:
        check_number("after", self.after, 0)


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """The block with the entries. `repeated`: an earlier request wrote them."""

    height: int
    hash: str
    repeated: bool = False


class HoldReceipt(Receipt, frozen=True, gc=False):
    """A hold's receipt. `ended`: a repeated hold was settled, so it reserves nothing any more."""

    ended: bool = False


class LedgerHead(msgspec.Struct, frozen=True):
    height: int
    hash: str


class Account(msgspec.Struct, frozen=True):
    """An account. `available` is the balance above the floor, less holds and accrued usage charges."""

    name: str
    unit: str
    principal: str
    balance: int
    held: int
    accrued: int
    floor: int
    available: int
    key: str | None
    contract: Annotated[str | None, described("The SHA-256 of the script that governs it.")]
    anchor: Annotated[str, described("The hash of the block that opened it; part of each signature.")]


class Accounts(msgspec.Struct, frozen=True):
    items: list[Account]


class Contract(msgspec.Struct, frozen=True):
    name: str
    source: str
    state: Annotated[str, described("As JSON.")]
    balance: int
    version: int


class Posting(msgspec.Struct, frozen=True):
    """An entry as one of its accounts sees it."""

    height: int
    time_ms: int
    entry: LedgerEntry
    change: int
    balance: Annotated[int, described("After this entry.")]


class Postings(msgspec.Struct, frozen=True):
    items: list[Posting]
    cursor: int | None


class Blocks(msgspec.Struct, frozen=True):
    items: list[Block]


class AccountChanged(Event, frozen=True, tag="ledger.changed"):
    """A block has entries for this account."""

    name: Annotated[str, described("The account.")]


ANSWERS: Answers = {
    OpenAccount: Account,
    ChownAccount: Account,
    PostTransfers: Receipt,
    PlaceHold: HoldReceipt,
    SettleHold: Receipt,
    ReleaseHold: Receipt,
    ExpireHold: Receipt,
    GetAccount: Account,
    GetContract: Contract,
    ListAccounts: Accounts,
    GetHistory: Postings,
    GetHead: LedgerHead,
    ListBlocks: Blocks,
}
