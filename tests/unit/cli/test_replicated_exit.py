"""Programs that use a replicated class while Python exits or forks."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

LATE_CONSUMER = """
import asyncio, time
from concurrent.futures import ThreadPoolExecutor
import raftos

def consume():
    try:
        while True:
            pool.submit(int)
            time.sleep(0.01)
    except RuntimeError:  # Python has closed the pools.
        print(queue.take().item)
        print(client._background.run(asyncio.to_thread(str, "other work")))

client = raftos.Client()
queue = client.replicated.open("mail", raftos.WorkQueue)
queue.put("letter")
pool = ThreadPoolExecutor()
pool.submit(consume)
"""

ENDLESS_COMMAND = """
import asyncio, threading
import raftos
from raftos.client.replicated import watchdog

class Stuck(raftos.Replicated):
    @raftos.command
    def hang(self) -> None:
        has_begun.set()
        threading.Event().wait()

def call_blocking():
    stuck = raftos.Client().replicated.open("stuck", Stuck)
    threading.Thread(target=stuck.hang, daemon=True).start()
    has_begun.wait()

async def call_async():
    async with raftos.AsyncClient() as client:
        stuck = await client.replicated.open("stuck", Stuck)
        call = asyncio.create_task(stuck.hang())
        await asyncio.to_thread(has_begun.wait)
        call.cancel()

watchdog.SLOW_S = 0.2
has_begun = threading.Event()
"""

FORKED_CONSUMER = """
import os, signal
import raftos

queue = raftos.Client().replicated.open("mail", raftos.WorkQueue)
queue.put("letter")
if os.fork():
    os.wait()
else:
    signal.alarm(25)
    print(queue.take().item)
"""

BUSY_DAEMON_THREAD = """
import atexit, threading
atexit.register(lambda: thread.join())  # Runs after the exit has closed the client.
import raftos
from raftos.client.replicated import watchdog

class Stuck(raftos.Replicated):
    @raftos.command
    def hang(self) -> None:
        has_begun.set()
        threading.Event().wait()

def hang():
    client.replicated.open("stuck", Stuck).hang()

def poll():
    while True:
        client.kv.put("key", "value")
        has_begun.set()

def watch():
    with client.kv.watch("key") as changes:
        has_begun.set()
        for change in changes:
            pass
    client.kv.put("key", "the watch has ended")

watchdog.SLOW_S = 0.2
has_begun = threading.Event()
client = raftos.Client()
thread = threading.Thread(target=TARGET, daemon=True)
thread.start()
has_begun.wait()
"""

CHILDREN = """
import multiprocessing
import raftos
from raftos.client.replicated import seal_timer

class Counter(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self) -> None:
        self.total += 3

def add(_=None):
    counter.add()

def in_processes():
    for _ in range(3):
        child = context.Process(target=add)
        child.start()
        child.join()

def in_pool():
    with context.Pool(1) as pool:  # Leaving it kills the workers.
        pool.map(add, range(3))

seal_timer.PAUSE_S = 1000
context = multiprocessing.get_context("fork")
client = raftos.Client()
counter = client.replicated.open("counter", Counter)
START()
[instance] = client.replicated.list()
print(instance.seal and instance.seal.number)
"""


def run(program):
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False
    )
    assert ran.returncode == 0, ran.stderr
    return ran


def test_calls_work_after_the_main_module_has_ended(cluster):
    assert run(LATE_CONSUMER).stdout.splitlines() == ["letter", "other work"]


@pytest.mark.parametrize("call", ["call_blocking()", "asyncio.run(call_async())"])
def test_process_exits_during_an_endless_command(cluster, call):
    assert run(f"{ENDLESS_COMMAND}{call}; print('done')").stdout == "done\n"


@pytest.mark.parametrize("target", ["hang", "poll", "watch"])
def test_daemon_thread_ends_silently_at_exit(cluster, target):
    """Python aborts if a daemon thread is printing a traceback when the interpreter finalizes."""
    assert "Traceback" not in run(BUSY_DAEMON_THREAD.replace("TARGET", target)).stderr


@pytest.mark.parametrize("start", ["in_processes", "in_pool"])
def test_commands_of_multiprocessing_children_are_sealed(cluster, start):
    assert run(CHILDREN.replace("START", start)).stdout == "3\n"


def test_forked_child_does_not_wait_for_its_parents_threads(cluster):
    assert run(FORKED_CONSUMER).stdout == "letter\n"
