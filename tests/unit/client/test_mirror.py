"""Key-value mirrors, against three members with the real API."""

from __future__ import annotations

import asyncio
import gc
import itertools
import queue
import random
import threading
import time
import weakref

import pytest

from raftos import Client
from raftos.client import AsyncClient
from raftos.errors import InvalidInput
from raftos.state import events
from raftos.state.domains.kv import Put, TxnDelete, TxnPut
from tests.unit.client.mirror_faults import lose_member
from tests.unit.client.programs import run
from tests.waiting import until

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("cluster")]

WAIT_S = 5.0


async def test_mirror_tracks_its_prefix_and_reports_changes() -> None:
    changes: list[tuple[str, bytes | None]] = []
    async with AsyncClient() as client:
        await client.batch([Put(f"c/{number:04}", b"0") for number in range(1_500)])
        async with client.kv.mirror("c/", on_change=lambda *change: changes.append(change)) as mirror:
            assert len(mirror) == 1_500
            await client.kv.put("d", "1")
            await client.kv.put("c/0000", b"\xff")
            await until(lambda: mirror["c/0000"] == b"\xff")
            await client.kv.txn(writes=[TxnPut("c/0000", b"2"), TxnPut("c/new", b""), TxnDelete("c/0001")])
            await until(lambda: "c/new" in mirror)
            assert mirror["c/0000"] == b"2"
            assert mirror.get("c/0001") is None
            assert len(mirror) == 1_500
            assert mirror == {item.key: item.value async for item in client.kv.list("c/")}
            assert mirror.age_ms < 1_000
        await client.kv.put("c/0000", b"later")
        assert changes == [("c/0000", b"\xff"), ("c/0000", b"2"), ("c/new", b""), ("c/0001", None)]
        assert mirror["c/0000"] == b"2", "it was closed before"


@pytest.mark.slow
async def test_mirror_is_monotonic_and_converges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections break, events are compacted, and keys are deleted and rewritten."""
    monkeypatch.setattr(events, "KEEP_REVISIONS", 20)
    choice = random.Random(1)
    numbers = itertools.count(1)
    shown: list[tuple[str, bytes | None]] = []

    def write(client: Client, count: int) -> None:
        """Write increasing numbers or delete keys. Called on the event loop, this blocks the mirror."""
        for _ in range(count):
            key = f"c/{choice.randrange(5)}"
            if choice.random() < 0.3:
                client.kv.txn(writes=[TxnDelete(key)])
            else:
                client.kv.put(key, str(next(numbers)))

    with Client() as writer:
        async with AsyncClient() as client:
            write(writer, 5)
            async with client.kv.mirror("c/", on_change=lambda *change: shown.append(change)) as mirror:
                for count in (3, 150, 10, 150, 1, 0):
                    writing = asyncio.create_task(asyncio.to_thread(write, writer, 20))
                    await asyncio.sleep(choice.uniform(0, 0.05))
                    lose_member(mirror)
                    await writing
                    lose_member(mirror)
                    write(writer, count)
                    await asyncio.sleep(choice.uniform(0, 0.05))
                await client.kv.put("c/last", str(next(numbers)))
                await until(lambda: "c/last" in mirror)
                assert mirror == {item.key: item.value async for item in client.kv.list("c/")}
    for key in dict(shown):
        values = [int(value) for changed, value in shown if changed == key and value is not None]
        assert values == sorted(values)


async def test_failing_callback_is_logged_and_mirror_continues(caplog: pytest.LogCaptureFixture) -> None:
    changes: list[str] = []

    def fail(key: str, _value: bytes | None) -> None:
        changes.append(key)
        raise RuntimeError("no room for news")

    async with AsyncClient() as client, client.kv.mirror("", on_change=fail) as mirror:
        await client.kv.put("a", "1")
        await client.kv.put("b", "1")
        await until(lambda: len(mirror) == 2)
    assert changes == ["a", "b"]
    assert "no room for news" in caplog.text


async def test_reading_an_unloaded_mirror_raises() -> None:
    async with AsyncClient() as client:
        with pytest.raises(InvalidInput, match="await it"):
            len(client.kv.mirror("c/"))


def test_blocking_client_has_mirrors() -> None:
    """The callback runs on another thread and may use the client. An unused mirror without one stops."""
    copied = threading.Event()
    with Client() as client:

        def copy(key: str, value: bytes | None) -> None:
            client.kv.put(f"copy/{key}", value or "gone")
            copied.set()

        mirror = client.kv.mirror("c/", on_change=copy)
        client.kv.put("c/a", "1")
        assert copied.wait(WAIT_S)
        assert dict(mirror) == {"c/a": b"1"}
        assert client.kv.get("copy/c/a").value == b"1"
        source = client.kv.mirror("c/").source
        assert source._task is not None
        while not source._task.done():
            time.sleep(0.002)
        client.kv.put("c/a", "2")
        assert source.values == {"c/a": b"1"}


FORKING = """
import os, sys, time
from raftos import Client

