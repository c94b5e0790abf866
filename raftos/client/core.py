"""What all namespaces stand on: a command or a query goes in, its typed answer comes out.

Commands and linearizable queries share one line of batches; stale queries have their own, so that
they are answered while the cluster cannot agree. Both lines share the connections, and what was
learnt about the members. What is neither, the verbs of services (status, leadership), goes one by one,
under the same rules: another member after a failure, until the deadline.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol, TypeVar
from urllib.parse import urlencode
from weakref import WeakSet

import msgspec

from raftos.client import at_fork
from raftos.client.contexts import Context, Target, learn
from raftos.client.http.batcher import Batcher
from raftos.client.http.connection import Broken
from raftos.client.http.endpoints import Endpoint
from raftos.client.http.pool import MSGPACK, SHORTEST_TIMEOUT_S, Attempts, Pool, Request
from raftos.client.http.trust import Trust
from raftos.errors import InvalidInput, RaftosError
from raftos.rpc.base import Given, Verb, Wanted
from raftos.security.keys import read
from raftos.state.command import Command, Query

Value = TypeVar("Value")


_stayed_behind: list[object] = []
"""The parent's connections, in a forked child: closing them there would disturb the parent's loop."""


class Closable(Protocol):
    async def aclose(self) -> None: ...


class Core:
    """The cluster as seen by one client. It belongs to the event loop of its first use."""

    def __init__(self, target: Target, *, timeout_s: float, attempt_timeout_s: float) -> None:
        if timeout_s < SHORTEST_TIMEOUT_S or attempt_timeout_s <= 0:
            raise InvalidInput(
                f"a call needs a timeout of at least {SHORTEST_TIMEOUT_S} s, an attempt more than 0 s"
            )
        self._target = target
        credential = read(target.token)
        self.trust = Trust(target.authority, credential.pin if credential else "")
        self.timeout_s = timeout_s
        self.attempt_timeout_s = attempt_timeout_s
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pool: Pool
        self._line: Batcher
        self._stale_line: Batcher
        self._followers: WeakSet[Closable] = WeakSet()
        self._notes: set[asyncio.Task[None]] = set()
        """What is being written into the context."""
        if target.context:
            self.trust.on_change = self._note_authority
        at_fork.tell(self, Core._forked)

    def _forked(self) -> None:
        """Forget, in a forked child, the loop of the parent and all that belongs to it."""
        if self._loop is not None:
            _stayed_behind.append((self._loop, self._pool, self._line, self._stale_line))
        self._loop, self._followers, self._notes = None, WeakSet(), set()

    async def command(self, command: Command, decode: Callable[[msgspec.Raw], Value]) -> Value:
        """Apply a command and return its value. Raises RaftosError."""
        self._enter()
        check(command)
        call = self._line.command(command)
        return _decoded(await call.answer, decode, call)

    async def query(
        self, query: Query, decode: Callable[[msgspec.Raw], Value], *, stale: bool = False
    ) -> Value:
        """Answer a query. Raises RaftosError."""
        self._enter()
        check(query)
        call = (self._stale_line if stale else self._line).query(query, stale=stale)
        return _decoded(await call.answer, decode, call)

    async def request(
        self, request: Request, decode: Callable[[bytes], Value], *, attempt_timeout_s: float | None = None
    ) -> Value:
        """One request of its own, with the same failover. Raises RaftosError."""
        self._enter()
        attempts = Attempts(deadline=time.monotonic() + self.timeout_s, may_write=request.method != "GET")
        answer = await self._with_failover(
            lambda endpoint, timeout_s: self._pool.send(endpoint, request, timeout_s),
            attempts,
            attempt_timeout_s,
        )
        return _decoded(answer.body, decode, attempts)

    async def new_request_id(self) -> bytes:
        """A request id from cluster time, for a write that is not a command. Raises RaftosError."""
        self._enter()
        attempts = Attempts(deadline=time.monotonic() + self.timeout_s, may_write=False)
        await self._with_failover(self._pool.synchronize, attempts)
        return self._pool.clock.mint()

    async def _with_failover(
        self,
        attempt: Callable[[Endpoint, float], Awaitable[Value]],
        attempts: Attempts,
        attempt_timeout_s: float | None = None,
    ) -> Value:
        failures = 0
        while attempts.worth_an_attempt():
            endpoint = self._pool.pick()
            try:
                remaining_s = attempts.deadline - time.monotonic()
                timeout_s = min(remaining_s, attempt_timeout_s or self.attempt_timeout_s)
                answer = await attempt(endpoint, timeout_s)
            except RaftosError as error:
                self._pool.learn(endpoint, error)
                if not error.retryable:
                    raise
                attempts.failed(error)
            else:
                self._pool.learn(endpoint, None)
                return answer
            failures += 1
            await self._pool.pause(failures)
        raise attempts.verdict(f"within {self.timeout_s:g} s")

    async def ask(self, verb: Verb[Wanted, Given], wanted: Wanted) -> Given:
        """Ask a member for a verb of a service. Raises RaftosError."""
        answer, patience_s = verb.answer, verb.patience_s
        if verb.method == "GET":
            request = Request("GET", verb.route + _parameters(wanted))
            return await self.request(
                request, lambda body: msgspec.json.decode(body, type=answer), attempt_timeout_s=patience_s
            )
        request = Request("POST", verb.route, msgspec.msgpack.encode(wanted), MSGPACK)
        return await self.request(
            request, lambda body: msgspec.msgpack.decode(body, type=answer), attempt_timeout_s=patience_s
        )

    def __str__(self) -> str:
        cluster = f"cluster {self._target.cluster!r} at " if self._target.cluster else ""
        return cluster + " ".join(self._target.endpoints)

    def open_pool(self) -> Pool:
        """The members, for what is neither command, query nor request. Raises InvalidInput."""
        self._enter()
        return self._pool

    def pool_for(self, endpoint: str) -> Pool:
        """Connections to one member, with this client's credentials. The caller closes them."""
        return Pool([endpoint], self._target.token, self.trust)

    def closes(self, follower: Closable) -> None:
        """From now on, closing this closes the follower first."""
        self._followers.add(follower)

    async def close(self) -> None:
        """Close every connection. Open calls end with OutcomeUnknown or NoQuorum, followers just end."""
        opened, self._closed = self._loop is not None and not self._closed, True
        if opened:
            await asyncio.gather(*(follower.aclose() for follower in self._followers))
            await self._line.close()
            await self._stale_line.close()
            await self._pool.close()
            await asyncio.gather(*self._notes)

    def _note_authority(self) -> None:
        authority = self.trust.authority
        self._note(lambda context: msgspec.structs.replace(context, authority=authority))

    def _note_members(self, answering: str, members: list[str]) -> None:
        """Know all members from now on, those after this client too."""
        self._pool.know_also(members)
        if tuple(members) != self._target.members or answering != self._target.endpoints[0]:
            self._note(lambda context: context.following(answering, members))

    def _note(self, change: Callable[[Context], Context]) -> None:
        """Write what was learnt about the cluster into the context that this client was made from."""
        note = asyncio.create_task(self._write_down(change))
        self._notes.add(note)
        note.add_done_callback(self._notes.discard)

    async def _write_down(self, change: Callable[[Context], Context]) -> None:
        with suppress(InvalidInput):  # This client knows it all the same, and nobody asked for the rest.
            await asyncio.to_thread(learn, self._target, change)

    def _enter(self) -> None:
        if asyncio.get_running_loop() is not self._loop or self._closed:
            self._open()

    def _open(self) -> None:
        if self._closed:
            raise InvalidInput("this client is closed; open a new one")
        if self._loop is not None:
            raise InvalidInput("this client belongs to another event loop; open one for each loop")
        self._loop = asyncio.get_running_loop()
        # Endpoints that were chosen for this client alone stay as they are.
        told = self._note_members if self._target.context and self._target.cluster else None
        self._pool = Pool(self._target.endpoints, self._target.token, self.trust, told)
        self._line = self._batcher()
        self._stale_line = self._batcher()
        if self._target.context and self.trust.authority != self._target.authority:
            self._note_authority()  # Another client of this process has learnt it.

    def _batcher(self) -> Batcher:
        return Batcher(self._pool, timeout_s=self.timeout_s, attempt_timeout_s=self.attempt_timeout_s)


