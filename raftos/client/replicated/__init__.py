"""Replicated instances of users' classes. The cluster orders their commands, and each process applies them.

A call goes from `handle.py` through `instance.py` and `replicator.py` to `log.py`, and runs in `replica.py`.
"""

from __future__ import annotations

import asyncio
import builtins
import contextvars
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast
from weakref import WeakValueDictionary

import msgspec

from raftos.client.arguments import Duration, optional_seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.client.replicated.base import Replicated, command, migration, query, record_time_ms
from raftos.client.replicated.consumer import Consumer, StopEvent
from raftos.client.replicated.handle import Binding, binding_of, handle_for
from raftos.client.replicated.instance import OpenInstance
from raftos.client.replicated.log import Log, decompress, unpack_calls
from raftos.client.replicated.replicator import Replicator
from raftos.client.replicated.schema import schema_of
from raftos.client.replicated.threads import in_thread
from raftos.client.replicated.work_queue import ItemLease, QueueCounts, WorkQueue
from raftos.client.replicated.work_queue_v2 import FailedItem, QueueCountsV2, WorkQueueV2
from raftos.client.replicated.work_queue_v3 import WorkQueueV3
from raftos.errors import UNDECODABLE, Conflict, Fault
from raftos.state.domains import replicated
from raftos.state.domains.replicated import (
    LogRecord,
    ReplicatedInstance,
    ReplicatedInstances,
    StoredSnapshot,
    StoredSnapshots,
)

__all__ = [
    "FailedItem",
    "ItemLease",
    "QueueCounts",
    "QueueCountsV2",
    "Replicated",
    "WorkQueue",
    "WorkQueueV2",
    "WorkQueueV3",
    "command",
    "migration",
    "query",
    "record_time_ms",
]

Class = TypeVar("Class", bound=Replicated)


class InstanceSnapshot(msgspec.Struct, frozen=True):
    """The fields of an instance after the record `number`, as plain data."""

    name: str
    version: int
    number: int
    state: dict[str, Any]


class DecodedRecord(msgspec.Struct, frozen=True):
    """Each call is a method's name and its arguments. An upgrade has no calls, and a damaged record None."""

    number: int
    version: int
    calls: list[list[Any]] | None


class RewindPlan(msgspec.Struct, frozen=True):
    """The records that a rewind to the record `to` deletes."""

    instance: ReplicatedInstance
    to: int
    dropped: list[DecodedRecord]
    keep_records: bool = False
    """If true, it deletes only the snapshots after `to`."""
    snapshots: list[StoredSnapshot] = []
    """With `keep_records`, the instance's snapshots, the oldest first."""


