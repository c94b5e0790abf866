"""raftos: a Raft-replicated cluster with one small daemon per host.

    from raftos import Client

    with Client() as client:
        client.kv.put("greeting", "hello")

The daemon imports this package too, so the client classes are imported lazily.

PYTEST_DONT_REWRITE: without this marker, pytest warns if a plugin's package was imported before it starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftos import aliases

if TYPE_CHECKING:
    from raftos.client import AsyncClient, Client, Compare, TxnDelete, TxnPut, to_dict

__all__ = ["AsyncClient", "Client", "Compare", "TxnDelete", "TxnPut", "to_dict"]

aliases.install()


if not TYPE_CHECKING:  # Type checkers would accept every name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module 'raftos' has no attribute {name!r}")
        import raftos.client

        return getattr(raftos.client, name)
