"""Programs that use a replicated class while Python exits."""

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


def run(program):
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True
    )


def test_calls_work_after_the_main_module_has_ended(cluster):
    assert run(LATE_CONSUMER).stdout.splitlines() == ["letter", "other work"]
