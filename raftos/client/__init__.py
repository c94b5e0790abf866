"""The SDK: `AsyncClient`, and `Client` for code without an event loop.

Both are imported lazily, so that `raftos.client.contexts` can be used without loading them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftos.client.aio import AsyncClient
    from raftos.client.results import to_dict
    from raftos.client.sync import Client
    from raftos.state.domains.kv import Compare, TxnDelete, TxnPut

__all__ = ["AsyncClient", "Client", "Compare", "TxnDelete", "TxnPut", "to_dict"]


if not TYPE_CHECKING:  # Type checkers would accept every name.

    def __getattr__(name: str) -> Any:
        match name:
            case "AsyncClient":
                from raftos.client.aio import AsyncClient

                return AsyncClient
            case "Client":
                from raftos.client.sync import Client

                return Client
            case "Compare" | "TxnDelete" | "TxnPut":
                from raftos.state.domains import kv

                return getattr(kv, name)
            case "to_dict":
                from raftos.client.results import to_dict

                return to_dict
        raise AttributeError(f"module 'raftos.client' has no attribute {name!r}")
