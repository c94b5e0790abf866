"""An event loop for each test that is a coroutine, a network for each worker, and an end to all tests' time.

Workers that test at the same time have a network each, where there is root: a member that was killed leaves
its ports until it is back, and a cluster of another worker could take them.

`--seconds` is for machines that are slower than expected (`nightly.py`): what has not begun by then is
skipped, and says so.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import gc
import inspect
import math
import os
import signal
import socket
import struct
import time

import pytest

CLONE_NEWNET = 0x4000_0000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


BEGAN_S = time.monotonic()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seconds", type=float, default=math.inf, help="skip tests that have not begun after so long"
    )


def pytest_runtest_setup(item: pytest.Item) -> None:
    seconds = item.config.getoption("--seconds")
    if time.monotonic() - BEGAN_S > seconds:
        pytest.skip(f"the {seconds:g} s for all tests were over")


def pytest_configure() -> None:
    # Without its bytecode a daemon takes twice as long to start, and so does each command.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Who is started in the background of a script ignores Ctrl-C, and so would all that is started here.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Threads and processes that are begun later are in the network of who begins them.
    if "PYTEST_XDIST_WORKER" in os.environ and ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0:
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sh", b"lo", IFF_UP))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    asyncio.run(pyfuncitem.obj(**arguments))
    return True


@pytest.fixture(scope="module", autouse=True)
def _short_garbage_collections():
    """Keep what earlier modules left out of full collections, whose pauses would exceed tests' deadlines."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working directory."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
