"""Client retries and failover, with faults injected on real sockets."""

from __future__ import annotations

import asyncio
import time

import pytest

from raftos.errors import (
    Conflict,
    NoQuorum,
    NoSpace,
    NotFound,
    NotReady,
    OutcomeUnknown,
    RaftosError,
    Unauthorized,
    Unreachable,
)
from tests.unit.client.fake_member import (
    GARBAGE,
    HANG,
    NO_QUORUM,
    RESET,
    UNKNOWN,
    Fault,
    applied_once,
    client_of,
    members,
)

pytestmark = pytest.mark.timeout(30)


@pytest.mark.parametrize("applies_first", [False, True])
@pytest.mark.parametrize("fault", [HANG, RESET, GARBAGE, NO_QUORUM, UNKNOWN, NotReady("the disk is full")])
async def test_write_is_applied_once_despite_each_fault(fault: Fault, applies_first: bool) -> None:
    async with members(3) as listed, client_of(listed) as client:
        listed[0].faults = [fault]
        listed[0].applies_first = applies_first
        written = await client.kv.put("a", "1")
        assert written.version == 1
        assert [len(member.batches) for member in listed] == [1, 1, 0]
        # Repeat on an idle connection, where the first attempt runs without a task.
        listed[1].faults = [fault]
        listed[1].applies_first = applies_first
        assert (await client.kv.put("b", "1")).version == 1
        assert applied_once(listed[0])
        assert sum(len(member.batches) for member in listed) == 4


async def test_dead_first_endpoint_is_skipped_quickly() -> None:
    async with members(2) as listed:
        await listed[0].stop()
        async with client_of(listed) as client:
            began = time.monotonic()
            for number in range(20):
                await client.kv.put(f"{number}", "1")
            assert time.monotonic() - began < 3


async def test_hung_member_is_avoided_until_a_probe_succeeds() -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].always = HANG
        began = time.monotonic()
        await client.kv.put("a", "1")
        assert time.monotonic() - began >= 0.5
        await asyncio.gather(*(client.kv.put(f"b{number}", "1") for number in range(50)))
        assert len(listed[0].batches) == 1
        listed[0].always = None
        await asyncio.sleep(2)
        await listed[1].stop()
        await client.kv.put("c", "1")
        assert listed[0].probes >= 1


async def test_the_client_stays_with_the_member_that_served_it() -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].faults = [NO_QUORUM]
        for number in range(10):
            await client.kv.put(f"{number}", "1")
            await asyncio.sleep(0.01)
        assert len(listed[0].batches) == 1
        assert len(listed[1].batches) == 10


async def test_write_is_retried_with_backoff_during_an_election() -> None:
    async with members(3) as listed, client_of(listed) as client:
        for member in listed:
            member.always = NO_QUORUM
        write = asyncio.create_task(client.kv.put("a", "1"))
        await asyncio.sleep(0.6)
        attempts = [len(member.batches) for member in listed]
        for member in listed:
            member.always = None
        healed = time.monotonic()
        await write
        assert time.monotonic() - healed < 3
        # After the first two rounds, the random pauses last at least 50 ms.
        assert all(2 <= count <= 14 for count in attempts), attempts


@pytest.mark.parametrize(
    ("fault", "write_error"),
    [(NO_QUORUM, NoQuorum), (HANG, OutcomeUnknown), (UNKNOWN, OutcomeUnknown), (RESET, OutcomeUnknown)],
)
async def test_timeout_error_says_whether_write_may_be_applied(
    fault: Fault, write_error: type[RaftosError]
) -> None:
    """A write raises NoQuorum only if it was certainly not applied. A read always raises NoQuorum."""
    async with members(2) as listed, client_of(listed, timeout_s=0.5, attempt_timeout_s=0.2) as client:
        for member in listed:
            member.always = fault
        began = time.monotonic()
        outcomes = await asyncio.gather(client.kv.put("a", "1"), client.kv.get("a"), return_exceptions=True)
        assert 0.4 < time.monotonic() - began < 3
        assert [type(outcome) for outcome in outcomes] == [write_error, NoQuorum]
        assert "nothing was changed" not in str(outcomes[1])


async def test_one_uncertain_attempt_makes_the_outcome_unknown() -> None:
    async with members(1) as listed, client_of(listed, timeout_s=0.4) as client:
        listed[0].faults = [RESET]
        listed[0].faults += [NO_QUORUM] * 100
        with pytest.raises(OutcomeUnknown, match="may have been applied") as caught:
            await client.kv.put("a", "1")
        assert NO_QUORUM.message not in caught.value.message


async def test_outcome_unknown_quotes_the_uncertain_attempt() -> None:
    """Quoting a later "not applied" error would contradict the unknown outcome."""
    async with members(1) as listed, client_of(listed, timeout_s=0.4) as client:
        listed[0].faults = [UNKNOWN]
        listed[0].faults += [NO_QUORUM] * 100
        with pytest.raises(OutcomeUnknown, match=rf"\(last: {UNKNOWN.message}\)"):
            await client.kv.put("a", "1")