class AsyncReplicated:
    """`client.replicated`: instances of your own classes. They need the `kv:` grant for their name."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._open: WeakValueDictionary[tuple[str, type], OpenInstance] = WeakValueDictionary()

    async def open(self, name: str, cls: type[Replicated]) -> Any:
        """Open or create an instance, and return a handle with the class's commands and queries.

        Raises InvalidInput if the class cannot be replicated, Conflict if the instance has other code or
        another version, and NotFound if the caller may not create it.
        """
        instance = self._open.get((name, cls)) or OpenInstance(self._core, name, schema_of(cls))
        self._open[name, cls] = instance
        await instance.in_turn(instance.replicator.open)
        return handle_for(Binding(instance))

    def stale(self, handle: Class) -> Class:
        """Return a handle whose queries read this process's replica, also without a quorum."""
        return cast("Class", handle_for(binding_of(handle)._replace(is_stale=True)))

    async def wait(
        self, handle: Any, condition: Callable[[Any], Any] | None = None, *, timeout_s: Duration | None = None
    ) -> Any:
        """Wait until `condition(state)` is true, or without one for the next record.

        The condition runs like a query. Returns its last result, which is false after the timeout.
        """
        limit_s = optional_seconds("timeout_s", timeout_s)
        return (await binding_of(handle).instance.wait(condition, limit_s)).unwrap()

    async def consume(
        self,
        queue: Any,
        handler: Callable[[ItemLease], Awaitable[object]],
        *,
        lease_s: Duration = 30,
        backoff_s: Duration = 10,
        stop: StopEvent | None = None,
    ) -> None:
        """Call `handler(lease)` for one item of a `WorkQueueV3` after another, until the event `stop` is set.

        The lease is renewed meanwhile. If the handler returns, the item is acknowledged. If it raises, the
        item is retried after `backoff_s`, which doubles with each attempt. The loop outlasts outages of the
        cluster. Raises Conflict if the queue is not upgraded, NotFound if it is removed.
        """
        await Consumer(queue, handler, lease_s=lease_s, backoff_s=backoff_s, stop=stop).run()

    async def upgrade(self, handle: Any) -> ReplicatedInstance:
        """Migrate the instance to the handle's version, unless it has it. Raises Conflict if that fails."""
        instance = binding_of(handle).instance
        return await instance.in_turn(instance.replicator.upgrade)

    async def snapshot(self, handle: Any) -> ReplicatedInstance:
        """Make a snapshot now, which tests that the commands so far are deterministic. Raises Diverged."""
        instance = binding_of(handle).instance
        return await instance.in_turn(instance.replicator.snapshot)

    async def list(self, prefix: str = "") -> builtins.list[ReplicatedInstance]:
        """List the instances that the caller may read, with their sizes."""
        page = await self._core.query(replicated.ListInstances(prefix), ReplicatedInstances)
        items = page.items
        while page.more:
            page = await self._core.query(
                replicated.ListInstances(prefix, items[-1].name), ReplicatedInstances
            )
            items += page.items
        return items

    async def show(self, name: str, cls: type[Replicated] | None = None) -> InstanceSnapshot:
        """Read an instance's newest snapshot or, given its class, its current state. Writes nothing.

        Raises NotFound, and Conflict if the instance has another class.
        """
        if cls is not None:
            return await self._show_current(name, cls)
        snapshot = await Log(self._core, name).read_snapshot()
        encoded = await in_thread(decompress, name, snapshot)
        try:
            state = msgspec.msgpack.decode(encoded, type=dict[str, Any])
        except (TypeError, *UNDECODABLE) as error:
            raise Fault(f"the snapshot of {name!r} cannot be shown without its class: {error}") from None
        return InstanceSnapshot(name, snapshot.version, snapshot.number, state)

    async def _show_current(self, name: str, cls: type[Replicated]) -> InstanceSnapshot:
        replicator = Replicator(self._core, name, schema_of(cls))
        # As in every replica, the commands must not see the caller's context, such as its decimal rounding.
        replica = await asyncio.create_task(replicator.catch_up(), context=contextvars.Context())
        [outcome] = await in_thread(replica.read, [_plain_fields])
        if outcome.error is not None:
            raise Fault(f"the state of {name!r} cannot be shown as plain data: {outcome.error}")
        return InstanceSnapshot(name, replica.schema.version, replica.position, outcome.value)

    async def plan_rewind(self, name: str, to: int, *, keep_records: bool = False) -> RewindPlan:
        """List what a rewind deletes after the record `to`. Raises Conflict if that is not kept, NotFound.

        With `keep_records`, it deletes only snapshots, and can reach into the history. Replicas then run all
        calls since the newest remaining snapshot again.
        """
        if keep_records:
            stored = await self._core.query(replicated.ListSnapshots(name), StoredSnapshots)
            _check_reach(stored.instance, stored.items[0].number, to)
            return RewindPlan(stored.instance, to, [], keep_records=True, snapshots=stored.items)
        log = Log(self._core, name)
        page = await log.read(to)
        instance = page.instance
        _check_reach(instance, instance.first, to)
        dropped: builtins.list[DecodedRecord] = []
        while records := [record for record in page.items if record.number <= instance.last]:
            dropped += [_decoded(name, record) for record in records]
            page = await log.read(records[-1].number)
        return RewindPlan(instance, to, dropped)

    async def rewind(self, plan: RewindPlan) -> ReplicatedInstance:
        """Permanently delete what a plan lists. Raises Conflict if the instance has changed since."""
        instance = plan.instance
        request = replicated.RewindInstance(instance.name, instance.epoch, plan.to, instance.last)
        if plan.keep_records:
            request = msgspec.structs.replace(request, keep_records=True)
        return await self._core.command(request, ReplicatedInstance)

    async def remove(self, name: str) -> ReplicatedInstance:
        """Permanently delete an instance, with its history. Raises NotFound."""
        return await self._core.command(replicated.RemoveInstance(name), ReplicatedInstance)


class BlockingReplicated(Blocking):
    """`client.replicated`: instances of your own classes. They need the `kv:` grant for their name."""

    _verbs: AsyncReplicated

    def open(self, name: str, cls: type[Class]) -> Class:
        """Open or create an instance, and return a handle with the class's commands and queries."""
        handle = self._background.run(self._verbs.open(name, cls))
        return cast("Class", handle_for(binding_of(handle)._replace(background=self._background)))

    def stale(self, handle: Class) -> Class:
        """Return a handle whose queries read this process's replica, also without a quorum."""
        return self._verbs.stale(handle)

    def consume(
        self,
        queue: WorkQueueV2,
        handler: Callable[[ItemLease], object],
        *,
        lease_s: Duration = 30,
        backoff_s: Duration = 10,
        stop: StopEvent | None = None,
    ) -> None:
        """Call `handler(lease)` in this thread for one item after another, until the event `stop` is set.

        The lease is renewed meanwhile. If the handler returns, the item is acknowledged. If it raises, the
        item is retried after `backoff_s`, which doubles with each attempt.
        """
        consumer = Consumer(queue, handler, lease_s=lease_s, backoff_s=backoff_s, stop=stop)
        consumer.run_blocking(self._background)

    wait = blocking(AsyncReplicated.wait)
    upgrade = blocking(AsyncReplicated.upgrade)
    snapshot = blocking(AsyncReplicated.snapshot)
    list = blocking(AsyncReplicated.list)
    show = blocking(AsyncReplicated.show)
    plan_rewind = blocking(AsyncReplicated.plan_rewind)
    rewind = blocking(AsyncReplicated.rewind)
    remove = blocking(AsyncReplicated.remove)


def _check_reach(instance: ReplicatedInstance, first: int, to: int) -> None:
    if not first <= to <= instance.last:
        raise Conflict(f"{instance.name!r} can be rewound only to a record from {first} to {instance.last}")


def _plain_fields(state: Replicated) -> Any:
    """Convert the fields as a snapshot does, but show an object that it cannot hold by its `repr`."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(vars(state), enc_hook=repr))


def _decoded(name: str, record: LogRecord) -> DecodedRecord:
    try:
        calls = unpack_calls(name, record, msgspec.msgpack.Decoder(list[list[Any]]).decode)
    except (Fault, TypeError):
        return DecodedRecord(record.number, record.version, None)
    return DecodedRecord(record.number, record.version, calls)
