"""The blocking client: `with Client() as client: client.kv.put("a", "1")`.

`Client` runs the methods of `AsyncClient` on an event loop in a background thread (`blocking.py`). It is
closed by `close`, by leaving its `with` block, when it and all its namespaces are garbage-collected, or at
interpreter exit, whichever comes first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from raftos.client.aio import AsyncClient
from raftos.client.arguments import Duration
from raftos.client.blocking import Background, blocking
from raftos.client.core import DEFAULT_ATTEMPT_TIMEOUT_S, DEFAULT_TIMEOUT_S
from raftos.client.following import following
from raftos.client.namespaces import BlockingNouns


class Client(BlockingNouns):
    """A client of one cluster, for code without an event loop. Arguments and errors as AsyncClient."""

    def __init__(
        self,
        endpoints: Sequence[str] | None = None,
        context: str | None = None,
        *,
        token: str | None = None,
        timeout_s: Duration = DEFAULT_TIMEOUT_S,
        attempt_timeout_s: Duration = DEFAULT_ATTEMPT_TIMEOUT_S,
    ) -> None:
        client = AsyncClient(
            endpoints, context, token=token, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s
        )
        super().__init__(Background(client.close), client)

    def __getstate__(self) -> dict[str, Any]:
        return {
            name: value
            for name, value in vars(self).items()
            if name not in {"_background", *vars(BlockingNouns)}
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _background=Background(state["_verbs"].close))

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    status = blocking(AsyncClient.status)
    events = following(AsyncClient.events)
    batch = blocking(AsyncClient.batch)

    def close(self) -> None:
        """Close the connections and stop the background thread. Calls in flight fail."""
        self._background.stop()

    def __repr__(self) -> str:
        return repr(self._verbs).replace("<Async", "<", 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
