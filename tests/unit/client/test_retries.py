"""A write is applied at most once, under every pair of a lost response and a member that cannot serve."""

import asyncio
from itertools import product

import pytest

from raftos.errors import Expired, NoSpace, NotReady, OutcomeUnknown, Overloaded, RaftosError, RateLimited
from tests.unit.client.fake_member import (
    GARBAGE,
    HANG,
    NO_QUORUM,
    PROXY_ERROR,
    RESET,
    UNKNOWN,
    applied_once,
    client_of,
    members,
)

LOST = list(product([HANG, RESET, PROXY_ERROR, UNKNOWN], [True, False]))
"""A fault, and whether the write is applied before it."""
NOT_READY = [
    (each, False) for each in (NotReady("starting"), NO_QUORUM, Overloaded("busy"), RateLimited("wait"))
]
FINAL = [(Expired("the request id is too old"), False), (NoSpace("the disk is full"), False)]
WRITES = {
    "batched": lambda client, key: client.kv.put(key, "1"),
    "rpc": lambda client, key: client.secrets.set(key, "1"),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=list(WRITES))
each_readiness = pytest.mark.parametrize("is_ready", [True, False])


async def outcome_of(write, script, *, is_ready, size=1, is_connected=False):
    """The write's result or error, and how often it was applied."""
    async with members(size) as listed, client_of(listed, timeout_s=60) as client:
        cluster = listed[0].cluster
        cluster.is_ready = is_ready
        if is_connected:
            await write(client, "earlier")
        cluster.script = list(script)
        try:
            outcome = await write(client, "a")
        except RaftosError as error:
            outcome = error
        assert not cluster.script
        return outcome, cluster.values.get("a", (b"", 0))[1]


@each_write
@each_readiness
async def test_lost_response_is_retried_with_its_id(write, is_ready):
    for lost in LOST:
        written, applied = await outcome_of(write, [lost], is_ready=is_ready)
        assert written.version == 1, lost
        assert applied == 1, lost


@pytest.mark.slow
@each_write
@each_readiness
@pytest.mark.parametrize(("size", "is_connected"), [(1, False), (1, True), (3, False)])
async def test_write_is_applied_once_under_every_pair(write, is_ready, size, is_connected):
    for script in (*product(LOST, NOT_READY), *product(NOT_READY, LOST), *product(LOST, LOST)):
        written, applied = await outcome_of(
            write, script, is_ready=is_ready, size=size, is_connected=is_connected
        )
        assert written.version == 1, script
        assert applied == 1, script


@each_write
@each_readiness
@pytest.mark.parametrize("final", FINAL, ids=["expired", "no_space"])
async def test_rejected_retry_leaves_the_outcome_unknown(write, is_ready, final):
    for between in ([], NOT_READY[:1]):
        error, applied = await outcome_of(write, [(RESET, True), *between, final], is_ready=is_ready)
        assert type(error) is OutcomeUnknown, between
        assert applied == 1, between


@each_write
@each_readiness
async def test_write_that_was_never_applied_gets_a_new_id_or_a_certain_error(write, is_ready):
    expired, no_space = FINAL
    written, applied = await outcome_of(write, [NOT_READY[0], expired, (RESET, True)], is_ready=is_ready)
    assert written.version == 1
    assert applied == 1
    error, applied = await outcome_of(write, [NOT_READY[0], no_space], is_ready=is_ready)
    assert type(error) is NoSpace
    assert applied == 0


@each_readiness
async def test_undecodable_response_never_applies_a_write_again(is_ready):
    written, applied = await outcome_of(WRITES["batched"], [(GARBAGE, True), NOT_READY[0]], is_ready=is_ready)
    assert written.version == 1
    assert applied == 1
    error, applied = await outcome_of(WRITES["rpc"], [(GARBAGE, True)], is_ready=is_ready)
    assert isinstance(error, OutcomeUnknown)
    assert applied == 1


async def test_batch_that_times_out_is_retried_in_smaller_ones():
    async with members() as [member], client_of([member], timeout_s=10) as client:
        member.max_items = 200
        await asyncio.gather(*(client.kv.put(f"key/{number}", "1") for number in range(600)))
        assert member.batches[0] > member.max_items
        assert len(member.cluster.values) == 600
        assert applied_once(member)
