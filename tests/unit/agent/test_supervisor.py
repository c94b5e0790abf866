"""The supervisor, with real processes: starting commands, leases, limits and cleanup."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import msgspec
import psutil
import pytest

from raftos.agent.output import STDERR
from raftos.agent.supervisor import procfs, spawn
from raftos.agent.supervisor.run import boot_s
from tests.cluster.harness.disks import fill, may_mount, mounted
from tests.unit.agent.supervisor_harness import SupervisorHarness, is_alive, supervised

pytestmark = pytest.mark.timeout(60)

both_kinds = pytest.mark.parametrize("kind", ["cgroup", "tree"])


async def test_end_reports_exit_code_output_and_result(tmp_path: Path) -> None:
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", 'echo hi; echo no >&2; echo "[1]" >$RAFTOS_RESULT; exit 3')
        end = await harness.end(run)
        assert end.reason == "exited"
        assert end.exit_code == 3
        assert end.message == "no"
        assert end.result == [1]
        assert harness.printed(run) == b"hi\n"
        assert harness.printed(run, STDERR) == b"no\n"
        assert not (tmp_path / "work" / run / "anything").exists()


@pytest.mark.slow
@pytest.mark.parametrize("result", ["[" * 60_000, "[" * 900 + "]" * 900, "NaN", "[1e999]", r'{"\ud800": 1}'])
async def test_undecodable_result_is_dropped(tmp_path: Path, result: str) -> None:
    """A bad result must neither crash the supervisor nor break the agent's connection to it."""
    async with supervised(tmp_path) as harness:
        other = await harness.pid(harness.start("sleep", "60"))
        run = harness.start("sh", "-c", f"printf %s '{result}' >$RAFTOS_RESULT")
        end = await harness.end(run)
        assert end.reason == "exited"
        assert end.exit_code == 0
        assert end.result is None
        assert end.result_error.startswith("it is not JSON")
        assert is_alive(other)


async def test_failed_command_reports_exit_code_and_reason(tmp_path: Path) -> None:
    """Exit codes are those of a shell, or None if the command never started."""
    cases: list[tuple[list[str], dict[str, Any], int | None, str]] = [
        (["no-such-command"], {}, 127, "no-such-command: command not found"),
        (["/etc/passwd"], {}, 126, "/etc/passwd cannot be run: Permission denied"),
        (["true"], {"folder": "/no/such"}, None, "cannot work in /no/such as"),
        (
            ["true"],
            {"user": "no-such-user"},
            None,
            "it could not be started: there is no user 'no-such-user'",
        ),
        (["sh", "-c", "kill -9 $$"], {}, 137, ""),
        (["sleep", "9"], {"time_limit_s": 0.1}, 143, ""),
    ]
    async with supervised(tmp_path) as harness:
        runs = [harness.start(*argv, **settings) for argv, settings, _, _ in cases]
        for run, (argv, _, code, says) in zip(runs, cases, strict=True):
            end = await harness.end(run)
            assert end.exit_code == code, argv
            assert end.message.startswith(says), argv


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_work_directory_of_another_user_is_rejected(tmp_path: Path) -> None:
    """Its owner could replace task directories with symlinks."""
    os.chown(_mkdir(tmp_path / "work"), 1, 1)
    async with supervised(tmp_path) as harness:
        assert "belongs to another user" in (await harness.end(harness.start("true"))).message


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_working_directory_is_entered_with_the_task_users_permissions(tmp_path: Path) -> None:
    """A readable directory beneath one that the user cannot traverse stays inaccessible."""
    (_mkdir(tmp_path / "state") / "hashes").write_text("secret", encoding="ascii")
    async with supervised(tmp_path) as harness:
        run = harness.start("cat", "hashes", user="nobody", folder=str(tmp_path / "state"))
        end = await harness.end(run)
        assert end.exit_code is None
        assert end.message.endswith("as nobody: Permission denied")
        run = harness.start("pwd", user="nobody", folder="/usr/bin")
        assert (await harness.end(run)).exit_code == 0
        assert harness.printed(run) == b"/usr/bin\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_reissued_uid_cannot_read_the_home_of_its_previous_principal(tmp_path: Path) -> None:
    with TemporaryDirectory(dir="/tmp") as homes:
        await asyncio.to_thread(os.chmod, homes, 0o711)
        ann, bob = f"{homes}/7-aaaa", f"{homes}/7-bbbb"
        async with supervised(tmp_path) as harness:

            async def succeeds(home: str, script: str) -> bool:
                run = harness.start("sh", "-c", script, uid=60_007, home=home, folder="/")
                return (await harness.end(run)).exit_code == 0

            assert await succeeds(ann, f"echo a >{ann}/file; chmod 755 {ann}")
            assert await succeeds(bob, f"echo b >{bob}/file")
            assert not await succeeds(bob, f"cat {ann}/file")
            assert await succeeds(ann, f"cat {ann}/file")
            assert not await succeeds(ann, f"cat {bob}/file")


