"""The blocking client: threads, interrupts, shutdown, forks and misuse."""

from __future__ import annotations

import asyncio
import gc
import inspect
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

import pytest

from raftos import Client
from raftos.client.aio import AsyncClient
from raftos.client.namespaces import AsyncNouns
from raftos.errors import Conflict, InvalidInput, NotFound, OutcomeUnknown, Unreachable
from tests.unit.client.programs import run

pytestmark = pytest.mark.timeout(30)


def threads() -> int:
    return sum(thread.name == "raftos-client" for thread in threading.enumerate())


def test_methods_work_without_an_event_loop(cluster: list[str]) -> None:
    with Client() as client:
        assert client.kv.put("a", "1").version == 1
        assert client.kv.get("a").value == b"1"
        assert [item.key for item in client.kv.list()] == ["a"]
        client.kv.delete("a")
        with pytest.raises(NotFound):
            client.kv.get("a")
        assert client.status().leader == client.leader.show().leader
        assert len(client.members.list()) == 3


ASYNC_ONLY = {
    "aclose",
    "completed_pages",
    "execute",
    "export_pages",
    "history_pages",
    "deleted_pages",
    "map_pages",
    "output",
    "find_pages",
    "pages",
    "tree_pages",
    "unread_pages",
}
"""Async-only methods: the blocking client has them under other names, or they are building blocks."""
NAMESPACES = sorted(name for name, member in vars(AsyncNouns).items() if isinstance(member, cached_property))


@pytest.mark.parametrize("noun", [*NAMESPACES, None])
def test_every_async_method_has_a_blocking_counterpart(noun: str | None) -> None:
    """Each blocking method also has the same parameters and a docstring."""
    client, original = Client(["127.0.0.1:9"]), AsyncClient(["127.0.0.1:9"])
    ours, theirs = (getattr(each, noun) if noun else each for each in (client, original))
    methods = {name: method for name, method in inspect.getmembers(type(theirs)) if not name.startswith("_")}
    for name in methods.keys() - {*ASYNC_ONLY, *NAMESPACES}:
        parameters = inspect.signature(getattr(ours, name)).parameters.keys()
        parameters -= {"text"} if (noun, name) == ("files", "open") else set()  # Only blocking files decode.
        assert parameters == inspect.signature(getattr(theirs, name)).parameters.keys(), name
        assert inspect.getdoc(getattr(type(ours), name)), name
    assert sorted(name for name in dir(Client) if name in NAMESPACES) == NAMESPACES


@pytest.fixture
def virtual_timers(monkeypatch):
    """The timers of uvloop run in real time, where a stall expires a short lock."""
    monkeypatch.setattr("raftos.client.blocking.new_event_loop", asyncio.new_event_loop)


@pytest.mark.usefixtures("virtual_timers")
def test_lock_is_renewed_while_the_block_sleeps(cluster: list[str]) -> None:
    with Client() as client:
        with client.lock("a", ttl_s=1, owner="me") as held:
            time.sleep(1.5)
            assert not held.lost
            assert held.name == "a"
            assert held.owner == "me"
            assert held.token == client.lock.show("a").token
            with pytest.raises(Conflict, match="'me'"), client.lock("a", wait_s=0):
                pass
        assert client.lock.list() == []
        assert not held.release()


@pytest.mark.usefixtures("virtual_timers")
def test_until_lost_wakes_a_thread_on_loss_or_release(cluster: list[str]) -> None:
    with Client() as client, ThreadPoolExecutor(1) as pool:
        held = client.lock("a", ttl_s=1).acquire()
        losing = pool.submit(held.until_lost)
        client.lock.release("a", held.token)
        assert "not held with token" in (losing.result(5) or "")
        assert held.lost
        with client.lock("a") as held:
            keeping = pool.submit(held.until_lost)
        assert keeping.result(5) is None


def test_ctrl_c_ends_the_wait_for_a_lock(cluster: list[str]) -> None:
    """Any thread may get the signal. The interrupted waiter does not acquire the lock later."""
    with Client() as client:
        with client.lock("a"):
            threading.Timer(0.3, signal.raise_signal, (signal.SIGINT,)).start()
            with pytest.raises(KeyboardInterrupt):
                client.lock("a").acquire()
        time.sleep(0.3)
        assert client.lock.list() == []


