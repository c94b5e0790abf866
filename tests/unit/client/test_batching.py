"""Batching of concurrent calls into shared requests."""

from __future__ import annotations

import asyncio
import time

import pytest

from raftos.client import AsyncClient
from raftos.client.http import batcher
from raftos.client.http.batcher import BATCH_BYTES, BATCH_ITEMS, FLIGHTS
from raftos.errors import Fault, InvalidInput, OutcomeUnknown, RaftosError, TooLarge
from raftos.state.domains.kv import Get, Put
from tests.unit.client.fake_member import HANG, NO_QUORUM, members

pytestmark = pytest.mark.timeout(30)


async def test_single_call_is_sent_immediately() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        await client.kv.put("a", "1")
        await client.kv.put("a", "2")
        assert member.batches == [1, 1]


async def test_concurrent_calls_share_few_requests() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        member.delay_s = 0.01

        async def caller(name: int) -> None:
            for number in range(4):
                await client.kv.put(f"{name}/{number}", "1")

        await asyncio.gather(*(caller(name) for name in range(256)))
        assert sum(member.batches) == 1024
        assert len(member.batches) <= 12


async def test_sequential_calls_of_one_caller_stay_in_order() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:

        async def caller(name: str) -> list[int]:
            return [(await client.kv.put(name, "1")).version for _ in range(20)]

        versions = await asyncio.gather(*(caller(name) for name in "abcdefgh"))
        assert versions == [list(range(1, 21))] * 8


async def test_reads_and_writes_share_requests() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        await client.kv.put("a", "1")
        put, item = await asyncio.gather(client.kv.put("b", "2"), client.kv.get("a"))
        assert put.key == "b"
        assert item.value == b"1"
        assert member.batches == [1, 2]


