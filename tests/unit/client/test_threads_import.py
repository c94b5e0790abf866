"""Two clients on two threads may load namespaces whose packages import each other's modules."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from raftos.client import AsyncClient, definitions

is_locked = Event()

def trace(frame, event, argument):
    # The package is locked, but not yet in sys.modules.
    if frame.f_code.co_name == "_load_unlocked" and frame.f_locals["spec"].name == "raftos.client.jobs":
        is_locked.set()
        time.sleep(1)

def first():
    sys.settrace(trace)
    return AsyncClient(["http://127.0.0.1:1"]).jobs

with ThreadPoolExecutor() as threads:
    loading = threads.submit(first)
    assert is_locked.wait(60)
    {second}
    loading.result()
"""


@pytest.mark.parametrize(
    "second", ['AsyncClient(["http://127.0.0.1:1"]).flows', "definitions._has_stored_inputs({})"]
)
def test_module_is_imported_while_another_thread_begins_its_package(second):
    command = [sys.executable, "-c", PROGRAM.replace("{second}", second)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr
