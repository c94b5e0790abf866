"""The policy rule for listing replicated instances, which share the grants of keys."""

from __future__ import annotations

import sqlite3

from raftos.rpc.base import Identity
from raftos.state.domains.replicated import ListInstances, ReplicatedInstances
from raftos.state.domains.replicated.queries import list_instances


def list_readable(db: sqlite3.Connection, who: Identity, query: ListInstances) -> ReplicatedInstances:
    return list_instances(db, query, who.grants.prefixes("read", "kv", query.prefix))
