"""A forked launcher against one that is started afresh. A probe takes the place of the launcher's `main`."""

import json
import os
import shutil
import signal
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from raftos.agent.job_runtime import JobRuntime
from raftos.agent.supervisor import cgroup_v1
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor_client import connect
from raftos.launcher import layout
from tests.cluster.harness.agents import needs_root
from tests.interpreter import needs_public_python
from tests.unit.agent.supervisor_harness import is_alive, supervised

SOURCE = Path(layout.__file__).parent
UID = 2_000_000_123
PROBE = """
import json, os, re, sys, threading, time

IMPORTED_BY = os.getpid()
VERSION = {version}

def read(name):
    with open(f"/proc/self/{{name}}", errors="surrogateescape") as file:
        return file.read()

def main():
    state = {{name: read(name) for name in ("cmdline", "environ", "comm", "limits", "oom_score_adj")}}
    kept = "^(?:Umask|PPid|[UG]id|Groups|Sig(?:Blk|Ign|Cgt)|Cap...|Threads):.*"
    state |= {{
        "status": re.findall(kept, read("status"), re.MULTILINE),
        "cgroup": read("cgroup"),
        "descriptors": sorted(os.listdir("/proc/self/fd")),
        "stdin": os.readlink("/proc/self/fd/0"),
        "owner": os.stat("/proc/self/environ").st_uid,
        "leads_session": os.getsid(0) == os.getpid(),
        "python": [sys.argv, sys.executable, sys.getfilesystemencoding(), dict(os.environ), os.getcwd()],
    }}
    print(json.dumps({{"is_forked": IMPORTED_BY != os.getpid(), "version": VERSION, "state": state}}))
    sys.stdout.flush()
    if "sleep" in sys.argv:
        time.sleep(60)
    if "allocate" in sys.argv:
        held = b"x" * (200 << 20)
        time.sleep(60)
    if "thread" in sys.argv:
        threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
        threading.Timer(0.3, print, ["synced"]).start()
    if "raise" in sys.argv:
        raise ValueError("the probe failed")
    return 7
"""