def _mkdir(folder: Path) -> Path:
    folder.mkdir()
    return folder


async def test_command_does_not_inherit_the_daemons_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon's environment contains credentials."""
    monkeypatch.setenv("RAFTOS_TOKEN", "secret")
    async with supervised(tmp_path) as harness:
        run = harness.start("env", environment={"A": "1"})
        await harness.end(run)
        names = {line.split(b"=")[0] for line in harness.printed(run).splitlines()}
        assert names == {
            b"PATH", b"LANG", b"HOME", b"USER", b"LOGNAME", b"A", b"RAFTOS_RESULT", b"RAFTOS_TASK_MARK",
        } | {name.encode() for name in ("LC_ALL", "TZ") if name in os.environ}  # fmt: skip


@both_kinds
async def test_daemonized_child_is_killed_with_its_command(tmp_path: Path, kind: str) -> None:
    """The child has been reparented, and holds the output pipe open."""
    async with supervised(tmp_path, kind) as harness:
        run = harness.start("sh", "-c", "(setsid sh -c 'echo $$; exec sleep 600' &); sleep 0.3")
        other = harness.start("sleep", "60")
        end = await harness.end(run)
        assert end.exit_code == 0
        assert not is_alive(int(harness.printed(run)))
        assert is_alive(await harness.pid(other))


@both_kinds
async def test_command_is_killed_when_its_lease_expires(tmp_path: Path, kind: str) -> None:
    """It gets SIGTERM first, and SIGKILL at the expiry. A command whose lease was extended keeps running."""
    async with supervised(tmp_path, kind) as harness:
        await harness.end(harness.start("true"))  # The supervisor's startup must not use up the leases.
        extended = harness.start("sleep", "60", lease_s=2.0)
        stubborn = harness.start(
            "sh", "-c", "trap 'echo told' TERM; while :; do sleep 0.05; done", lease_s=2.5, grace_s=600.0
        )
        await harness.pid(extended)
        harness.client.extend_leases({extended: boot_s() + 60})
        end = await harness.end(stubborn)
        assert end.reason == "lease"
        assert end.exit_code == 137
        assert harness.printed(stubborn) == b"told\n"
        assert is_alive(await harness.pid(extended))


async def test_draining_a_killed_command_does_not_trigger_the_guard(tmp_path: Path) -> None:
    """Another process holds the pipe, so output is drained for a second past the lease."""
    async with supervised(tmp_path) as harness:
        other = await harness.pid(harness.start("sleep", "60"))
        run = harness.start("sleep", "60", lease_s=2.0)
        holder = os.open(f"/proc/{await harness.pid(run)}/fd/1", os.O_WRONLY)
        assert (await harness.end(run)).reason == "lease"
        assert is_alive(other)
        os.close(holder)


async def test_supervisor_does_not_spin_during_a_grace_period(tmp_path: Path) -> None:
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", "trap '' TERM; while :; do sleep 0.2; done", time_limit_s=0.1)
        await harness.pid(run)
        supervisor = psutil.Process(await harness.supervisor_pid())
        await asyncio.sleep(0.5)
        before_s = sum(supervisor.cpu_times()[:2])
        await asyncio.sleep(1.0)
        assert sum(supervisor.cpu_times()[:2]) - before_s < 0.3


async def test_order_with_expired_lease_is_not_started(tmp_path: Path) -> None:
    """The task may be running elsewhere by now, for example if this host was suspended."""
    async with supervised(tmp_path) as harness:
        end = await harness.end(harness.start("touch", str(tmp_path / "began"), lease_s=-1.0))
        assert end.is_broken is True
        assert end.message == ""
        assert not (tmp_path / "began").exists()


