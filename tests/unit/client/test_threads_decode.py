"""Two clients on two threads may receive a type that neither has decoded before."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import msgspec

from raftos.client.core import Core
from raftos.rpc.cluster import ShowStatus

is_preparing, may_finish = threading.Event(), threading.Event()


def slow_int():
    is_preparing.set()
    assert may_finish.wait(30)
    return int


class Inner(msgspec.Struct):
    number: "slow_int()"


class Outer(msgspec.Struct):
    inner: Inner


def ask():
    async def request(_request, decode, **_):
        return decode(b'{"inner": {"number": 1}}')

    verb = SimpleNamespace(name="test", answer=Outer, attempt_timeout_s=None, method="GET", route="/")
    return asyncio.run(Core.ask(SimpleNamespace(request=request), verb, ShowStatus()))


def test_second_thread_never_uses_a_half_prepared_type():
    """Before msgspec 0.23, that ends the process with a segmentation fault."""
    with ThreadPoolExecutor() as threads:
        first = threads.submit(ask)
        assert is_preparing.wait(30)
        second = threads.submit(ask)
        wait([second], 0.1)
        may_finish.set()
        assert first.result() == second.result() == Outer(Inner(1))