@pytest.fixture
def work():
    """A directory that tasks with their own uids can enter."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o711)
        yield Path(name) / "work"


@pytest.fixture
def install(tmp_path, work, monkeypatch):
    def install_version(version=1):
        source = shutil.copytree(SOURCE, tmp_path / f"source{version}")
        (source / "main.py").write_text(PROBE.format(version=version))
        monkeypatch.setattr(layout, "__file__", str(source / "layout.py"))
        return Node(JobRuntime(None, work, {}), work)

    return install_version


class Node:
    def __init__(self, runtime, work):
        self._runtime = runtime
        self._work = work

    def start(self, harness, *arguments, may_fork=True, environment=None, **settings):
        argv, _ = self._runtime.prepare([layout.PROGRAM, *arguments])
        run = f"{next(harness._numbers)}-1"
        order = Order(
            run, argv, environment or {}, scratch=str(self._work / run), until_s=boot_s() + 60,
            output=str(harness.folder / "output" / run),
            fork_server=self._runtime.fork_server() if may_fork else None, **settings,
        )  # fmt: skip
        harness.client.start(order)
        return run

    async def forked(self, harness, *arguments, **settings):
        """Start jobs until one is forked, and return it. The first ones do not wait for the server."""
        for _ in range(100):
            run = self.start(harness, *arguments, **settings)
            if (await report(harness, run))["is_forked"]:
                return run
            harness.client.stop(run, 0.0)
            await harness.end(run)
        pytest.fail("no launcher was forked")


async def report(harness, run):
    def printed():
        return (harness.folder / "output" / run).exists() and harness.printed(run).endswith(b"\n")

    await harness.wait("it has printed its state", printed)
    return json.loads(harness.printed(run).splitlines()[0])


async def state_of(harness, run):
    state = (await report(harness, run))["state"]
    mark = state["python"][3]["RAFTOS_TASK_MARK"]
    return json.loads(json.dumps(state).replace(mark, "MARK").replace(f"/{run}", "/RUN"))


async def servers(harness):
    found = []
    for child in psutil.Process(await harness.supervisor_pid()).children():
        with suppress(psutil.NoSuchProcess):  # A launcher may exit meanwhile.
            if is_alive(child.pid) and "launcher.fork_server" in " ".join(child.cmdline()):
                found.append(child)
    return found


@pytest.mark.parametrize("kind", ["cgroup", "tree"])
@pytest.mark.parametrize("has_uid", [False, pytest.param(True, marks=[needs_root, needs_public_python])])
async def test_forked_launcher_has_the_state_of_a_new_one(tmp_path, work, install, kind, has_uid):
    node = install()
    arguments = ("", "two words", "é\n")
    settings = {"environment": {"A": "é=\n", "EMPTY": ""}, "memory_bytes": 1 << 30, "open_files": 2000}
    if has_uid:
        settings |= {"user": "raftos-123", "uid": UID, "home": str(work.parent / "homes/1-123")}
    async with supervised(tmp_path, kind) as harness:
        forked = await node.forked(harness, *arguments, **settings)
        new = node.start(harness, *arguments, may_fork=False, **settings)
        assert await state_of(harness, forked) == await state_of(harness, new)
        assert (await harness.end(forked)).exit_code == 7
        assert len(await servers(harness)) == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
async def test_stop_signal_ends_a_forked_launcher(tmp_path, install, number):
    async with supervised(tmp_path) as harness:
        run = await install().forked(harness, "sleep", stop_signal=number)
        harness.client.stop(run, 30.0)
        end = await harness.end(run)
        assert (end.reason, end.exit_code) == ("stopped", 128 + number)


async def test_exception_in_a_forked_launcher_is_reported(tmp_path, install):
    async with supervised(tmp_path) as harness:
        end = await harness.end(await install().forked(harness, "raise"))
        assert (end.exit_code, end.message) == (1, "ValueError: the probe failed")


async def test_forked_launcher_waits_for_its_threads_as_python_does(tmp_path, install):
    async with supervised(tmp_path) as harness:
        run = await install().forked(harness, "thread")
        assert (await harness.end(run)).exit_code == 7
        assert harness.printed(run).endswith(b"synced\n")


@pytest.mark.skipif("memory" not in cgroup_v1.writable_groups(), reason="needs a writable cgroup v1")
async def test_kernel_enforces_the_memory_limit_of_a_forked_launcher(tmp_path, install):
    async with supervised(tmp_path) as harness:
        run = await install().forked(harness, "allocate", memory_bytes=50 << 20, enforced=True)
        assert (await harness.end(run)).reason == "memory_limit"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_jobs_run_while_the_server_is_dead_or_stopped(tmp_path, install, number):
    node = install()
    async with supervised(tmp_path) as harness:
        running = await node.forked(harness, "sleep")
        (server,) = await servers(harness)
        server.send_signal(number)
        assert (await harness.end(node.start(harness))).exit_code == 7
        if number == signal.SIGSTOP:
            server.resume()
        await node.forked(harness)
        assert is_alive(await harness.pid(running))


async def test_forked_launcher_outlives_a_restart_of_the_daemon(tmp_path, install):
    node = install()
    async with supervised(tmp_path) as harness:
        running = await node.forked(harness, "sleep")
        (old,) = await servers(harness)
        with connect(tmp_path) as daemon:
            daemon.sendall(b'{"do":"lead","argv":["false"],"say":""}\n')
            await node.forked(harness)
        await harness.wait("the server has exited", lambda: not is_alive(old.pid))
        await node.forked(harness)
        assert is_alive(await harness.pid(running))


async def test_server_follows_an_upgrade(tmp_path, install):
    async with supervised(tmp_path) as harness:
        running = await install(1).forked(harness, "sleep")
        (old,) = await servers(harness)
        upgraded = install(2)
        assert (await report(harness, upgraded.start(harness)))["version"] == 2
        assert (await report(harness, await upgraded.forked(harness)))["version"] == 2
        await harness.wait("the old server has exited", lambda: not is_alive(old.pid))
        assert is_alive(await harness.pid(running))


@pytest.mark.parametrize(
    "environment", [{"LC_ALL": "POSIX"}, {"LD_PRELOAD": "libm.so.6"}, {"OPENSSL_CONF": "/dev/null"},
                    {"LARGE": "x" * 100_000}],
    ids=["locale", "preload", "openssl", "large"],
)  # fmt: skip
async def test_job_with_variables_for_the_interpreter_is_not_forked(tmp_path, install, environment):
    node = install()
    async with supervised(tmp_path) as harness:
        await node.forked(harness)
        assert not (await report(harness, node.start(harness, environment=environment)))["is_forked"]


async def test_nul_byte_is_rejected_as_without_a_server(tmp_path, install):
    node = install()
    async with supervised(tmp_path) as harness:
        await node.forked(harness)
        end = await harness.end(node.start(harness, "a\0b"))
        assert (end.reason, end.exit_code) == ("not_started", 126)


async def test_plain_tasks_start_no_server(tmp_path):
    async with supervised(tmp_path) as harness:
        await harness.end(harness.start("true"))
        assert await servers(harness) == []


@needs_root
@needs_public_python
async def test_root_runs_no_archive_that_another_user_could_replace(tmp_path, work, install):
    node = install()
    os.chown(work.parent, UID, UID)
    async with supervised(tmp_path) as harness:
        assert (await harness.end(node.start(harness, user="nobody"))).exit_code == 7
        assert await servers(harness) == []
