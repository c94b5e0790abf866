"""Runs inside the guest of `test_systemd.py`: installs a unit as the manual says, and runs tasks under it.

The argument is `agent` for the two units in `deploy/systemd`, or `member` for the unit in the manual.
"""

import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from pathlib import Path

import raftos
from tests.waiting import wait_until

PASSED = "all steps passed"
AGENT = "raftos-agent"
CONFIG = Path("/etc/raftos")
UNITS = Path("/etc/systemd/system")
SHARED = Path(tempfile.gettempdir())
MANUAL = Path("/source/docs/operations/install.md")
MIB = 2**20
ARCHIVE, IMAGE = "docker-archive:/unpacked/debian.tar", "localhost/debian:test"
OWN_LIMIT, NODE_LIMIT = "it used more memory than it requested", "the node ran out of memory"
GREEDY = "tail /dev/zero"
# Like NVIDIA's program, this creates the device file only if it may gain privileges.
NVIDIA_SMI = """#!/bin/sh
[ -e /dev/nvidia3 ] || { grep -q 'NoNewPrivs:.0' /proc/self/status && mknod -m 666 /dev/nvidia3 c 1 3; }
[ -e /dev/nvidia3 ] && echo GPU-1234
"""
ALLOCATE = """
import os, sys, time
held = [b"x" * 40 * 2**20]
os.symlink(str(os.getpid()), sys.argv[1])
while not os.path.exists(sys.argv[1] + ".grow"):
    time.sleep(0.5)
held.append(b"x" * 40 * 2**20)
time.sleep(900)
"""


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def wait_for(what, condition):
    def check():
        with suppress(OSError):
            return condition()

    print(f"{time.monotonic():.0f} s: waiting for {what}")
    return wait_until(what, check, limit_s=240, poll_s=0.5)


def show(name, unit=AGENT):
    return run("systemctl", "show", "--value", "--property", name, unit)


def cgroup(pid):
    return Path("/sys/fs/cgroup" + Path(f"/proc/{pid}/cgroup").read_text().strip().removeprefix("0::"))


def configure(unit):
    (UNITS / f"{unit}.service.d").mkdir()
    (UNITS / f"{unit}.service.d/test.conf").write_text(
        "[Service]\nMemoryMax=500M\nCPUQuota=90%\nEnvironment=RAFTOS_CONTAINERS=true\n"
    )


def install_member(*, is_new=True):
    """Follow "One host at a time" in the manual, and return a client."""
    [unit] = re.findall(r"```ini\n(.*?ExecStart=.*?)```", MANUAL.read_text(), re.DOTALL)
    (UNITS / "raftos.service").write_text(unit)
    configure("raftos")
    os.environ["RAFTOS_HOME"] = "/var/lib/raftos"
    if is_new:
        run("raftos", "init", "--prepare", "--name", "worker", "--advertise", "vm")
    run("systemctl", "start", "raftos")
    wait_for("the member's port", lambda: socket.create_connection(("vm", 4001))).close()
    return raftos.Client(timeout_s=120, attempt_timeout_s=30)


def install_agent():
    """Follow "Three hosts with systemd" in the manual, and return a client."""
    run("useradd", "--system", "--user-group", "raftos")
    CONFIG.mkdir()
    (CONFIG / "environment").write_text("RAFTOS_SEEDS=vm\n")
    (CONFIG / "agent").write_text("RAFTOS_ENDPOINTS=https://vm:4001\nRAFTOS_NAME=worker\n")
    (CONFIG / "secret").write_text(secrets.token_hex(32))
    (CONFIG / "secret").chmod(0o400)
    shutil.chown(CONFIG / "secret", "raftos")
    shutil.copytree("/source/deploy/systemd", UNITS, dirs_exist_ok=True)
    configure(AGENT)
    run("systemctl", "start", "raftos")
    wait_for("the member's port", lambda: socket.create_connection(("vm", 4001))).close()
    os.environ.update(RAFTOS_SEEDS="vm", RAFTOS_SECRET_FILE=str(CONFIG / "secret"))
    client = raftos.Client(timeout_s=120, attempt_timeout_s=30)
    (CONFIG / "agent-token").write_text(client.access.create_token("agent").token)
    (CONFIG / "agent-token").chmod(0o400)
    run("systemctl", "start", AGENT)
    return client


def start_task(client, name, losses=0, **options):
    """Start a task that holds 40 of its 64 MiB, and return its id and pid."""
    link = SHARED / name
    argv = ["python3", "-c", ALLOCATE, str(link)]
    task = client.tasks.submit(argv, needs={"cpu": 250, "memory": 64 * MIB}, losses=losses, **options)
    pid = wait_for(f"task {name}", link.readlink)
    wait_for("its memory limit", lambda: has_limit(pid))
    return task.id, pid


