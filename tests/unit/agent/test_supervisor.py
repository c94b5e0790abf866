"""Claims about the keeper, with real processes: how commands start and end, and what ends with them."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import psutil
import pytest

from raftos.agent.output import STDERR
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.run import boot_s
from tests.cluster.harness.disks import fill, may_mount, mounted
from tests.unit.agent.kept import Kept, is_alive, kept

pytestmark = pytest.mark.timeout(60)

both_kinds = pytest.mark.parametrize("kind", ["cgroup", "tree"])


async def test_a_command_ends_as_it_did(tmp_path: Path) -> None:
    """Exit code, output by stream, the last words, the result."""
    async with kept(tmp_path) as machine:
        run = machine.start("sh", "-c", 'echo hi; echo no >&2; echo "[1]" >$RAFTOS_RESULT; exit 3')
        end = await machine.end(run)
        assert (end.reason, end.exit_code, end.message, end.result) == ("exited", 3, "no", [1])
        assert (machine.printed(run), machine.printed(run, STDERR)) == (b"hi\n", b"no\n")
        assert not (tmp_path / "work" / run / "anything").exists()


@pytest.mark.parametrize("result", ["[" * 60_000, "[" * 900 + "]" * 900, "NaN", "[1e999]", r'{"\ud800": 1}'])
async def test_a_result_that_nobody_can_read_is_dropped(tmp_path: Path, result: str) -> None:
    """It ends neither the keeper, and so all other commands here, nor the agent's talk with it."""
    async with kept(tmp_path) as machine:
        other = await machine.pid(machine.start("sleep", "60"))
        run = machine.start("sh", "-c", f"printf %s '{result}' >$RAFTOS_RESULT")
        end = await machine.end(run)
        assert (end.reason, end.exit_code, end.result) == ("exited", 0, None)
        assert end.result_error.startswith("it is not JSON")
        assert is_alive(other)


async def test_a_command_that_cannot_run_says_why(tmp_path: Path) -> None:
    """The codes are those of a shell; what has none never became the command."""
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
    async with kept(tmp_path) as machine:
        runs = [machine.start(*argv, **settings) for argv, settings, _, _ in cases]
        for run, (argv, _, code, says) in zip(runs, cases, strict=True):
            end = await machine.end(run)
            assert end.exit_code == code, argv
            assert end.message.startswith(says), argv


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_a_folder_of_somebody_else_is_no_place_for_tasks(tmp_path: Path) -> None:
    """Whoever made it could put links where folders of tasks are to be."""
    os.chown(_made(tmp_path / "work"), 1, 1)
    async with kept(tmp_path) as machine:
        assert "belongs to another user" in (await machine.end(machine.start("true"))).message


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_a_command_works_only_where_its_user_may_get_to(tmp_path: Path) -> None:
    """Beneath a folder that is closed to it, as this one and the daemon's own are, all is closed."""
    (_made(tmp_path / "state") / "hashes").write_text("secret", encoding="ascii")
    async with kept(tmp_path) as machine:
        run = machine.start("cat", "hashes", user="nobody", folder=str(tmp_path / "state"))
        end = await machine.end(run)
        assert end.exit_code is None
        assert end.message.endswith("as nobody: Permission denied")
        run = machine.start("pwd", user="nobody", folder="/usr/bin")
        assert (await machine.end(run)).exit_code == 0
        assert machine.printed(run) == b"/usr/bin\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
async def test_reissued_uid_cannot_read_the_home_of_its_previous_principal(tmp_path: Path) -> None:
    with TemporaryDirectory(dir="/tmp") as homes:
        await asyncio.to_thread(os.chmod, homes, 0o711)
        ann, bob = f"{homes}/7-aaaa", f"{homes}/7-bbbb"
        async with kept(tmp_path) as machine:

            async def succeeds(home: str, script: str) -> bool:
                run = machine.start("sh", "-c", script, uid=60_007, home=home, folder="/")
                return (await machine.end(run)).exit_code == 0

            assert await succeeds(ann, f"echo a >{ann}/file; chmod 755 {ann}")
            assert await succeeds(bob, f"echo b >{bob}/file")
            assert not await succeeds(bob, f"cat {ann}/file")
            assert await succeeds(ann, f"cat {ann}/file")
            assert not await succeeds(ann, f"cat {bob}/file")


def _made(folder: Path) -> Path:
    folder.mkdir()
    return folder