def wait_for(value):
    while config["a"] != value:
        time.sleep(0.01)

client = Client()
client.kv.put("a", "1")
heard = []
config = client.kv.mirror("", on_change=lambda *change: heard.append(change))
assert config["a"] == b"1"
if not os.fork():
    client.kv.put("a", "2")
    assert config["a"] in {b"2", b"3"}  # The parent may have written again.
    wait_for(b"3")
    while ("a", b"3") not in heard:
        time.sleep(0.01)
    sys.exit(7)
wait_for(b"2")
client.kv.put("a", "3")
assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
wait_for(b"3")
"""


def test_mirror_resumes_in_a_forked_child() -> None:
    ended = run(FORKING)
    assert ended.returncode == 0
    assert ended.stdout == ""
    assert ended.stderr == ""


USED_AFTER_FORK = """
import gc, os, queue, sys
from raftos import Client

client, changes = Client(), queue.SimpleQueue()
client.kv.mirror("", on_change=lambda key, _: changes.put((os.getpid(), key)))
config = client.kv.mirror("")
for use in ("client.status()", "config.age_ms", "config.revision"):
    if not os.fork():
        if os.fork():  # Twice, as a server that daemonizes does.
            os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
        gc.collect()
        eval(use)
        Client().kv.put(use, "1")
        while changes.get(timeout=10) != (os.getpid(), use):
            pass
        sys.exit()
    assert os.wait()[1] == 0, use
"""


@pytest.mark.slow
def test_any_use_resumes_the_mirrors_of_a_forked_child() -> None:
    ended = run(USED_AFTER_FORK)
    assert ended.returncode == 0
    assert ended.stderr == ""


def test_blocking_mirror_without_a_variable_calls_back_until_the_client_closes() -> None:
    changes = queue.SimpleQueue()

    async def awaited(key, _):
        await asyncio.sleep(0)
        changes.put(key)

    with Client() as client:
        source = weakref.ref(client.kv.mirror("a", on_change=lambda key, _: changes.put(key)).source)
        client.kv.mirror("b", on_change=awaited)
        gc.collect()
        for key in "ab":
            client.kv.put(key, "1")
            assert changes.get(timeout=WAIT_S) == key
    gc.collect()
    assert source() is None


async def test_async_callbacks_run_in_order_without_delaying_the_mirror(caplog) -> None:
    started, proceed = [], asyncio.Semaphore(0)

    async def on_change(key, _):
        started.append(key)
        await proceed.acquire()
        raise RuntimeError

    async with AsyncClient() as client:
        mirror = await client.kv.mirror("", on_change=on_change)
        for key in "abc":
            await client.kv.put(key, "1")
        await until(lambda: "c" in mirror and bool(started))
        assert started == ["a"]
        proceed.release()
        await until(lambda: started == ["a", "b"])
    assert "failed for key 'a'" in caplog.text
    assert asyncio.all_tasks() == {asyncio.current_task()}