def has_limit(pid):
    return (cgroup(pid) / "memory.max").read_text().strip() == str(64 * MIB)


def exceed_limit(client, task, name):
    (SHARED / f"{name}.grow").touch()
    wait_for(f"task {name} to fail", lambda: client.tasks.show(task).state == "failed")
    assert client.tasks.show(task).reason == OWN_LIMIT


def check_session(client):
    session = client.sessions.open(needs={"cpu": 500, "memory": 64 * MIB}).id
    with client.sessions.attach(session) as terminal:
        terminal.write(f"ln -s $$ {SHARED}/session\n".encode())
        group = cgroup(wait_for("the session's shell", (SHARED / "session").readlink))
    limits = [(group / f"{name}.max").read_text().strip() for name in ("cpu", "memory", "pids")]
    assert limits == ["50000 100000", str(64 * MIB), "4096"], limits
    assert client.sessions.run(session, ["tail", "/dev/zero"]).exit_code == 137
    inside = client.sessions.run(session, ["cat", "/proc/self/cgroup"]).stdout.decode()
    assert str(group).endswith(inside.strip().removeprefix("0::")), inside
    with client.sessions.attach(session) as terminal:
        screen = b""
        while b"A program was killed" not in screen:
            screen += terminal.read(timeout_s=60)
        terminal.write(b"head -c 100M /dev/zero >/dev/shm/session\n")
        wait_for("the session to close", lambda: client.sessions.show(session).state == "closed")
    assert "memory" in client.sessions.show(session).reason


def submit(client, script, memory_mib=0, image=None, **needs):
    needs |= {"memory": memory_mib * MIB} if memory_mib else {}
    return client.tasks.submit(["sh", "-c", script], image=image, needs={"cpu": 100, **needs}, losses=0).id


def ended(client, task):
    wait_for(f"task {task}", lambda: client.tasks.show(task).state in {"succeeded", "failed"})
    return client.tasks.show(task)


def printed(client, command, **options):
    """Run a command as a task, and return the words that it printed."""
    found = ended(client, submit(client, f'set -e; a=$({command}); echo \\"$a\\" >$RAFTOS_RESULT', **options))
    assert found.state == "succeeded", found
    return found.result.split()


def check_containers(client, _unit):
    # The unit unpacks the image, which has a setuid file.
    probe = "cat /etc/debian_version /sys/fs/cgroup/pids.max /proc/self/oom_score_adj"
    version, *rest = printed(client, f"test -u /usr/bin/passwd && {probe}", image=ARCHIVE)
    assert re.fullmatch(r"\d+\.\d+", version), version
    assert rest == ["max", "500"], rest
    assert printed(client, "cat /sys/fs/cgroup/memory.max", image=IMAGE, memory_mib=12) == [str(12 * MIB)]
    fill = "head -c 70M /dev/zero >/dev/shm/file && echo filled"
    assert printed(client, fill, image=IMAGE, memory_mib=100) == ["filled"]
    found = ended(client, submit(client, GREEDY, 32, IMAGE))
    assert found.exit_code == 137, found
    assert found.reason == OWN_LIMIT, found


def check_memory(client, unit):
    """Each kill has its true reason, and spares the daemon and the other tasks."""
    bystander = submit(client, f"touch {SHARED}/bystander; sleep 900", 16)
    wait_for("the bystander", (SHARED / "bystander").exists)
    daemon = show("MainPID", unit)
    found = ended(client, submit(client, GREEDY))
    assert show("MainPID", unit) == daemon
    assert found.exit_code == 137, found
    assert found.reason.startswith(NODE_LIMIT), found
    found = ended(client, submit(client, GREEDY, 64))
    assert found.exit_code == 137, found
    assert found.reason == OWN_LIMIT, found
    found = ended(client, submit(client, f"{GREEDY}; exit 0"))
    assert found.state == "succeeded", found
    assert found.exit_code == 0, found
    assert found.reason is None, found

    # The kernel kills the largest task, although it is within its limit.
    hold = f"import time; held = b'x' * 280 * 2**20; open('{SHARED}/large', 'w'); time.sleep(900)"
    large = submit(client, f'python3 -c "{hold}"', 400)
    wait_for("the large task", (SHARED / "large").exists)
    ended(client, submit(client, GREEDY))
    found = ended(client, large)
    assert found.exit_code == 137, found
    assert found.reason.startswith(NODE_LIMIT), found
    assert found.usage.peak_memory < 320 * MIB, found

    found = client.tasks.show(bystander)
    assert found.state == "running", found
    assert found.attempt == 1, found
    assert show("MainPID", unit) == daemon, found
    client.tasks.cancel(bystander)


