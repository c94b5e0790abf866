"""Waits during an outage, on virtual time: nesting, deadlines and permanent errors."""

import math
import time

import pytest

from raftos.client.outages import RETRY_S, Wait, current_wait, outlasts_outages
from raftos.errors import NotFound, Unavailable
from raftos.rpc.chunks import LOST

OUTAGE_S = 5
"""Longer than every deadline here, so that a wait which ignores its deadline succeeds instead of hanging."""


class Outage:
    """A cluster whose queries fail for `OUTAGE_S` from now."""

    def __init__(self, error=None):
        self._error = error or Unavailable("no leader")
        self._end_s = time.monotonic() + OUTAGE_S
        self.queries = 0

    async def query(self):
        self.queries += 1
        if time.monotonic() < self._end_s:
            raise self._error
        return "result"


async def successful_query():
    return "result"


def never_closed():
    return False


async def test_first_query_is_not_retried():
    outage = Outage()
    with pytest.raises(Unavailable):
        await Wait().retry(outage.query, never_closed)
    assert outage.queries == 1


async def test_query_is_retried_once_one_has_succeeded():
    wait = Wait()
    await wait.retry(successful_query, never_closed)
    assert await wait.retry(Outage().query, never_closed) == "result"


async def test_inner_wait_retries_if_the_outer_one_has_begun():
    with Wait(has_begun=True).active():
        assert await Wait().retry(Outage().query, never_closed) == "result"


async def test_successful_query_begins_every_enclosing_wait():
    outermost = Wait()
    with outermost.active(), Wait().active():
        await Wait().retry(successful_query, never_closed)
    assert outermost.has_begun


@pytest.mark.parametrize(("outer_s", "inner_s"), [(1, math.inf), (1, 3), (3, 1), (math.inf, 1)])
async def test_nested_wait_ends_at_the_earlier_deadline(outer_s, inner_s):
    start_s = time.monotonic()
    with Wait(has_begun=True, deadline=start_s + outer_s).active():
        inner = Wait(deadline=start_s + inner_s)
        with pytest.raises(Unavailable):
            await inner.retry(Outage().query, never_closed)
    assert time.monotonic() >= start_s + 1
    assert time.monotonic() < start_s + 1 + 2 * RETRY_S


async def test_generator_ends_at_its_consumers_deadline():
    @outlasts_outages
    async def results():
        yield await current_wait().retry(Outage().query, never_closed)

    with Wait(has_begun=True, deadline=time.monotonic() + 1).active(), pytest.raises(Unavailable):
        await anext(results())


async def test_consumer_runs_outside_the_generators_wait():
    @outlasts_outages
    async def results():
        yield "result"

    assert [current_wait() async for _ in results()] == [None]


@pytest.mark.parametrize("error", [Unavailable(LOST), NotFound("no such task")], ids=["lost", "not found"])
async def test_permanent_error_is_not_retried(error):
    outage = Outage(error)
    with pytest.raises(type(error)):
        await Wait(has_begun=True).retry(outage.query, never_closed)
    assert outage.queries == 1


async def test_closing_the_client_ends_the_wait():
    outage = Outage()
    with pytest.raises(Unavailable):
        await Wait(has_begun=True).retry(outage.query, lambda: outage.queries >= 3)
    assert outage.queries == 3


async def test_each_outage_is_reported_once(caplog):
    wait = Wait(has_begun=True)
    await wait.retry(Outage().query, never_closed)
    await wait.retry(Outage().query, never_closed)
    assert caplog.text.count("waiting for the cluster to return") == 2
