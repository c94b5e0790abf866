"""The choice of the member for the next request, mostly with a fake clock."""

from __future__ import annotations

import asyncio

import pytest

from raftos.client.http.endpoints import GONE_S, PROBE_EVERY_S, Endpoint, Endpoints

A, B, C = (f"http://127.0.0.1:{port}" for port in (1, 2, 3))


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


async def never_live(endpoint: Endpoint) -> bool:
    return False


def make_endpoints(clock: Clock) -> Endpoints:
    return Endpoints([A, B, C], never_live, clock)


def test_first_listed_member_is_preferred() -> None:
    assert make_endpoints(Clock()).pick().address.url == A


def test_failed_member_is_avoided_temporarily() -> None:
    clock = Clock()
    endpoints = make_endpoints(clock)
    endpoints.set_aside(endpoints.pick(), 0.05)
    assert endpoints.pick().address.url == B
    clock.now += 0.06
    assert endpoints.pick().address.url == A


def test_most_recently_responsive_member_is_preferred() -> None:
    clock = Clock()
    endpoints = make_endpoints(clock)
    endpoints.mark_responsive(endpoints.pick())
    endpoints.set_aside(endpoints.pick(), 0.05)
    clock.now += 0.01
    endpoints.mark_responsive(endpoints.pick())
    clock.now += 1
    assert endpoints.pick().address.url == B


def test_members_rotate_when_all_have_failed() -> None:
    clock = Clock()
    endpoints = make_endpoints(clock)
    order = []
    for _ in range(6):
        endpoint = endpoints.pick()
        order.append(endpoint.address.url)
        endpoints.set_aside(endpoint, 0.05)
        clock.now += 0.001
    assert order == [A, B, C, A, B, C]
    assert not endpoints.any_ready()


@pytest.mark.timeout(10)
def test_successful_probe_restores_an_unresponsive_member() -> None:
    probed: list[str] = []

    async def live_the_second_time(endpoint: Endpoint) -> bool:
        probed.append(endpoint.address.url)
        return len(probed) == 2

    async def scenario() -> None:
        endpoints = Endpoints([A, B], live_the_second_time)
        endpoints.set_aside(endpoints.pick(), GONE_S)
        assert endpoints.pick().address.url == B
        await asyncio.sleep(PROBE_EVERY_S * 1.5)
        assert endpoints.pick().address.url == B
        await asyncio.sleep(PROBE_EVERY_S)
        assert endpoints.pick().address.url == A
        await endpoints.close()

    asyncio.run(scenario())
    assert probed == [A, A]
