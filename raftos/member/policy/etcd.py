"""Policy checks for the etcd key space. As in etcd, using a lease requires access to all its keys."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import suppress

from raftos.errors import Denied
from raftos.rpc.base import Identity
from raftos.state.domains import etcd
from raftos.state.domains.access.grants import MissingGrant, Mode
from raftos.state.domains.etcd import queries


def check_range(who: Identity, query: etcd.Range) -> None:
    who.grants.require_range("read", query.key, query.range_end)


def check_txn(who: Identity, command: etcd.Txn) -> None:
    """Require access to every key that a transaction compares, reads or writes. Raises Denied."""
    for part in _parts(command):
        if isinstance(part, etcd.Put):
            who.grants.require_range("write", part.key)
        elif not isinstance(part, etcd.Nested):
            mode: Mode = "write" if isinstance(part, etcd.Remove) else "read"
            who.grants.require_range(mode, part.key, part.range_end)


def check_txn_leases(db: sqlite3.Connection, who: Identity, command: etcd.Txn) -> None:
    """Require write access to all keys of each lease that a transaction uses. Raises Denied."""
    for lease in {part.lease for part in _parts(command) if isinstance(part, etcd.Put) and part.lease}:
        _require_lease(db, who, "write", lease)


def check_writer(who: Identity, _command: etcd.Grant | etcd.Renew | etcd.Revoke) -> None:
    """Require write access to at least one etcd prefix. Raises Denied."""
    if not who.grants.prefixes("write", "etcd"):
        raise MissingGrant("write", "etcd", "PREFIX")


def check_compaction(who: Identity, _command: etcd.Compact) -> None:
    who.grants.require("write", "compact")


def check_lease(
    db: sqlite3.Connection, who: Identity, request: etcd.Renew | etcd.Revoke | etcd.ShowLease
) -> None:
    """Require access to all keys of the lease that a request names. Raises Denied."""
    _require_lease(db, who, "read" if isinstance(request, etcd.ShowLease) else "write", request.id)


def list_leases(db: sqlite3.Connection, who: Identity, query: etcd.ListLeases) -> etcd.Leases:
    """List the leases whose keys the caller may all read.

    Leases without keys are omitted: their ids are all that protects them.
    """
    leases = queries.list_leases(db, query)
    visible = []
    for lease in leases.ids:
        with suppress(Denied):
            if _require_lease(db, who, "read", lease):
                visible.append(lease)
    return etcd.Leases(visible, leases.revision)


def _parts(command: etcd.Txn) -> Iterator[etcd.Compare | etcd.Step]:
    """Yield the comparisons and operations of all branches of a transaction."""
    for branch in command.branches:
        yield from (*branch.compare, *branch.success, *branch.failure)


def _require_lease(db: sqlite3.Connection, who: Identity, mode: Mode, lease: int) -> bool:
    """Require access to every key of a lease, and return whether it has any.

    It reads one key per grant. Raises Denied, without naming the key.
    """
    prefixes = [each.encode("latin-1") for each in who.grants.prefixes(mode, "etcd")]
    key = first = queries.next_leased_key(db, lease, b"")
    while key is not None and b"" not in prefixes:
        if (prefix := next(filter(key.startswith, prefixes), None)) is None:
            raise Denied(f"missing grant: {mode} access to every etcd key of lease {lease}")
        key = queries.next_leased_key(db, lease, prefix[:-1] + bytes([prefix[-1] + 1]))  # UTF-8 has no 0xFF.
    return first is not None


def needs_no_audit(txn: etcd.Txn) -> bool:
    return txn.plain_put is not None or deleted_ranges(txn) is None


def deleted_ranges(txn: etcd.Txn) -> str | None:
    """Describe for the audit log the ranges that any branch deletes, whether or not it runs."""
    steps = [step for step in txn.steps if isinstance(step, etcd.Remove) and step.range_end]
    if not steps:
        return None
    ranges = b", ".join(b"%b..%b" % (step.key, step.range_end) for step in steps)
    return f"delete {ranges.decode(errors='replace')}"
