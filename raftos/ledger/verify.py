"""Verifies an export without a cluster: its hash chain, signatures, units, floors and holds.

It reads one block at a time. Memory grows with accounts and open holds; used ids go to a temporary file.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import msgspec

from raftos.common.textinput import read_lines
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError
from raftos.ledger.wallet import is_signed
from raftos.state.domains.ledger import (
    EXPORT_FORMAT,
    GENESIS,
    MOVING,
    Block,
    ExportHeader,
    LedgerEntry,
    LedgerHead,
    block_hash,
)

MAX_LINE_BYTES = 1 << 20

_decode_block = msgspec.json.Decoder(Block).decode


class Verified(msgspec.Struct, frozen=True):
    """The last block of a valid export, and the balances after it."""

    height: int
    hash: str
    entries: int
    signatures: int
    balances: dict[str, int]
    unchecked_payouts: int = 0
    """Payouts checked only against the balance, since an export lacks the scripts that decided them."""


class _Account(msgspec.Struct):
    opened: LedgerEntry
    anchor: str
    balance: int = 0
    held: int = 0


class _Violation(Exception):
    """An entry breaks a rule."""


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise _Violation(problem)


class _Replay:
    def __init__(self, ids: sqlite3.Connection) -> None:
        ids.execute("CREATE TABLE ids (id TEXT PRIMARY KEY) WITHOUT ROWID")
        self._ids = ids
        self._holds: dict[tuple[str, str], LedgerEntry] = {}
        self.accounts: dict[str, _Account] = {}
        self.height = 0
        self.hash = GENESIS
        self.entries = self.signatures = self.payouts = 0

    def block(self, block: Block) -> None:
        _require(block.height == self.height + 1, f"found block {block.height} in its place")
        expected = block_hash(self.hash, block.height, block.time_ms, block.entries)
        _require(block.hash == expected, "its contents do not match its hash")
        for entry in block.entries:
            text = f"{entry.id}{entry.debit}{entry.credit}{entry.unit}{entry.memo}{entry.proof}"
            _require("\t" not in text and "\n" not in text, "a field contains a separator")
            if entry.kind == "open":
                _require(entry.debit not in self.accounts, "an account is opened twice")
                self.accounts[entry.debit] = _Account(entry, block.hash)
            else:
                self._entry(entry)
        self.height = block.height
        self.hash = block.hash
        self.entries = self.entries + len(block.entries)

    def _entry(self, entry: LedgerEntry) -> None:
        _require(entry.debit in self.accounts and entry.credit in self.accounts, "an account is not open")
        debit = self.accounts[entry.debit]
        credit = self.accounts[entry.credit]
        _require(debit.opened.unit == credit.opened.unit == entry.unit, "the units differ")
        if entry.kind in {"owner", "call"}:
            return
        _require(entry.amount > 0, "an amount is not positive")
        if entry.kind in {"settle", "release"}:
            hold = self._holds.pop((entry.debit, entry.id), None)
            if hold is None or hold.credit != entry.credit or hold.amount < entry.amount:
                raise _Violation("an entry matches no open hold")
            debit.held -= hold.amount
        elif entry.kind == "charge":
            _require(not debit.opened.proof, "a wallet or contract is charged for usage")
        else:
            self._debit(entry, debit)
        if entry.kind in MOVING:
            debit.balance -= entry.amount
            credit.balance += entry.amount

    def _debit(self, entry: LedgerEntry, account: _Account) -> None:
        key = account.opened.proof
        kinds = {"payout"} if key.startswith("contract:") else {"transfer", "hold"}
        _require(entry.kind in kinds, "an entry has a kind that its account does not allow")
        _require(
            account.balance - account.held - entry.amount >= account.opened.amount, "an account is overdrawn"
        )
        if entry.kind == "payout":
            self.payouts += 1
            return
        is_new = self._ids.execute(
            "INSERT OR IGNORE INTO ids (id) VALUES (?)", (f"{entry.debit} {entry.id}",)
        ).rowcount
        _require(is_new, "an id is used twice")
        if key:
            _require(is_signed(entry, key, account.anchor), "a signature is missing or invalid")
            self.signatures += 1
        if entry.kind == "hold":
            self._holds[entry.debit, entry.id] = entry
            account.held += entry.amount


def verify_lines(lines: Iterable[str], head: LedgerHead | None = None) -> Verified:
    """Verify the lines of an export, which must include `head` if that is given.

    Raises InvalidInput if it is no export, and RaftosError naming the first invalid block.
    """
    content = filter(str.strip, lines)
    try:
        header = msgspec.json.decode(next(content, ""), type=ExportHeader)
    except UNDECODABLE:
        header = None
    if header is None or header.format != EXPORT_FORMAT:
        raise InvalidInput(f"not the output of `raftos ledger export`: it lacks the {EXPORT_FORMAT} header")
    expected = [(header.height, header.hash, "export's header")]
    expected += [] if head is None else [(head.height, head.hash, "recorded head")]
    for at, digest, source in expected:
        if at == 0 and digest != GENESIS:
            raise RaftosError(f"block 0 is invalid: the {source} is not that of an empty ledger")
    with closing(sqlite3.connect("")) as ids:  # An empty name is a temporary file.
        replay = _Replay(ids)
        for line in content:
            height = replay.height + 1
            try:
                _require(height <= header.height, "the export's header ends before it")
                replay.block(_decode_block(line))
                for at, digest, source in expected:
                    _require(at != height or digest == replay.hash, f"its hash differs from the {source}")
            except (_Violation, *UNDECODABLE) as error:
                raise RaftosError(f"block {height} is invalid: {error}") from None
    for at, _, source in expected:
        if at > replay.height:
            raise RaftosError(f"block {replay.height + 1} is missing: the {source} names block {at}")
    balances = {name: account.balance for name, account in replay.accounts.items()}
    return Verified(
        height=replay.height,
        hash=replay.hash,
        entries=replay.entries,
        signatures=replay.signatures,
        balances=balances,
        unchecked_payouts=replay.payouts,
    )


def verify(path: str | Path, head: LedgerHead | None = None) -> Verified:
    """`verify_lines` for a file. Also raises OSError."""
    with Path(path).open("rb") as file:
        return verify_lines(read_lines(file, MAX_LINE_BYTES), head)
