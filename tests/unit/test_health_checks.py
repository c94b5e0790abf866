"""The `Host` header of HTTP health checks, against a server with virtual hosts."""

import asyncio
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest

from raftos.probes.health import Prober
from raftos.state.domains.services import HealthCheck


@asynccontextmanager
async def probing(statuses, *, is_host_fixed=False):
    """`statuses` has that of the `route` and of the `default` host. With None, the server never responds."""

    async def serve(reader, writer):
        with closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            if status := statuses["route" if b"Host: shop.test\r\n" in head else "default"]:
                writer.write(b"HTTP/1.1 %d X\r\n\r\n" % status)
            else:
                await reader.read()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        prober = Prober(HealthCheck("http"), "shop.test", is_host_fixed=is_host_fixed)
        yield partial(prober, *server.sockets[0].getsockname())


@pytest.mark.parametrize(
    ("route", "default", "is_host_fixed", "failure"),
    [(404, 200, False, ""), (200, 400, False, ""), (503, 404, False, "503"), (404, 200, True, "404")],
)
async def test_either_host_passes_unless_one_is_chosen(route, default, is_host_fixed, failure):
    async with probing({"route": route, "default": default}, is_host_fixed=is_host_fixed) as check:
        assert [(await check())[-3:] for _ in range(2)] == [failure] * 2


async def test_default_host_does_not_hide_the_failure_of_a_route_that_has_passed():
    async with probing(statuses := {"route": 200, "default": 200}) as check:
        assert await check() == ""
        statuses["route"] = 503
        assert await check() == "HTTP status 503"


async def test_route_that_hangs_costs_one_check():
    async with probing({"route": None, "default": 200}) as check:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(check(), 0.2)
        assert [await check() for _ in range(3)] == [""] * 3
