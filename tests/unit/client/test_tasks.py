"""Arrays in `client.tasks`, against the real API of a cluster without task nodes."""

from __future__ import annotations

import asyncio

import pytest

from raftos.client import AsyncClient
from raftos.client.core import Core
from raftos.errors import Conflict, InvalidInput, LimitReached
from raftos.state.domains.tasks.spec import MAX_COUNT
from raftos.state.domains.tasks.types import Extend, Retry, Submitted
from tests.waiting import until

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("cluster")]


@pytest.mark.slow
async def test_retry_of_exactly_one_full_batch() -> None:
    """The first response sets `more`, although no task is left."""
    async with AsyncClient() as client:
        name = (await client.tasks.submit(["true"], count=MAX_COUNT)).id
        numbers = range(1, MAX_COUNT + 1)
        await asyncio.gather(*(client.tasks.cancel(f"{name}.{number}") for number in numbers))
        assert (await client.tasks.retry(name)).count == MAX_COUNT
        with pytest.raises(Conflict):
            await client.tasks.retry(name)


@pytest.mark.slow
async def test_retry_that_a_cancellation_interrupts_raises(monkeypatch) -> None:
    command = Core.command

    async def cancel_between_batches(core, request, *args, **options):
        done = await command(core, request, *args, **options)
        if isinstance(request, Retry):
            await client.tasks.cancel(name)
        return done

    async with AsyncClient() as client:
        name = (await client.tasks.submit(["true"], count=3 * MAX_COUNT)).id
        await asyncio.gather(*(client.tasks.cancel(f"{name}.{at + 1}") for at in range(MAX_COUNT + 1)))
        monkeypatch.setattr(Core, "command", cancel_between_batches)
        with pytest.raises(Conflict, match="only 1,000 tasks"):
            await client.tasks.retry(name)


async def test_large_array_is_split_at_group_boundaries() -> None:
    """Only the total count has to be a multiple of the group size."""
    async with AsyncClient() as client:
        count = 3 * MAX_COUNT // 2
        assert (await client.tasks.submit(["true"], count=count, together=3)).count == count
        items = [str(number) for number in range(count)]
        name = (await client.tasks.submit(["true"], items=items, together=3)).id
        assert (await client.tasks.show(f"{name}.{count}")).item == items[-1]
        with pytest.raises(InvalidInput, match="multiple"):
            await client.tasks.submit(["true"], count=MAX_COUNT + 1, together=2)


async def test_partly_submitted_array_is_cancelled() -> None:
    """The caller never gets its id, and an incomplete array would hold its quota forever."""
    async with AsyncClient() as client:
        await client.quota.set("tasks.kept", 2 * MAX_COUNT)
        with pytest.raises(LimitReached):
            await client.tasks.submit(["true"], count=3 * MAX_COUNT)
        [last] = [task async for task in client.tasks.list(limit=1)]
        shown = await client.tasks.show(last.id.partition(".")[0])
        assert shown.states == {"cancelled": MAX_COUNT, "pending": MAX_COUNT}  # The leader cancels the rest.


@pytest.mark.parametrize("key", [None, "k"])
async def test_array_that_is_closed_during_its_submission_raises(monkeypatch, key) -> None:
    command = Core.command

    async def cancel_first(core, request, *args, **options):
        if isinstance(request, Extend):
            await client.tasks.cancel(request.id)
        return await command(core, request, *args, **options)

    monkeypatch.setattr(Core, "command", cancel_first)
    async with AsyncClient() as client:
        with pytest.raises(Conflict, match="only 1,000 of 1,001 tasks"):
            await client.tasks.submit(["true"], count=MAX_COUNT + 1, key=key)


async def test_array_whose_prerequisite_fails_is_not_reported_as_a_key_conflict(monkeypatch) -> None:
    command = Core.command

    async def close_first(core, request, *args, **options):
        if isinstance(request, Extend):
            await client.tasks.cancel(prerequisite.id)
            return Submitted(request.id, MAX_COUNT)  # The array is closed before its tasks fail.
        return await command(core, request, *args, **options)

    monkeypatch.setattr(Core, "command", close_first)
    async with AsyncClient() as client:
        prerequisite = await client.tasks.submit(["true"])
        with pytest.raises(Conflict, match="only 1,000 of 1,001 tasks"):
            await client.tasks.submit(["true"], count=MAX_COUNT + 1, key="k", after=[prerequisite.id])


async def test_key_of_a_whole_array_with_more_tasks_is_a_conflict() -> None:
    async with AsyncClient() as client:
        await client.tasks.submit(["true"], count=MAX_COUNT, key="k")
        with pytest.raises(Conflict, match="use another key"):
            await client.tasks.submit(["true"], count=MAX_COUNT + 1, key="k")


async def test_map_reserves_resources_and_yields_in_the_order_of_its_items() -> None:
    async def collected(stream):
        return [each async for each in stream]

    async with AsyncClient() as client:
        mapping = asyncio.create_task(collected(client.tasks.map(["echo"], ["a", "b"], cpu=2, memory="1GiB")))
        queued = await until(lambda: collected(client.tasks.list()))
        for task_id in sorted((each.id for each in queued), reverse=True):
            await client.tasks.cancel(task_id)
        first, second = await mapping
        assert first.item == "a"
        assert second.item == "b"
        assert first.needs == {"cpu": 2000, "memory": 2**30}
        [[last]] = await collected(client.tasks.attend(first.id))
        assert last.state == "cancelled"


async def test_sorted_listing_applies_its_limit_last_and_has_whole_items() -> None:
    items = [f"{number:04}".ljust(300, "x") for number in range(MAX_COUNT + 5)]
    async with AsyncClient() as client:
        array = (await client.tasks.submit(["true"], items=items)).id
        listed = client.tasks.list(submission=array, sort="item", limit=2)
        assert [each.item async for each in listed] == items[:2]
        assert await client.tasks.usage(array) is None
        with pytest.raises(InvalidInput):
            await anext(client.tasks.list(sort="size"))