async def test_batches_are_bounded_by_items_and_by_bytes() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        await asyncio.gather(*(client.kv.put(f"{number}", "1") for number in range(BATCH_ITEMS + 10)))
        assert sorted(member.batches) == [10, BATCH_ITEMS]
        member.batches.clear()
        large = b"x" * (BATCH_BYTES // 2 - 1000)
        await asyncio.gather(*(client.kv.put(f"{number}", large) for number in range(6)))
        assert member.batches == [2, 2, 2]


async def test_invalid_put_is_rejected_before_sending() -> None:
    """The largest allowed value is sent in a batch of its own."""
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        with pytest.raises(TooLarge):
            await client.kv.put("a", b"x" * (1024 * 1024 + 1))
        with pytest.raises(InvalidInput):
            await client.kv.put("", "1")
        with pytest.raises(InvalidInput):
            await client.kv.put("a", "1", ttl_s=0)
        assert not member.batches
        await client.kv.put("a", b"x" * 1024 * 1024)
        assert member.batches == [1]


async def test_cancelled_queued_call_is_never_sent() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        member.delay_s = 0.05
        first = [asyncio.create_task(client.kv.put(f"first{number}", "1")) for number in range(FLIGHTS)]
        for _ in range(FLIGHTS):
            await asyncio.sleep(0.005)
        first += [asyncio.create_task(client.kv.put("filler", "1"))]
        await asyncio.sleep(0.005)
        given_up = asyncio.create_task(client.kv.put("given up", "1"))
        kept = asyncio.create_task(client.kv.put("kept", "1"))
        await asyncio.sleep(0.005)
        given_up.cancel()
        await asyncio.gather(*first, kept)
        with pytest.raises(asyncio.CancelledError):
            await given_up
        assert "kept" in member.cluster.values
        assert "given up" not in member.cluster.values


async def test_queued_calls_time_out() -> None:
    """Time in the queue counts towards the deadline, and an unsent call was certainly not applied."""
    async with members() as (member,), AsyncClient([member.endpoint], timeout_s=3.0) as client:
        member.always = HANG
        began = time.monotonic()
        calls = [client.kv.put(f"{number}", "1") for number in range(FLIGHTS * BATCH_ITEMS + 1)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert time.monotonic() - began < 9
        codes = [outcome.code for outcome in outcomes if isinstance(outcome, RaftosError)]
        assert codes[0] == "outcome_unknown"
        assert codes[-1] == "no_quorum"
        assert len(codes) == len(calls)


async def test_batch_returns_results_and_errors_in_order() -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        outcomes = await client.batch([Put("a", b"1"), Get("a"), Get("b"), Put("", b"")])
        assert outcomes[0].version == 1
        assert outcomes[1].value == b"1"
        assert [outcome.code for outcome in outcomes[2:]] == ["not_found", "invalid"]
        assert member.batches == [3]


async def test_undecodable_response_raises() -> None:
    """A newer member may send a response that this client cannot decode."""
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        await client.kv.put("a", "1")
        (request_id,) = member.cluster.results
        member.cluster.values["a"] = (b"1", "one")  # type: ignore[assignment]
        with pytest.raises(RaftosError, match="cannot decode") as raised:
            await client.kv.get("a")
        assert not raised.value.retryable
        assert member.cluster.sent[request_id] == 1


async def test_close_fails_pending_calls_and_rejects_new_ones() -> None:
    async with members() as (member,):
        client = AsyncClient([member.endpoint])
        member.faults = [HANG]
        write = asyncio.create_task(client.kv.put("a", "1"))
        await asyncio.sleep(0.05)
        await client.close()
        with pytest.raises(OutcomeUnknown, match="client was closed"):
            await write
        with pytest.raises(InvalidInput, match="closed"):
            await client.kv.put("a", "1")
        await client.close()


async def test_closing_while_retrying_leaves_no_task_behind() -> None:
    async with members(2) as listed:
        before = asyncio.all_tasks()
        async with AsyncClient([member.endpoint for member in listed], attempt_timeout_s=0.05) as client:
            listed[0].always = HANG
            listed[1].always = NO_QUORUM
            write = asyncio.create_task(client.kv.put("a", "1"))
            await asyncio.sleep(0.2)
        await asyncio.gather(write, return_exceptions=True)
        ours = {task for task in asyncio.all_tasks() - before if "client" in repr(task.get_coro())}
        assert not ours


def test_use_on_a_second_event_loop_is_rejected() -> None:
    client = AsyncClient(["127.0.0.1:9"], timeout_s=0.1)

    async def use() -> None:
        with pytest.raises(RaftosError):
            await client.kv.put("a", "1")

    async def use_again() -> None:
        with pytest.raises(InvalidInput, match="another event loop"):
            await client.kv.put("a", "1")

    asyncio.run(use())
    asyncio.run(use_again())


async def test_many_callers_form_two_batches_but_calls_made_together_stay_in_order():
    async with members() as (member,), AsyncClient([member.endpoint]) as client:

        async def caller(name):
            first = await client.kv.put("shared", "1")
            await client.kv.put(str(name), "1")
            return first.version

        await client.kv.put("connect", "1")
        assert await asyncio.gather(*map(caller, range(256))) == list(range(1, 257))
        assert member.batches == [1, 256, 128, 128]


@pytest.mark.parametrize("stale_reads", [0, 3])
async def test_calls_to_a_distant_member_do_not_queue(stale_reads: int) -> None:
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        member.delay_s = 0.1
        await client.kv.put("a", "1")
        member.delay_s = 0
        for _ in range(stale_reads):
            await client.kv.get("a", stale=True)
        member.always = HANG
        member.batches.clear()
        calls = []
        async with asyncio.timeout(3):
            for number in range(1, 3 * FLIGHTS):
                calls.append(asyncio.create_task(client.kv.put("a", "1")))
                while len(member.batches) < number:  # noqa: ASYNC110 - the test double has no event
                    await asyncio.sleep(0.005)
        assert member.batches == [1] * len(calls)
        for call in calls:
            call.cancel()


@pytest.mark.parametrize("is_connected", [False, True])
async def test_internal_error_fails_only_its_own_batch(
    monkeypatch: pytest.MonkeyPatch, is_connected: bool
) -> None:
    """On an idle connection a callback handles the response, and otherwise a task."""

    def exhausted(_body: bytes) -> None:
        raise MemoryError

    asyncio.get_running_loop().set_exception_handler(lambda _loop, _context: None)
    async with members() as (member,), AsyncClient([member.endpoint]) as client:
        if is_connected:
            await client.kv.put("a", "1")
        for _ in range(FLIGHTS + 1):
            with monkeypatch.context() as patch:
                patch.setattr(batcher, "_decode_batch", exhausted)
                with pytest.raises(OutcomeUnknown, match="MemoryError"):  # `Fault` means "rolled back".
                    await client.kv.put("a", "1")
                with pytest.raises(Fault, match="MemoryError"):
                    await client.kv.get("a")
            await client.kv.put("a", "1")