async def test_new_client_receives_the_state_of_running_commands(tmp_path: Path) -> None:
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", "sleep 0.5; exit 4")
        pid = await harness.pid(run)
        successor = SupervisorHarness(tmp_path)
        running = asyncio.create_task(successor.client.run())
        assert await successor.pid(run) == pid
        assert (await successor.end(run)).exit_code == 4
        running.cancel()
        await asyncio.wait([running])


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_no_process_outlives_a_killed_or_stopped_supervisor(
    tmp_path: Path, kind: str, number: signal.Signals
) -> None:
    """The guard kills all commands, and the next supervisor reports them as lost."""
    async with supervised(tmp_path, kind) as harness:
        run = harness.start("sh", "-c", "(setsid sh -c 'echo $$; exec sleep 60' &); sleep 60", lease_s=2.0)
        stray, pid = await harness.printed_pid(run), await harness.pid(run)
        os.kill(await harness.supervisor_pid(), number)
        end = await harness.end(run)
        assert end.reason == "lost"
        assert end.exit_code is None
        assert not is_alive(pid)
        assert not is_alive(stray)


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("killed", [2, 3])
async def test_no_process_outlives_the_supervisor_and_its_guards(
    tmp_path: Path, kind: str, killed: int
) -> None:
    """The last guard kills the commands; if it is killed too, the next supervisor does before it listens."""
    user = "games" if os.geteuid() == 0 else None  # A user that no other test uses, to isolate the scan.
    async with supervised(tmp_path, kind) as harness:
        run = harness.start(
            "sh", "-c", "(setsid sh -c 'echo $$; exec sleep 60' &); sleep 60", user=user, folder="/"
        )
        stray, pid = await harness.printed_pid(run), await harness.pid(run)
        for process in reversed((await harness.processes())[:killed]):
            os.kill(process, signal.SIGKILL)
        assert (await harness.end(run)).reason == "lost"
        assert not is_alive(pid)
        assert not is_alive(stray)


async def test_reused_pid_is_not_killed(tmp_path: Path) -> None:
    """The record has the bystander's pid, but a different start time."""
    with subprocess.Popen(["sleep", "60"]) as bystander:  # noqa: ASYNC220 - it does not block
        process = procfs.read_stat(bystander.pid)
        assert process is not None
        on_record = {
            "run": "7.1", "pid": bystander.pid, "ticks": process.started_ticks - 1, "boot": procfs.boot_id(),
            "uid": os.geteuid(), "mark": "0" * 16, "kind": "tree",
        }  # fmt: skip
        (tmp_path / "record").write_bytes(msgspec.json.encode(on_record) + b"\n")
        async with supervised(tmp_path, "tree") as harness:
            assert (await harness.end("7.1")).reason == "lost"
            assert bystander.poll() is None
        bystander.kill()


async def test_command_is_killed_above_its_memory_limit(tmp_path: Path) -> None:
    """The limit is enforced by either the kernel or the supervisor's sampling."""
    async with supervised(tmp_path) as harness:
        run = harness.start(
            "python3", "-c", "import time; a = b'x' * 10**8; time.sleep(60)", memory_bytes=50_000_000
        )
        end = await harness.end(run)
        assert end.reason == "memory_limit"
        assert end.exit_code == 137
        assert end.peak_bytes >= 50_000_000


async def test_enforced_command_is_killed_without_kernel_limits(tmp_path: Path) -> None:
    async with supervised(tmp_path, kind="tree") as harness:
        end = await harness.end(harness.start("sleep", "60", cpu_limit=500, enforced=True))
        assert end.reason == "unenforced"


async def test_stop_sends_sigterm_then_sigkill_after_the_grace_period(tmp_path: Path) -> None:
    async with supervised(tmp_path) as harness:
        polite = harness.start("sh", "-c", "trap 'exit 5' TERM; echo; while :; do sleep 0.05; done")
        stubborn = harness.start("sh", "-c", "trap '' TERM; echo; while :; do sleep 0.05; done")
        for run in (polite, stubborn):
            await harness.wait("it listens", (tmp_path / "output" / run).exists)
            harness.client.stop(run, 0.5 if run == stubborn else 10)
        assert [(await harness.end(run)).exit_code for run in (polite, stubborn)] == [5, 137]


