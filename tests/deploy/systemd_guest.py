"""Runs inside the guest of `test_systemd.py`: installs the shipped units and restarts the agent."""

import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import raftos

PASSED = "all steps passed"
AGENT = "raftos-agent"
CONFIG = Path("/etc/raftos")
UNITS = Path("/etc/systemd/system")
SHARED = Path(tempfile.gettempdir())
MIB = 2**20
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
    print(f"{time.monotonic():.0f} s: waiting for {what}")
    deadline = time.monotonic() + 240
    while time.monotonic() < deadline:
        with suppress(OSError):
            if found := condition():
                return found
        time.sleep(0.5)
    raise TimeoutError(what)


def show(name):
    return run("systemctl", "show", "--value", "--property", name, AGENT)


def cgroup(pid):
    return Path("/sys/fs/cgroup" + Path(f"/proc/{pid}/cgroup").read_text().strip().removeprefix("0::"))


def install():
    """Follow docs/operations/install.md, and return a client."""
    run("useradd", "--system", "--user-group", "raftos")
    CONFIG.mkdir()
    (CONFIG / "environment").write_text("RAFTOS_SEEDS=vm\n")
    (CONFIG / "agent").write_text("RAFTOS_ENDPOINTS=https://vm:4001\nRAFTOS_NAME=worker\n")
    (CONFIG / "secret").write_text(secrets.token_hex(32))
    (CONFIG / "secret").chmod(0o400)
    shutil.chown(CONFIG / "secret", "raftos")
    shutil.copytree("/source/deploy/systemd", UNITS, dirs_exist_ok=True)
    (UNITS / f"{AGENT}.service.d").mkdir()
    (UNITS / f"{AGENT}.service.d/limits.conf").write_text("[Service]\nMemoryMax=500M\nCPUQuota=90%\n")
    run("systemctl", "start", "raftos")
    wait_for("the member", lambda: socket.create_connection(("vm", 4001))).close()
    os.environ.update(RAFTOS_SEEDS="vm", RAFTOS_SECRET_FILE=str(CONFIG / "secret"))
    client = raftos.Client(timeout_s=120, attempt_timeout_s=30)
    (CONFIG / "agent-token").write_text(client.access.create_token("agent").token)
    (CONFIG / "agent-token").chmod(0o400)
    run("systemctl", "start", AGENT)
    return client


def start_task(client, name, losses=0):
    """Start a task that holds 40 of its 64 MiB, and return its id and pid."""
    link = SHARED / name
    argv = ["python3", "-c", ALLOCATE, str(link)]
    task = client.tasks.submit(argv, needs={"cpu": 250, "memory": 64 * MIB}, losses=losses)
    pid = wait_for(f"task {name}", link.readlink)
    wait_for("its memory limit", lambda: has_limit(pid))
    return task.id, pid


def has_limit(pid):
    return (cgroup(pid) / "memory.max").read_text().strip() == str(64 * MIB)


def exceed_limit(client, task, name):
    (SHARED / f"{name}.grow").touch()
    wait_for(f"task {name} to fail", lambda: client.tasks.show(task).state == "failed")
    assert "memory" in client.tasks.show(task).reason


def check_session(client):
    session = client.sessions.open(needs={"cpu": 500, "memory": 64 * MIB}).id
    with client.sessions.attach(session) as terminal:
        terminal.write(f"ln -s $$ {SHARED}/session\n".encode())
        group = cgroup(wait_for("the session's shell", (SHARED / "session").readlink))
    limits = [(group / f"{name}.max").read_text().strip() for name in ("cpu", "memory", "pids")]
    assert limits == ["50000 100000", str(64 * MIB), "4096"], limits
    with client.sessions.attach(session) as terminal:
        terminal.write(b"head -c 100M /dev/zero >/dev/shm/session\n")
        wait_for("the session to close", lambda: client.sessions.show(session).state == "closed")
    assert "memory" in client.sessions.show(session).reason


def main():
    assert "--unit=test.service" in Path("/proc/1/cmdline").read_text(), "run only by test_systemd.py"
    client = install()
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
        found = client.tasks.show(task)
        assert (found.state, found.attempt) == ("running", 1)
        exceed_limit(client, later, name)

    # Memory that was allocated before the restart still counts.
    exceed_limit(client, task, "first")
    run("systemctl", "restart", AGENT)
    # No lease renewer runs for an idle agent, so a slow start can lose the first assignment.
    start_task(client, "idle", losses=1)
    assert "219/CGROUP" not in run("journalctl", "--unit", AGENT)

    node = client.machines.show("worker")
    assert node.capacity == {"cpu": 900, "memory": 500 * MIB}, node
    print(PASSED)


if __name__ == "__main__":
    main()