def test_many_threads_share_one_client(cluster: list[str]) -> None:
    with Client() as client, ThreadPoolExecutor(16) as pool:

        def write(name: int) -> list[int]:
            return [client.kv.put(f"{name}", f"{number}").version for number in range(20)]

        assert list(pool.map(write, range(16))) == [list(range(1, 21))] * 16


def test_errors_arrive_in_the_calling_thread() -> None:
    with Client(["127.0.0.1:9"], timeout_s=0.1) as client, pytest.raises(Unreachable):
        client.kv.put("a", "1")


def test_use_after_close_is_rejected() -> None:
    client = Client(["127.0.0.1:9"])
    client.close()
    client.close()
    with pytest.raises(InvalidInput, match="closed"):
        client.kv.put("a", "1")
    with pytest.raises(InvalidInput, match="closed"):
        client.status()
    assert threads() == 0


def test_call_from_the_background_loop_raises_instead_of_deadlocking() -> None:
    with Client(["127.0.0.1:9"], timeout_s=0.1) as client:

        async def inside() -> None:
            client.kv.put("a", "1")

        with pytest.raises(InvalidInput, match="deadlock"):
            client._background.run(inside())


def test_close_from_another_thread_fails_pending_calls() -> None:
    client = Client(["127.0.0.1:9"], timeout_s=30)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.kv.put, "a", "1")
        threading.Event().wait(0.2)
        client.close()
        with pytest.raises((OutcomeUnknown, Unreachable), match="client was closed"):
            waiting.result(5)


def test_garbage_collected_client_stops_its_thread() -> None:
    """A reference to one of its namespaces keeps the client alive."""
    kv = Client(["127.0.0.1:9"], timeout_s=0.1).kv
    gc.collect()
    with pytest.raises(Unreachable):
        kv.put("a", "1")
    del kv
    deadline = time.monotonic() + 5
    while threads() and time.monotonic() < deadline:
        time.sleep(0.05)
        gc.collect()
    assert threads() == 0


def test_the_interpreter_exits_cleanly_with_a_client_open(cluster: list[str]) -> None:
    ended = run("from raftos import Client; client = Client(); print(client.kv.put('a', '1').version)")
    assert ended.returncode == 0
    assert ended.stdout == "1\n"
    assert ended.stderr == ""


FORKING = """
import os, sys
from raftos import Client
from raftos.errors import InvalidInput

client = Client()
client.kv.put("a", "parent")
held = client.lock("l", wait_s=0).acquire()
events = client.events(since=0)
next(events)
for name in "bcd":
    if not os.fork():
        assert client.kv.put("a", name).version > 1
        assert held.lost and not held.release()
        with client.lock(name), client.kv.watch(name) as changes:
            client.kv.put(name, "child")
            assert next(changes).key == name
        try:
            next(events)
        except InvalidInput as error:
            assert "after the fork" in error.message
            sys.exit(7)
for _ in "bcd":
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
assert client.lock.show("l").token == held.token and not held.lost
assert [item.key for item in client.kv.list()] == ["a", "b", "c", "d"]
assert client.kv.get("a").version == 4 and next(events)
held.release()
"""


@pytest.mark.slow
def test_client_reconnects_in_a_forked_child(cluster: list[str]) -> None:
    """Held locks and open streams stay with the parent."""
    ended = run(FORKING)
    assert ended.returncode == 0
    assert ended.stdout == ""
    assert ended.stderr == ""


def test_the_daemon_does_not_load_the_client() -> None:
    ended = run(
        "import sys, raftos\n"
        "assert [name for name in sys.modules if name.startswith('raftos.')] == []\n"
        "raftos.Client\n"
        "assert 'raftos.client.sync' in sys.modules and 'aiohttp' not in sys.modules\n"
    )
    assert ended.returncode == 0
    assert ended.stderr == ""


@pytest.mark.slow
def test_mirror_is_a_context_manager_that_shows_no_values(cluster: list[str]) -> None:
    with Client() as client:
        client.kv.put("c/password", "hunter2")
        with client.kv.mirror("c/") as mirror:
            assert list(mirror.values()) == [b"hunter2"]
            assert repr(mirror).endswith(f" of 1 keys at revision {mirror.revision}>")