@pytest.mark.skipif(not may_mount(), reason="needs the right to mount a disk")
async def test_full_disk_drops_output_but_does_not_stop_commands(tmp_path: Path) -> None:
    """A running command continues and its end is reported; new ones fail until space is freed."""
    with mounted(tmp_path / "disk", "size=2m"):
        async with supervised(tmp_path / "disk") as harness:
            script = "echo first; while [ ! -e go ]; do sleep 0.02; done; head -c 100000 /dev/zero; exit 6"
            run = harness.start("sh", "-c", script, folder=str(tmp_path))
            await harness.wait("it printed", (tmp_path / "disk" / "output" / run).exists)
            fill(tmp_path / "disk" / "file")
            (tmp_path / "go").touch()
            assert (await harness.end(run)).exit_code == 6
            assert harness.printed(run)[:6] == b"first\n"
            while not (end := await harness.end(harness.start("true"))).message:
                pass  # The record's last page still had space.
            assert "No space left" in end.message
            (tmp_path / "disk" / "file").unlink()
            assert (await harness.end(harness.start("true"))).exit_code == 0


@pytest.mark.nightly
async def test_gigabyte_of_output_does_not_delay_other_commands(tmp_path: Path) -> None:
    """About 17 MiB of it are retained."""
    async with supervised(tmp_path) as harness:
        loud = harness.start("sh", "-c", "head -c 1000000000 /dev/zero")
        await harness.pid(loud)
        await harness.end(harness.start("true"))
        assert len(harness.events[loud]) == 1, "the short command waited for the end of the output"
        while len(harness.events[loud]) == 1:
            assert (await harness.end(harness.start("true"))).exit_code == 0
            await asyncio.sleep(0.2)
        assert (await harness.end(loud)).output_bytes == 10**9
        kept_bytes = sum(file.stat().st_size for file in (tmp_path / "output" / loud).iterdir())
        assert 15 * 2**20 < kept_bytes < 19 * 2**20


async def test_ended_commands_hold_no_descriptors(tmp_path):
    async with supervised(tmp_path) as harness:
        await harness.end(harness.start("true"))
        supervisor = psutil.Process(await harness.supervisor_pid())
        baseline = supervisor.num_fds()
        for run in [harness.start(program, "x") for program in ("echo", "no-such-command") * 10]:
            await harness.end(run)
        await harness.wait("descriptors are closed", lambda: supervisor.num_fds() <= baseline)


@pytest.mark.nightly
async def test_commands_start_while_the_supervisor_has_over_1024_descriptors(tmp_path):
    async with supervised(tmp_path) as harness:
        await harness.end(harness.start("true"))
        resource.prlimit(await harness.supervisor_pid(), resource.RLIMIT_NOFILE, (4096, 4096))
        for run in [harness.start("sleep", "60") for _ in range(550)]:
            await harness.pid(run)
        run = harness.start("sh", "-c", "ulimit -n")
        await harness.end(run)
        assert harness.printed(run) == b"1024\n"


async def test_running_out_of_descriptors_is_a_node_fault(tmp_path):
    async with supervised(tmp_path) as harness:
        running = await harness.pid(harness.start("sleep", "60"))
        resource.prlimit(await harness.supervisor_pid(), resource.RLIMIT_NOFILE, (66, 66))
        end = await harness.end(harness.start("true", folder="/"))
        assert end.is_broken is True
        assert end.exit_code is None
        assert is_alive(running)


async def test_start_failures_name_their_cause(tmp_path):
    cases = [
        (b"#!/bin/sh\r\ntrue\r\n", 0o755, 127, "CRLF"),
        (b"#!/usr/bin/env sh\r\ntrue\r\n", 0o755, 127, "CRLF"),
        (b"#!/no/python -u\n", 0o755, 127, "interpreter '/no/python'"),
        (b"#!/bin/sh\n", 0o644, 126, "not executable"),
        (b"true\n", 0o755, 126, "no valid #! line"),
    ]
    script = tmp_path / "job.sh"
    async with supervised(tmp_path) as harness:
        for content, mode, code, cause in cases:
            script.write_bytes(content)
            script.chmod(mode)
            for run in (
                harness.start("./job.sh", folder=str(tmp_path)),
                harness.start("job.sh", environment={"PATH": f"/bin:{tmp_path}"}),
            ):
                end = await harness.end(run)
                assert end.exit_code == code, end.message
                assert cause in end.message, end.message
        assert "not found on this node" in (await harness.end(harness.start("./job.sh"))).message


