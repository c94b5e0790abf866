"""The client's estimate of cluster time, the request ids generated from it, and older members' errors."""

from __future__ import annotations

import time

import pytest

from raftos.client import AsyncClient
from raftos.client.http.pool import ClusterClock, error_from
from raftos.errors import ErrorBody, InvalidInput, NotEnabled
from raftos.state.command import created_ms, format_request_id, parse_request_id


def test_request_ids_are_distinct_version_7_and_carry_cluster_time() -> None:
    clock = ClusterClock()
    ids = [clock.mint() for _ in range(10_000)]
    assert len(set(ids)) == len(ids)
    assert all(
        parse_request_id(format_request_id(request_id)) == request_id for request_id in (ids[0], ids[-1])
    )
    assert abs(created_ms(ids[0]) - time.time() * 1000) < 1_000


def test_response_timestamp_sets_the_clock() -> None:
    clock = ClusterClock()
    clock.observe(1_000_000)
    assert 1_000_000 <= created_ms(clock.mint()) < 1_001_000


def test_two_clients_generate_different_ids() -> None:
    one, other = ClusterClock(), ClusterClock()
    assert one.mint()[6:] != other.mint()[6:]


async def test_request_id_has_the_time_of_the_majority(cluster, memory_cluster) -> None:
    """A member that restarts behind a partition has missed the time for which it was down."""
    memory_cluster.cut("n1")
    memory_cluster.members["n1"].behind_ms = 3_600_000
    earliest_ms = memory_cluster.members["n2"].cluster_time_ms() - 60_000
    async with AsyncClient(cluster) as client:
        assert created_ms(await client._core.new_request_id()) > earliest_ms


@pytest.mark.parametrize(
    ("message", "advises_upgrade"),
    [
        ("unknown field `max_failures` in `command.spec`", True),
        ("unknown field `retry_delay_ms` in `spec`", True),
        ("missing field `argv` in `command.spec`", False),
    ],
)
def test_task_option_that_a_member_lacks_advises_an_upgrade(message: str, advises_upgrade: bool) -> None:
    error = error_from(ErrorBody(code="invalid", message=message, retryable=False))
    assert type(error) is (NotEnabled if advises_upgrade else InvalidInput)
    assert ("upgrade all members" in error.message) == advises_upgrade
