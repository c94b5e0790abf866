"""The order, bounds and deadlines of `FairQueue`."""

import asyncio
import time
from collections import Counter
from random import Random

import pytest

from raftos.common.fair_queue import FairQueue
from raftos.errors import Overloaded


def new_queue(capacity, **options):
    return FairQueue(capacity, lambda: Overloaded("busy"), **options)


def shares(clients):
    """The cost served in closed loops, by (principal, connection, cost). Each unit takes a millisecond."""
    served = Counter()

    async def main():
        queue, end_s = new_queue(1), time.monotonic() + 4

        async def repeat(client):
            while time.monotonic() < end_s:
                async with queue.request(*client, end_s + 100):
                    await asyncio.sleep(client[2] / 1000)
                    served[client] += client[2]

        await asyncio.gather(*map(repeat, clients))

    asyncio.run(main())
    return served


@pytest.mark.parametrize(
    "clients",
    [
        pytest.param([("a", None, 4)] * 30 + [("b", None, 4)] * 4, id="principals"),
        pytest.param([("a", 1, 4)] * 30 + [("a", 2, 4)] * 4, id="connections"),
        pytest.param([("a", None, 20)] * 8 + [("b", None, 2)] * 8, id="costs"),
    ],
)
def test_shares_are_about_equal(clients):
    first, second = shares(clients).values()
    assert 0.6 < first / second < 1.6


def test_small_request_overtakes_the_large_ones_of_its_principal():
    async def main():
        queue, deadline = new_queue(640), time.monotonic() + 10
        large = [queue.request("a", None, 2000, deadline) for _ in range(30)]
        assert [each.is_admitted for each in large] == [True] + [False] * 29
        assert queue.request("a", None, 1, deadline).is_admitted

    asyncio.run(main())


def test_request_is_rejected_while_there_would_still_be_time_to_serve_it():
    async def main():
        queue, deadline = new_queue(1), time.monotonic() + 8
        queue.request("a", None, 1, deadline)
        with pytest.raises(Overloaded):
            await queue.request("a", None, 1, deadline).wait()
        assert deadline - time.monotonic() == pytest.approx(2, abs=0.1)
        assert len(queue) == 0
        assert queue.in_use == 1
        assert queue.rejected == 1

    asyncio.run(main())


def test_full_queue_rejects_the_busiest_principal():
    async def main():
        queue, deadline = new_queue(1, max_held_bytes=300), time.monotonic() + 10
        tickets = [queue.request(principal, None, 1, deadline, 100) for principal in "aaaab"]
        assert [each.error is not None for each in tickets] == [False, False, False, True, False]

    asyncio.run(main())


@pytest.mark.parametrize("seed", range(5))
def test_cancellations_and_timeouts_neither_leak_nor_exceed_the_capacity(seed):
    async def main():
        queue, random, peaks = new_queue(16, max_held_bytes=50), Random(seed), []

        async def use():
            await asyncio.sleep(random.randrange(20))
            claim = random.choice("ab"), random.choice((None, 1)), random.randint(1, 20)
            async with (
                asyncio.timeout(random.randrange(6)),
                queue.request(*claim, time.monotonic() + random.randrange(8), 5),
            ):
                peaks.append(queue.in_use)
                await asyncio.sleep(random.randrange(2))

        outcomes = await asyncio.gather(*(use() for _ in range(200)), return_exceptions=True)
        assert set(map(type, outcomes)) == {type(None), TimeoutError, Overloaded}
        assert max(peaks) <= 16
        assert len(queue) == 0
        assert queue.in_use == 0
        assert queue._free_bytes == 50
        assert queue._queued == {}

    asyncio.run(main())
