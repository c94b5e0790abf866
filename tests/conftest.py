"""Global pytest hooks: async tests, virtual time, fixed seeds, daemons' logs, and which tests are nightly.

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
import re
import shutil
import signal
import socket
import struct
import tempfile
from contextlib import nullcontext
from functools import wraps
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

from tests import daemon_logs, virtual_time
from tests.selection import NIGHTLY, ROOT, is_wholly_nightly

virtual_time.install()
# A failed assertion in these helpers shows its values, as one in a test file does.
pytest.register_assert_rewrite(
    "tests.cluster.compute.agent_nodes",
    "tests.cluster.data.cli_processes",
    "tests.cluster.security.flooding",
    "tests.compat.upgraded_clusters",
    "tests.deploy.helm_scenarios",
    "tests.deploy.systemd_hosts",
    "tests.network.sites",
    "tests.unit.api.monitoring",
    "tests.unit.cli.command_tree",
    "tests.unit.client.mirror_faults",
    "tests.unit.consensus.data_folders",
    "tests.unit.gateways.s3_harness",
    "tests.unit.node.single_daemon",
    "tests.unit.state.chat_messages",
    "tests.unit.state.clock_skew",
    "tests.unit.state.file_history",
    "tests.unit.state.files_model",
    "tests.unit.state.task_steps",
    "tests.web.pages",
)

CLONE_NEWNET = 0x4000_0000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
REAL_TIME = ("tests/unit/agent/", "tests/unit/node/")
"""These tests share the host's clock with supervisors and daemons."""

settings.register_profile(
    "random",
    settings.get_profile("default"),
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "fixed", settings.get_profile("random"), derandomize=True, database=None, max_examples=25
)
settings.register_profile("unshrunk", settings.get_profile("fixed"), phases=[Phase.explicit, Phase.generate])
settings.load_profile("fixed")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the run if a test is skipped")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare each worker of `tox` the import of files whose tests it would all deselect."""
    if not config.option.markexpr.startswith("not nightly and") or not collection_path.match("test_*.py"):
        return None
    return is_wholly_nightly(os.path.relpath(collection_path, ROOT)) or None


def pytest_itemcollected(item: pytest.Item) -> None:
    """`tox` runs the same tests on every host, so a test that needs root or has a `skipif` is nightly."""
    if item.nodeid.startswith(NIGHTLY) or any(map(item.get_closest_marker, ("root", "skipif"))):
        item.add_marker("nightly")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a run in which every test was skipped, or with `--no-skips` any."""
    if hasattr(session.config, "workerinput") or session.exitstatus != pytest.ExitCode.OK:
        return
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if "skipped" in reporter.stats and ("passed" not in reporter.stats or session.config.option.no_skips):
        reporter.write_line("\nincomplete: tests were skipped", red=True)
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED


def pytest_configure() -> None:
    gc.set_threshold(20_000)  # The default of 700 makes collecting tests and parsing sources much slower.
    # Without cached bytecode, daemons and CLI commands take twice as long to start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Workers inherit this. The order of sets, and so the course of a simulation, depends on it.
    os.environ["PYTHONHASHSEED"] = "0"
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


@pytest.fixture(autouse=True)
def _clock(request):
    """Run a unit test on virtual time, unless it is marked `real_time`."""
    test = request.node
    is_virtual = test.nodeid.startswith("tests/unit/") and not test.nodeid.startswith(REAL_TIME)
    with (
        virtual_time.virtual_time()
        if is_virtual and not test.get_closest_marker("real_time")
        else nullcontext()
    ):
        yield


@pytest.fixture(scope="session", autouse=True)
def shared_folders():
    """The directories of shared fixtures. From here on, logs are also read before they are deleted."""
    folders = []
    make = pytest.TempPathFactory.mktemp
    delete = shutil.rmtree

    def make_and_note(*arguments, **options):
        folders.append(make(*arguments, **options))
        return folders[-1]

    @wraps(delete)
    def read_and_delete(path, *arguments, **options):
        if "dir_fd" not in options:
            daemon_logs.read_folder(os.fsdecode(path))
        return delete(path, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pytest.TempPathFactory, "mktemp", make_and_note)
        patch.setattr(shutil, "rmtree", read_and_delete)
        patch.setattr(tempfile, "_rmtree", read_and_delete, raising=False)  # Debian's Python binds it early.
        yield folders
    daemon_logs.check(*folders)


@pytest.fixture(scope="module", autouse=True)
def _logs_of_shared_daemons(shared_folders):
    earlier = len(shared_folders)
    yield
    daemon_logs.check(*shared_folders[earlier:])


@pytest.fixture(autouse=True)
def own_folders():
    """The test's directories, whose logs are checked once its other fixtures have stopped their daemons."""
    folders = []
    yield folders
    daemon_logs.check(*folders)


@pytest.fixture
def tmp_path(request, tmp_path_factory, own_folders):
    """Replace pytest's fixture, which lists the directories of all earlier tests to number a new one."""
    name = re.sub(r"\W", "_", request.node.name)[:23]
    own_folders.append(Path(tempfile.mkdtemp(prefix=name, dir=tmp_path_factory.getbasetemp())))
    return own_folders[-1]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working directory."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
