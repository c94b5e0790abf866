"""Policy checks for keys and locks."""

from __future__ import annotations

import sqlite3

from msgspec.structs import replace

from raftos.rpc.base import Identity
from raftos.state.domains import kv
from raftos.state.domains.access.grants import MissingGrant
from raftos.state.domains.kv import queries


def check_lock(who: Identity, command: kv.Lock | kv.Renew | kv.Unlock) -> None:
    who.grants.require("write", "kv", kv.LOCKED + command.name)


def check_txn(who: Identity, command: kv.Txn) -> None:
    """Require read access to the compared keys, and write access to the written ones. Raises Denied."""
    for compare in command.compare:
        who.grants.require("read", "kv", compare.key)
    for write in command.writes:
        who.grants.require("write", "kv", write.key)


def list_keys(db: sqlite3.Connection, who: Identity, query: kv.List) -> kv.Page:
    """List the readable keys under a prefix. Raises Denied if no grant overlaps it."""
    prefixes = who.grants.prefixes("read", "kv", query.prefix)
    if not prefixes:
        raise MissingGrant("read", "kv", query.prefix)
    page = queries.list_keys(db, query, prefixes)
    return page if who.grants.allows("read", "kv", query.prefix) else replace(page, is_filtered=True)


def deleted_prefix(command: kv.DeletePrefix) -> str:
    """Return the audit log's subject for the deletion of a prefix."""
    return f"{command.prefix}*"