def check_host(client, unit):
    assert show("TasksMax", unit) == "infinity"
    assert show("DevicePolicy", unit) == "auto"
    assert show("DeviceAllow", unit) == ""
    assert printed(client, "cat /dev/nvidia3 && echo $CUDA_VISIBLE_DEVICES", gpu=1) == ["GPU-1234"]
    [name] = printed(client, "whoami")
    assert re.fullmatch(r"raftos-\d+", name), name


def check_restart(client, unit):
    # No other member can renew the task's lease, and an emulated member starts slowly.
    task, pid = start_task(client, "kept", lost_after_s=120)
    run("systemctl", "restart", unit)
    start_task(client, "later", losses=1)
    assert has_limit(pid)
    exceed_limit(client, task, "kept")


def check_without_delegation(_client, unit):
    (UNITS / f"{unit}.service.d/z.conf").write_text("[Service]\nDelegate=no\nKillMode=mixed\n")
    run("systemctl", "daemon-reload")
    run("systemctl", "restart", unit)
    wait_for("the error", lambda: re.search("`containers`.*Delegate=yes", run("journalctl", "--unit", unit)))


def check_agent_restarts(client, _unit):
    task, pid = start_task(client, "first")
    group = cgroup(pid)
    weight = (group / "cpu.weight").read_text()
    assert group.is_relative_to("/sys/fs/cgroup" + show("ControlGroup"))
    check_session(client)

    for name, command in {"restart": ["restart"], "crash": ["kill", "--kill-whom=main", "-sKILL"]}.items():
        daemon = show("MainPID")
        run("systemctl", *command, AGENT)
        later, _ = start_task(client, name)
        assert show("MainPID") != daemon
        assert cgroup(pid) == group
        assert has_limit(pid)
        assert (group / "cpu.weight").read_text() == weight
        assert (cgroup(show("MainPID")) / "cpu.weight").read_text() == "1000\n"
        found = client.tasks.show(task)
        assert found.state == "running"
        assert found.attempt == 1
        exceed_limit(client, later, name)

    # Memory that was allocated before the restart still counts.
    exceed_limit(client, task, "first")
    run("systemctl", "restart", AGENT)
    # No lease renewer runs for an idle agent, so a slow start can lose the first assignment.
    start_task(client, "idle", losses=1)
    assert "219/CGROUP" not in run("journalctl", "--unit", AGENT)

    node = client.machines.show("worker")
    assert node.capacity == {"cpu": 900, "memory": 500 * MIB, "gpu": 1}, node


def check_mount(client, _unit):
    """Follow the mount's how-to. A task writes there, also after the mount was killed."""
    client.files.mkdir("/team")
    (CONFIG / "mount-team").write_text("RAFTOS_ENDPOINTS=https://vm:4001\nOPTIONS=--timeout 60s\n")
    (CONFIG / "mount-team-token").write_text(
        client.access.create_token("user", policies=["unrestricted"]).token
    )
    (CONFIG / "mount-team-token").chmod(0o600)
    run("systemctl", "start", "raftos-mount@team")
    Path("/mnt/team").chmod(0o1777)
    run("systemctl", "kill", "--signal=KILL", "raftos-mount@team")
    wait_for("the new mount", lambda: os.statvfs("/mnt/team") and Path("/mnt/team").is_mount())
    needs = {"cpu": 100, "memory": 32 * MIB}
    client.tasks.submit(["sh", "-c", "id -u > /mnt/team/uid"], needs=needs)
    wait_for("the task's file", lambda: client.files.status("/team").files)
    assert Path("/mnt/team/uid").stat().st_uid == int(client.files.cat("/team/uid")) != 0
    run("systemctl", "stop", "raftos-mount@team")
    assert not any(Path("/mnt/team").iterdir())


SETUPS = {
    "agent": (install_agent, AGENT, [check_mount, check_agent_restarts]),
    "member": (install_member, "raftos", [check_restart, check_without_delegation]),
}


def main():
    assert "--unit=test.service" in Path("/proc/1/cmdline").read_text(), "run only by test_systemd.py"
    Path("/usr/local/bin/raftos").symlink_to("/opt/raftos/bin/raftos")
    Path("/usr/local/bin/nvidia-smi").write_text(NVIDIA_SMI)
    Path("/usr/local/bin/nvidia-smi").chmod(0o755)
    install, unit, own_checks = SETUPS[sys.argv[1]]
    client, failed = install(), []
    for check in (check_memory, check_containers, check_host, *own_checks):
        try:
            check(client, unit)
        except Exception:  # noqa: BLE001 - a boot takes minutes, so report every failure
            traceback.print_exc()
            failed.append(check.__name__)
    print(f"failed: {failed}" if failed else PASSED)


if __name__ == "__main__":
    main()
