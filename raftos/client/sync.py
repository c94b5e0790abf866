"""The client for ordinary code: `with Client() as client: client.kv.put("a", "1")`.

It has the verbs of `AsyncClient`, on an event loop of its own thread (`blocking.py`). It is closed by
`close`, by leaving its `with` block, when nobody refers to it or to one of its nouns any more, or at the exit
of the interpreter, whichever comes first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from raftos.client.aio import AsyncClient
from raftos.client.blocking import Background, blocking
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
        timeout_s: float = 10.0,
        attempt_timeout_s: float = 1.0,
    ) -> None:
        client = AsyncClient(
            endpoints, context, token=token, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s
        )
        super().__init__(Background(client.close), client)

    status = blocking(AsyncClient.status)
    events = following(AsyncClient.events)
    batch = blocking(AsyncClient.batch)

    def close(self) -> None:
        """Close the connections and end the thread. Calls still open end with an error."""
        self._background.stop()

    def __repr__(self) -> str:
        return repr(self._verbs).replace("<Async", "<", 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
