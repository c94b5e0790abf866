"""The asynchronous client: `async with AsyncClient() as client: await client.kv.put("a", "1")`.

Its namespaces mirror the CLI's commands. One client serves any number of concurrent calls and batches them,
so throughput rises with concurrency. A client is bound to the event loop of its first call.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import Any, Self

from raftos.client.arguments import Duration, normalized, optional_seconds, seconds
from raftos.client.cluster_status import fetch_status
from raftos.client.contexts import resolve
from raftos.client.core import DEFAULT_ATTEMPT_TIMEOUT_S, DEFAULT_TIMEOUT_S, Core
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing
from raftos.client.namespaces import AsyncNouns
from raftos.errors import RaftosError
from raftos.rpc.cluster import Status
from raftos.state.command import Command, Query


@normalized
class AsyncClient(AsyncNouns):
    """A client of one cluster.

    - `endpoints`: the base URLs of members, the preferred first. A host of another cluster is skipped.
    - `context`: the name of a saved context, which provides the endpoints and the token.
    - `token`: the cluster's credential.
    - `timeout_s`: how long a call is retried in total; at least 0.1 s. By default that is 10 s, but a call
      that only waits its turn keeps waiting while the client's other calls succeed.
    - `attempt_timeout_s`: the timeout of one attempt; by default 1 s, and up to 6 s at a member that is busy.

    Omitted values come from the environment (`RAFTOS_ENDPOINTS`, `RAFTOS_TOKEN` or `RAFTOS_TOKEN_FILE`), then
    from the current context. A file transfer continues while it makes progress, and leaves a member that
    stops responding. Raises InvalidInput.
    """

    def __init__(
        self,
        endpoints: Sequence[str] | None = None,
        context: str | None = None,
        *,
        token: str | None = None,
        timeout_s: Duration = DEFAULT_TIMEOUT_S,
        attempt_timeout_s: Duration = DEFAULT_ATTEMPT_TIMEOUT_S,
    ) -> None:
        target = resolve(endpoints, context, token)
        self._core = Core(
            target,
            timeout_s=seconds("timeout_s", timeout_s),
            attempt_timeout_s=seconds("attempt_timeout_s", attempt_timeout_s),
        )

    def __getstate__(self) -> dict[str, Any]:
        """Omit the namespaces, which are created again on first use."""
        return {name: value for name, value in vars(self).items() if name not in vars(AsyncNouns)}

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    async def status(self) -> Status:
        """Return the status of all members, as seen by one reachable member."""
        return await fetch_status(self._core)

    def events(
        self,
        topics: Sequence[str] = (),
        *,
        prefix: str = "",
        subject: str | None = None,
        since: int | None = None,
        stale: bool = False,
        give_up_s: Duration | None = None,
        values: bool = False,
    ) -> AsyncFollowing[Event]:
        """Follow cluster events. Returns an async iterator that is also a context manager.

        - `topics`: domains (`kv`) or event types (`kv.written`); empty means all.
        - `prefix`: only events whose subject, such as a key, starts with this.
        - `subject`: only events with exactly this subject.
        - `since`: the revision to start after; -20 means the last 20. By default the stream starts at its
          first bookmark, so a disconnect before that moves the start.
        - `stale`: stay with a member that is partitioned from the cluster, instead of leaving it.
        - `give_up_s`: fail once no member has been reachable for this long. By default the stream retries
          indefinitely.
        - `values`: give a written key its `value`, and a chat post its `message`.

        The stream fails over without losing, reordering or repeating events. Raises Compacted (events after
        `since` are no longer retained), InvalidInput, LimitReached, Unauthorized, and with `give_up_s`
        NoQuorum and Unreachable.
        """
        subscription = Wanted(
            topics=topics,
            prefix=prefix,
            subject=subject,
            since=since,
            values=values,
            stale=stale,
            give_up_s=optional_seconds("give_up_s", give_up_s),
        )
        return AsyncFollowing(self._core, EventSource(self._core, subscription, lambda event: event))

    async def batch(self, requests: Sequence[Command | Query], *, stale: bool = False) -> list[Any]:
        """Send commands and queries concurrently. They are not atomic and may run in any order.

        Returns a response or a RaftosError for each, in input order. To order two requests, wait for the
        first before sending the second.
        """
        requests = list(requests)
        # The caller waits for its commands anyway, so its queries gain nothing from a separate batch.
        with_writes = any(isinstance(request, Command) for request in requests)
        calls = [self._send(request, stale=stale, with_writes=with_writes) for request in requests]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, RaftosError):
                raise outcome
        return outcomes

    async def _send(self, request: Command | Query, *, stale: bool, with_writes: bool) -> Any:
        """Send one command or query, and decode its response with the type that its module declares."""
        answer = sys.modules[type(request).__module__].ANSWERS[type(request)]
        if isinstance(request, Query):
            return await self._core.query(request, answer, stale=stale, with_writes=with_writes)
        return await self._core.command(request, answer)

    async def close(self) -> None:
        """Close the connections. Calls in flight fail, and later calls are rejected.

        Held locks are no longer renewed, and expire.
        """
        # Importing `client.lock` is deferred until its first use; do not load it just to close it.
        if "lock" in vars(self):
            await self.lock.aclose()
        await self._core.close()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._core}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