async def test_dropped_result_keeps_the_exit_code_and_has_a_reason(tmp_path):
    cases = {"echo done >": "not JSON", "head -c 70000 /dev/zero >": "70000 bytes", "mkdir ": "regular file"}
    async with supervised(tmp_path) as harness:
        for script, cause in cases.items():
            run = harness.start("sh", "-c", f"{script}$RAFTOS_RESULT")
            end = await harness.end(run)
            assert end.exit_code == 0, end
            assert cause in end.result_error, end
            assert cause.encode() in harness.printed(run, STDERR)
        end = await harness.end(harness.start("sh", "-c", "echo [ >$RAFTOS_RESULT; echo crashed >&2; exit 3"))
        assert end.exit_code == 3
        assert end.message == "crashed"


async def test_a_command_has_a_higher_oom_score_than_its_supervisor(tmp_path: Path) -> None:
    async with supervised(tmp_path) as harness:
        await harness.client.ready()
        procfs.write(f"/proc/{await harness.supervisor_pid()}/oom_score_adj", "998")
        pid = await harness.pid(harness.start("sleep", "60"))
        assert int(procfs.read(f"/proc/{pid}/oom_score_adj")) == 1000


def test_earliest_children_inherit_the_oom_score(tmp_path, monkeypatch):
    class Descheduled(subprocess.Popen):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)

    monkeypatch.setattr(subprocess, "Popen", Descheduled)
    file, group = "/proc/self/oom_score_adj", SimpleNamespace(entered=nullcontext)
    own = int(procfs.read(file))
    rest = ({"PATH": spawn.SHELL_PATH}, str(tmp_path), group, [subprocess.DEVNULL] * 3, spawn.user(None))
    os.waitpid(spawn.launch(["sh", "-c", f"cat {file} >score; true"], *rest), 0)
    assert int((tmp_path / "score").read_text()) == min(max(own, 0) + 500, 1000)
    with pytest.raises(spawn.CannotRun):
        spawn.launch(["no-such-program"], *rest)
    assert int(procfs.read(file)) == own


def make_tools(root):
    Path(root).chmod(0o755)
    for name in ("a", "b", "plain", "private"):
        tool = Path(root, name, "tool")
        tool.parent.mkdir()
        tool.parent.chmod(0o700 if name == "private" else 0o755)
        tool.write_text(f"#!/bin/sh\necho {name}\n")
        tool.chmod(0o644 if name == "plain" else 0o755)


@pytest.mark.parametrize(
    ("search_path", "expected"),
    [
        ("@/missing:@/a:@/b", "a"),
        ("@/plain:@/b:@/a", "b"),
        ("b:@/a", "b"),
        pytest.param("@/private:@/b", "b", marks=pytest.mark.skipif(os.geteuid() != 0, reason="needs root")),
    ],
)
async def test_path_search_runs_the_first_file_that_the_user_may_run_once(tmp_path, search_path, expected):
    with TemporaryDirectory(dir="/tmp") as root:  # Other users cannot enter `tmp_path`.
        make_tools(root)
        async with supervised(tmp_path) as harness:
            user = "nobody" if os.geteuid() == 0 else None
            run = harness.start(
                "tool", folder=root, user=user, environment={"PATH": search_path.replace("@", root)}
            )
            assert (await harness.end(run)).exit_code == 0
            assert harness.printed(run) == f"{expected}\n".encode()


async def test_missing_command_is_not_found_although_path_has_an_unreadable_directory(tmp_path):
    with TemporaryDirectory(dir="/tmp") as root:
        make_tools(root)
        async with supervised(tmp_path) as harness:
            user = "nobody" if os.geteuid() == 0 else None
            environment = {"PATH": f"{root}/private:/bin"}
            end = await harness.end(harness.start("no-such", folder=root, user=user, environment=environment))
    assert end.exit_code == 127
    assert "command not found" in end.message