async def test_a_command_gets_nothing_of_the_daemon_s_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Credentials are in it."""
    monkeypatch.setenv("RAFTOS_TOKEN", "secret")
    async with kept(tmp_path) as machine:
        run = machine.start("env", environment={"A": "1"})
        await machine.end(run)
        names = {line.split(b"=")[0] for line in machine.printed(run).splitlines()}
        assert names == {
            b"PATH", b"LANG", b"HOME", b"USER", b"LOGNAME", b"A", b"RAFTOS_RESULT", b"RAFTOS_TASK_MARK",
        } | {name.encode() for name in ("LC_ALL", "TZ") if name in os.environ}  # fmt: skip


@both_kinds
async def test_a_child_that_left_the_session_ends_with_its_command(tmp_path: Path, kind: str) -> None:
    """Although it holds the output open and has another parent."""
    async with kept(tmp_path, kind) as machine:
        run = machine.start("sh", "-c", "(setsid sh -c 'echo $$; exec sleep 60' &); sleep 0.3")
        other = machine.start("sleep", "60")
        end = await machine.end(run)
        assert end.exit_code == 0
        assert end.ran_s < 5
        assert not is_alive(int(machine.printed(run)))
        assert is_alive(await machine.pid(other))


@both_kinds
async def test_a_command_is_dead_when_its_lease_ends(tmp_path: Path, kind: str) -> None:
    """Told before, killed then, whatever it makes of being told; one that is covered goes on."""
    async with kept(tmp_path, kind) as machine:
        covered = machine.start("sleep", "60", lease_s=1.0)
        deaf = machine.start("sh", "-c", "trap 'echo told' TERM; while :; do sleep 0.05; done", lease_s=1.5)
        machine.keeping.cover({covered: boot_s() + 60})
        end = await machine.end(deaf)
        assert (end.reason, end.exit_code) == ("lease", 137)
        assert end.ran_s < 1.7
        assert machine.printed(deaf) == b"told\n"
        assert is_alive(await machine.pid(covered))


async def test_a_command_that_was_killed_holds_nobody_up(tmp_path: Path) -> None:
    """Somebody else has its output open, so it is read for another second; the guard has no part in that."""
    async with kept(tmp_path) as machine:
        other = await machine.pid(machine.start("sleep", "60"))
        run = machine.start("sleep", "60", lease_s=2.0)
        holder = os.open(f"/proc/{await machine.pid(run)}/fd/1", os.O_WRONLY)
        assert (await machine.end(run)).reason == "lease"
        assert is_alive(other)
        os.close(holder)


async def test_a_keeper_rests_while_a_command_has_its_grace(tmp_path: Path) -> None:
    """Its time is over, and it takes as long as it may to end."""
    async with kept(tmp_path) as machine:
        run = machine.start("sh", "-c", "trap '' TERM; while :; do sleep 0.2; done", time_limit_s=0.1)
        await machine.pid(run)
        keeper = psutil.Process(await machine.keeper())
        await asyncio.sleep(0.5)
        before_s = sum(keeper.cpu_times()[:2])
        await asyncio.sleep(1.0)
        assert sum(keeper.cpu_times()[:2]) - before_s < 0.3


async def test_an_order_that_comes_too_late_is_not_begun(tmp_path: Path) -> None:
    """Its lease was over before, as on a machine that slept in between: the task may run elsewhere by now."""
    async with kept(tmp_path) as machine:
        end = await machine.end(machine.start("touch", str(tmp_path / "began"), lease_s=-1.0))
        assert (end.is_broken, end.message) == (True, "")
        assert not (tmp_path / "began").exists()


async def test_an_agent_that_comes_back_finds_its_commands(tmp_path: Path) -> None:
    """The same process goes on, and its end is said until it is forgotten."""
    async with kept(tmp_path) as machine:
        run = machine.start("sh", "-c", "sleep 0.5; exit 4")
        pid = await machine.pid(run)
        successor = Kept(tmp_path)
        running = asyncio.create_task(successor.keeping.run())
        assert await successor.pid(run) == pid
        assert (await successor.end(run)).exit_code == 4
        running.cancel()
        await asyncio.wait([running])


@both_kinds
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_nothing_outlives_its_keeper(tmp_path: Path, kind: str, number: signal.Signals) -> None:
    """Killed, or stopped until a lease has ended: its guard ends all there is, and the next one says so."""
    async with kept(tmp_path, kind) as machine:
        run = machine.start("sh", "-c", "(setsid sh -c 'echo $$; exec sleep 60' &); sleep 60", lease_s=2.0)
        stray, pid = await machine.printed_pid(run), await machine.pid(run)
        os.kill(await machine.keeper(), number)
        end = await machine.end(run)
        assert (end.reason, end.exit_code) == ("lost", None)
        assert not is_alive(pid)
        assert not is_alive(stray)


@both_kinds
@pytest.mark.parametrize("killed", [2, 3])
async def test_nothing_outlives_those_who_keep_it(tmp_path: Path, kind: str, killed: int) -> None:
    """Keeper and guard: the last guard ends all. That one too: the next keeper does, before it listens."""
    user = "games" if os.geteuid() == 0 else None  # Nobody else here is: its processes alone are looked at.
    async with kept(tmp_path, kind) as machine:
        run = machine.start(
            "sh", "-c", "(setsid sh -c 'echo $$; exec sleep 60' &); sleep 60", user=user, folder="/"
        )
        stray, pid = await machine.printed_pid(run), await machine.pid(run)
        for process in reversed((await machine.processes())[:killed]):
            os.kill(process, signal.SIGKILL)
        assert (await machine.end(run)).reason == "lost"
        assert not is_alive(pid)
        assert not is_alive(stray)


async def test_a_pid_that_was_given_to_somebody_else_is_left_alone(tmp_path: Path) -> None:
    """On record is the pid of this bystander, with another start time."""
    with subprocess.Popen(["sleep", "60"]) as bystander:  # noqa: ASYNC220 - it starts at once
        process = procfs.seen(bystander.pid)
        assert process is not None
        on_record = {
            "run": "7.1", "pid": bystander.pid, "ticks": process.started_ticks - 1, "boot": procfs.boot_id(),
            "uid": os.geteuid(), "mark": "0" * 16, "kind": "tree",
        }  # fmt: skip
        (tmp_path / "record").write_bytes(msgspec.json.encode(on_record) + b"\n")
        async with kept(tmp_path, "tree") as machine:
            assert (await machine.end("7.1")).reason == "lost"
            assert bystander.poll() is None
        bystander.kill()


async def test_a_command_ends_above_its_memory_limit(tmp_path: Path) -> None:
    """Whoever measures it, the kernel or the keeper."""
    async with kept(tmp_path) as machine:
        run = machine.start(
            "python3", "-c", "import time; a = b'x' * 10**8; time.sleep(60)", memory_bytes=50_000_000
        )
        end = await machine.end(run)
        assert (end.reason, end.exit_code) == ("memory_limit", 137)
        assert end.peak_bytes >= 50_000_000


async def test_enforced_command_is_killed_without_kernel_limits(tmp_path: Path) -> None:
    async with kept(tmp_path, kind="tree") as machine:
        end = await machine.end(machine.start("sleep", "60", cpu_limit=500, enforced=True))
        assert end.reason == "unenforced"


async def test_a_command_that_is_stopped_has_its_grace(tmp_path: Path) -> None:
    """SIGTERM first, and what ignores it is killed after the grace; without any at once."""
    async with kept(tmp_path) as machine:
        polite = machine.start("sh", "-c", "trap 'exit 5' TERM; echo; while :; do sleep 0.05; done")
        deaf = machine.start("sh", "-c", "trap '' TERM; echo; while :; do sleep 0.05; done")
        for run in (polite, deaf):
            await machine.wait("it listens", (tmp_path / "output" / run).exists)
            machine.keeping.stop(run, 0.5 if run == deaf else 10)
        assert [(await machine.end(run)).exit_code for run in (polite, deaf)] == [5, 137]


@pytest.mark.skipif(not may_mount(), reason="needs the right to mount a disk")
async def test_a_full_disk_costs_what_runs_its_output_alone(tmp_path: Path) -> None:
    """It goes on and its end is said; what comes then is refused, until there is room again."""
    with mounted(tmp_path / "disk", "size=2m"):
        async with kept(tmp_path / "disk") as machine:
            script = "echo first; while [ ! -e go ]; do sleep 0.02; done; head -c 100000 /dev/zero; exit 6"
            run = machine.start("sh", "-c", script, folder=str(tmp_path))
            await machine.wait("it printed", (tmp_path / "disk" / "output" / run).exists)
            fill(tmp_path / "disk" / "file")
            (tmp_path / "go").touch()
            assert (await machine.end(run)).exit_code == 6
            assert machine.printed(run)[:6] == b"first\n"
            while not (end := await machine.end(machine.start("true"))).message:
                pass  # The last page of the record still had room.
            assert "No space left" in end.message
            (tmp_path / "disk" / "file").unlink()
            assert (await machine.end(machine.start("true"))).exit_code == 0


@pytest.mark.nightly
async def test_a_gigabyte_of_output_holds_nobody_up(tmp_path: Path) -> None:
    """Of which 17 MiB are kept; meanwhile others start and end."""
    async with kept(tmp_path) as machine:
        loud = machine.start("sh", "-c", "head -c 1000000000 /dev/zero")
        await machine.pid(loud)
        while len(machine.said[loud]) == 1:
            assert (await machine.end(machine.start("true"))).ran_s < 5
            await asyncio.sleep(0.2)
        assert (await machine.end(loud)).output_bytes == 10**9
        kept_bytes = sum(file.stat().st_size for file in (tmp_path / "output" / loud).iterdir())
        assert 15 * 2**20 < kept_bytes < 19 * 2**20


async def test_ended_commands_hold_no_descriptors(tmp_path):
    async with kept(tmp_path) as machine:
        await machine.end(machine.start("true"))
        keeper = psutil.Process(await machine.keeper())
        baseline = keeper.num_fds()
        for run in [machine.start(program, "x") for program in ("echo", "no-such-command") * 10]:
            await machine.end(run)
        await machine.wait("descriptors are closed", lambda: keeper.num_fds() <= baseline)


@pytest.mark.nightly
async def test_commands_start_while_the_keeper_has_over_1024_descriptors(tmp_path):
    async with kept(tmp_path) as machine:
        await machine.end(machine.start("true"))
        resource.prlimit(await machine.keeper(), resource.RLIMIT_NOFILE, (4096, 4096))
        for run in [machine.start("sleep", "60") for _ in range(550)]:
            await machine.pid(run)
        run = machine.start("sh", "-c", "ulimit -n")
        await machine.end(run)
        assert machine.printed(run) == b"1024\n"


async def test_running_out_of_descriptors_is_a_node_fault(tmp_path):
    async with kept(tmp_path) as machine:
        running = await machine.pid(machine.start("sleep", "60"))
        resource.prlimit(await machine.keeper(), resource.RLIMIT_NOFILE, (66, 66))
        end = await machine.end(machine.start("true", folder="/"))
        assert (end.is_broken, end.exit_code) == (True, None)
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
    async with kept(tmp_path) as machine:
        for content, mode, code, cause in cases:
            script.write_bytes(content)
            script.chmod(mode)
            for run in (
                machine.start("./job.sh", folder=str(tmp_path)),
                machine.start("job.sh", environment={"PATH": f"/bin:{tmp_path}"}),
            ):
                end = await machine.end(run)
                assert (end.exit_code, cause in end.message) == (code, True), end.message
        assert "not found on this node" in (await machine.end(machine.start("./job.sh"))).message


async def test_dropped_result_keeps_the_exit_code_and_has_a_reason(tmp_path):
    cases = {"echo done >": "not JSON", "head -c 70000 /dev/zero >": "70000 bytes", "mkdir ": "regular file"}
    async with kept(tmp_path) as machine:
        for script, cause in cases.items():
            run = machine.start("sh", "-c", f"{script}$RAFTOS_RESULT")
            end = await machine.end(run)
            assert (end.exit_code, cause in end.result_error) == (0, True), end
            assert cause.encode() in machine.printed(run, STDERR)
        end = await machine.end(machine.start("sh", "-c", "echo [ >$RAFTOS_RESULT; echo crashed >&2; exit 3"))
        assert (end.exit_code, end.message) == (3, "crashed")


async def test_a_command_has_a_higher_oom_score_than_its_supervisor(tmp_path: Path) -> None:
    async with kept(tmp_path) as machine:
        await machine.keeping.ready()
        procfs.write(f"/proc/{await machine.keeper()}/oom_score_adj", "998")
        pid = await machine.pid(machine.start("sleep", "60"))
        assert int(procfs.read(f"/proc/{pid}/oom_score_adj")) == 1000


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
        async with kept(tmp_path) as machine:
            user = "nobody" if os.geteuid() == 0 else None
            run = machine.start(
                "tool", folder=root, user=user, environment={"PATH": search_path.replace("@", root)}
            )
            assert (await machine.end(run)).exit_code == 0
            assert machine.printed(run) == f"{expected}\n".encode()