def check(request: Command | Query) -> None:
    """Raises InvalidInput or TooLarge, and TypeError where a field is of another type."""
    try:
        request.validate()
    except (TypeError, AttributeError) as error:
        raise _misfit(request, error) from error


def _misfit(request: Command | Query, error: Exception) -> Exception:
    """The sentence for the field that is wrong; a bug of ours stays what it is."""
    for field in msgspec.structs.fields(request):
        value = getattr(request, field.name)
        try:
            msgspec.convert(value, field.type, from_attributes=True)
        except msgspec.ValidationError as reason:
            tag = request.__struct_config__.tag
            return TypeError(f"`{field.name}` of {tag}: {str(reason)[0].lower()}{str(reason)[1:]}")
    return error


def _parameters(wanted: msgspec.Struct) -> str:
    """The fields of a request as parameters of a URL; those that are None are left out."""
    fields = msgspec.to_builtins(wanted)
    found = [(name, value) for name, value in fields.items() if value is not None]
    return "?" + urlencode(found, errors="surrogatepass") if found else ""


Encoded = TypeVar("Encoded", bytes, msgspec.Raw)


def _decoded(encoded: Encoded, decode: Callable[[Encoded], Value], attempts: Attempts) -> Value:
    try:
        return decode(encoded)
    except msgspec.MsgspecError as error:
        done = "the write was applied, but " if attempts.may_write else ""
        raise Broken(f"{done}this client version cannot decode the response: {error}") from error
