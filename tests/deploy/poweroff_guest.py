"""Runs in the guest of `test_poweroff.py`: `first SETUP` powers off under tasks; `second SETUP` checks.

Only `/var` outlasts the power-off. As with ifupdown, the network goes down once its users have stopped.
"""

import os
import shutil
import socket
import sys
import time
from pathlib import Path

import raftos
from tests.deploy import systemd_guest
from tests.deploy.systemd_guest import AGENT, CONFIG, PASSED, UNITS, run, wait_for

KEPT = Path("/var/lib/test")
NETWORK = """[Unit]
DefaultDependencies=no
Before=network.target network-online.target shutdown.target
Conflicts=shutdown.target
Wants=network.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=ip link set lo down
"""
# The service needs longer than its unit's stop timeout, and than systemd's last sweep would allow.
TIMEOUTS = "[Manager]\nDefaultTimeoutStopSec=30\n"
SERVICE = f"""
log=$RAFTOS_VOLUME_DATA/log
sh -c "trap 'echo worker TERM >>$log' TERM; while :; do sleep 1; done" &
trap 'echo main TERM >>$log' TERM
trap 'echo main INT >>$log; sleep 45; echo stopped >>$log; kill -9 $!; exit 0' INT
echo started >>$log; cp $log {KEPT}/service
while :; do sleep 1; done
"""
JOB = f"""
[ $RAFTOS_TASK_ATTEMPT = 1 ] || exec cp $RAFTOS_CHECKPOINT/step $RAFTOS_RESULT
trap 'sleep 5; echo 21 >$RAFTOS_CHECKPOINT/step; raftos-checkpoint; exit 0' TERM
touch {KEPT}/training; sleep 3000 & wait
"""


def install(setup, *, is_new):
    (UNITS / "link.service").write_text(NETWORK)
    (UNITS.parent / "system.conf").write_text(TIMEOUTS)
    run("systemctl", "daemon-reload")
    run("systemctl", "start", "link")
    if setup == "member":
        return systemd_guest.install_member(is_new=is_new), "raftos"
    if is_new:
        client = systemd_guest.install_agent()
        shutil.copytree(CONFIG, KEPT / "config", ignore=shutil.ignore_patterns("agent-token"))
        return client, AGENT
    run("useradd", "--system", "--user-group", "raftos")
    shutil.copytree(KEPT / "config", CONFIG)
    shutil.chown(CONFIG / "secret", "raftos")
    shutil.copytree("/source/deploy/systemd", UNITS, dirs_exist_ok=True)
    run("systemctl", "start", "raftos", AGENT)
    wait_for("the member's port", lambda: socket.create_connection(("vm", 4001))).close()
    os.environ.update(RAFTOS_SEEDS="vm", RAFTOS_SECRET_FILE=str(CONFIG / "secret"))
    return raftos.Client(timeout_s=120, attempt_timeout_s=30), AGENT


def first(setup):
    KEPT.mkdir()
    KEPT.chmod(0o777)
    client, unit = install(setup, is_new=True)
    (KEPT / "train.sh").write_text(JOB)
    job = client.jobs.submit(str(KEPT / "train.sh"), cpu=0.1, lost_after_s=3600, stop_timeout_s=60)
    (KEPT / "job").write_text(job.id)
    stop = {"stop_signal": "INT", "stop_target": "main", "stop_timeout_s": 300}
    client.services.run("db", ["sh", "-c", SERVICE], volumes=["data"], cpu=0.1, **stop)
    for name in ("training", "service"):
        wait_for(name, (KEPT / name).exists)
    run("systemctl", "restart", unit)  # This must signal no task.
    probe = client.tasks.submit(["true"], cpu=0.1)
    wait_for("the restarted daemon", lambda: client.tasks.show(probe.id).state == "succeeded")
    (UNITS / "test.service.d").mkdir()
    (UNITS / "test.service.d/off.conf").write_text("[Unit]\nSuccessAction=none\nFailureAction=none\n")
    run("systemctl", "daemon-reload")
    run("systemctl", "poweroff")
    time.sleep(600)


def second(setup):
    (KEPT / "service").unlink()
    client, _ = install(setup, is_new=False)
    log = wait_for("the service", (KEPT / "service").read_text)
    assert log.splitlines() == ["started", "main INT", "stopped", "started"], log
    job = (KEPT / "job").read_text()
    wait_for("the job", lambda: client.tasks.show(job).state in {"succeeded", "failed"})
    task = client.tasks.show(job)
    assert [each.state for each in task.attempts] == ["lost", "succeeded"], task
    assert task.result == 21, task
    print(PASSED)


if __name__ == "__main__":
    assert "--unit=test.service" in Path("/proc/1/cmdline").read_text(), "run only by test_poweroff.py"
    Path("/usr/local/bin/raftos").symlink_to("/opt/raftos/bin/raftos")
    {"first": first, "second": second}[sys.argv[1]](sys.argv[2])
