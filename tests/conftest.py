"""Global pytest hooks: async tests, a network namespace per worker, and the run's exit status.

When run as root, each xdist worker gets its own network namespace. Otherwise another worker's cluster could
take the ports of a killed member before it restarts.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import gc
import inspect
import os
import signal
import socket
import struct

import pytest

CLONE_NEWNET = 0x4000_0000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a run in which every test was skipped."""
    if hasattr(session.config, "workerinput") or session.exitstatus != pytest.ExitCode.OK:
        return
    outcomes = session.config.pluginmanager.get_plugin("terminalreporter").stats
    if "skipped" in outcomes and "passed" not in outcomes:
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED


def pytest_configure() -> None:
    # Without cached bytecode, daemons and CLI commands take twice as long to start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # A script's background job ignores SIGINT, and the tests' subprocesses would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Threads and processes started later inherit this network namespace.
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