async def test_stopped_cluster_is_unreachable() -> None:
    async with members(2) as listed:
        for member in listed:
            await member.stop()
        async with client_of(listed, timeout_s=0.4) as client:
            with pytest.raises(Unreachable, match="is the cluster running"):
                await client.kv.put("a", "1")


@pytest.mark.parametrize("call", [lambda client: client.kv.put("a", "1"), lambda client: client.status()])
async def test_unreachable_cluster_names_every_endpoint(call) -> None:
    """One may be a forwarded port, and the others addresses that this host could never reach."""
    async with members(3) as listed:
        for member in listed:
            await member.stop()
        async with client_of(listed, timeout_s=0.4) as client:
            with pytest.raises(Unreachable) as raised:
                await call(client)
        for member in listed:
            assert member.endpoint in raised.value.message


async def test_non_retryable_errors_are_not_retried() -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].item_errors = {"a": Conflict("the key is at version 3")}
        with pytest.raises(Conflict, match="version 3"):
            await client.kv.put("a", "1")
        with pytest.raises(NotFound):
            await client.kv.get("nothing")
        listed[0].faults = [Unauthorized("the secret is wrong")]
        with pytest.raises(Unauthorized):
            await client.kv.put("a", "1")
        assert len(listed[0].batches) == 3
        assert len(listed[1].batches) == 0


async def test_only_retryable_batch_items_are_resent() -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].item_errors = {"b": UNKNOWN, "c": Conflict("no")}
        outcomes = await asyncio.gather(*(client.kv.put(key, "1") for key in "abc"), return_exceptions=True)
        assert [type(outcome).__name__ for outcome in outcomes] == ["Written", "Written", "Conflict"]
        assert [member.batches for member in listed] == [[3], [1]]


@pytest.mark.parametrize("offset_ms", [-3_600_000, 3_600_000])
async def test_first_write_fails_over_at_any_cluster_time(offset_ms: int) -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].cluster.time_ms += offset_ms
        listed[0].faults, listed[0].applies_first = [RESET], True
        assert (await client.kv.put("a", "1")).version == 1
        assert list(listed[0].cluster.sent.values()) == [2]


async def test_client_reads_cluster_time_again_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftos.client.http.pool.CLOCK_VALID_S", 0.0)
    async with members(2) as listed, client_of(listed) as client:
        await client.kv.put("a", "1")
        listed[0].cluster.time_ms -= 3_600_000
        listed[0].faults = [RESET]
        assert (await client.kv.put("a", "2")).version == 2


async def test_first_write_is_not_sent_to_a_hung_member() -> None:
    async with members(2) as listed, client_of(listed) as client:
        listed[0].always, listed[0].reports_time = HANG, False
        assert (await client.kv.put("a", "1")).version == 1
        assert [member.batches for member in listed] == [[], [1]]


async def test_rejected_request_id_is_replaced() -> None:
    async with members(1) as listed, client_of(listed) as client:
        assert (await client.kv.put("a", "1")).version == 1
        listed[0].cluster.time_ms += 3_600_000
        assert (await asyncio.wait_for(client.kv.put("b", "1"), 5)).version == 1
        assert listed[0].batches == [1, 1, 1]


async def test_expired_id_is_not_replaced_after_an_uncertain_attempt() -> None:
    """A new id could apply the write a second time."""
    async with members(1) as listed, client_of(listed) as client:
        await client.kv.put("before", "1")
        listed[0].cluster.time_ms += 3_600_000
        listed[0].faults = [RESET]
        with pytest.raises(OutcomeUnknown, match="earlier attempt"):
            await client.kv.put("a", "1")
        assert "a" not in listed[0].cluster.values


async def test_no_space_after_an_uncertain_attempt_leaves_the_outcome_unknown() -> None:
    async with members(1) as listed, client_of(listed) as client:
        await client.kv.put("before", "1")
        listed[0].item_errors = {"a": NoSpace("the disks are nearly full")}
        listed[0].faults = [RESET]
        with pytest.raises(OutcomeUnknown, match="earlier attempt"):
            await client.kv.put("a", "1")


async def test_stale_reads_are_not_blocked_by_pending_writes() -> None:
    async with members(1) as listed, client_of(listed) as client:
        await client.kv.put("a", "1")
        listed[0].item_errors = {"b": NO_QUORUM}
        listed[0].faults = [HANG, HANG]
        writes = [asyncio.create_task(client.kv.put("b", "1")), asyncio.create_task(client.kv.get("a"))]
        await asyncio.sleep(0.1)
        listed[0].faults = []
        assert (await asyncio.wait_for(client.kv.get("a", stale=True), 0.3)).value == b"1"
        await asyncio.gather(*writes)
