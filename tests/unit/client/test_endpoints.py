"""The choice of the member for the next request, mostly with a fake clock."""

from __future__ import annotations

import asyncio

import pytest

from raftos.client.http.endpoints import GONE_S, PROBE_EVERY_S, STREAM_AVOID_S, Endpoint, Endpoints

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


def test_two_slow_failures_do_not_alternate() -> None:
    clock = Clock()
    endpoints = make_endpoints(clock)
    order = []
    for _ in range(6):
        endpoint = endpoints.pick()
        order.append(endpoint.address.url)
        clock.now += 0.8
        endpoints.set_aside(endpoint, 0.05)
    assert order == [A, B, C, A, B, C]


@pytest.mark.parametrize(("has_quorum", "preferred"), [(True, A), (False, B)])
def test_only_a_response_with_a_quorum_clears_a_failure(has_quorum, preferred) -> None:
    endpoints = make_endpoints(Clock())
    first = endpoints.pick()
    endpoints.set_aside(first, 0.05)
    first.has_quorum = has_quorum
    endpoints.mark_responsive(first)
    assert endpoints.pick().address.url == preferred


@pytest.mark.parametrize(("with_quorum", "is_hung"), [({A, B, C}, False), ({B, C}, True), (set(), False)])
def test_member_without_a_quorum_is_hung_if_another_has_one(with_quorum, is_hung, monkeypatch) -> None:
    monkeypatch.setattr("raftos.client.http.endpoints.PROBE_EVERY_S", 0)

    async def is_live(endpoint):
        endpoint.has_quorum = endpoint.address.url in with_quorum
        return True

    async def check():
        endpoints = Endpoints([A, B, C], is_live, Clock())
        return await endpoints.is_hung(endpoints.pick(), probe_s=0)

    assert asyncio.run(check()) is is_hung


def test_streams_avoid_a_failed_member_for_a_while() -> None:
    clock = Clock()
    endpoints = make_endpoints(clock)
    endpoints.set_aside(endpoints.pick(), 0.05)
    clock.now += 1
    assert {endpoints.pick_for_stream().address.url for _ in range(3)} == {B, C}
    clock.now += STREAM_AVOID_S
    assert {endpoints.pick_for_stream().address.url for _ in range(3)} == {A, B, C}


async def test_survey_finds_the_majority_without_waiting_for_a_frozen_member() -> None:
    async def is_live(endpoint: Endpoint) -> bool:
        if endpoint.address.url == B:
            await asyncio.Event().wait()
        return True

    endpoints = Endpoints([A, B, C], is_live)
    first = endpoints.pick()
    endpoints.set_aside(first, 0.05)
    endpoints.start_survey(first)
    await endpoints.wait_for_survey()
    assert endpoints.pick().address.url == C
    await endpoints.close()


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
        endpoints.set_aside(endpoints.pick(), 0.05)
        await asyncio.sleep(PROBE_EVERY_S * 1.5)
        assert endpoints.pick().address.url == B
        await asyncio.sleep(PROBE_EVERY_S)
        assert endpoints.pick().address.url == A
        await endpoints.close()

    asyncio.run(scenario())
    assert probed == [A, A]
