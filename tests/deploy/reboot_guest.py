"""Runs inside the guest of `test_systemd.py`: `first` reboots during a flow, and `second` checks its result.

Only `/var` outlasts the reboot.
"""

import sys
import time
from pathlib import Path

from tests.deploy.systemd_guest import PASSED, SHARED, UNITS, install_member, run, wait_for

KEPT = Path("/var/lib/test")
FLOW = f"""
[steps.train]
cpu = 0.1
lost-after = "1h"
command = '''
trap 'echo 21 >$RAFTOS_OUTPUT/epochs; : >{KEPT}/signalled; exit 0' TERM
[ -e {SHARED}/second ] || {{ sleep 3000 & touch {SHARED}/training; wait; }}
echo 60 >$RAFTOS_OUTPUT/epochs
'''

[steps.publish]
cpu = 0.1
after = ["train"]
command = "cp steps/train/epochs $RAFTOS_RESULT"
"""
TASKS = {"handler": "trap 'exit 0' TERM", "plain": ":"}


def first():
    KEPT.mkdir()
    KEPT.chmod(0o777)
    (KEPT / "flow.toml").write_text(FLOW)
    client = install_member()
    client.flows.submit(KEPT / "flow.toml")
    for name, setup in TASKS.items():
        script = f"{setup}; [ -e second ] || {{ sleep 3000 & touch {name}; wait; exit 9; }}"
        task = client.tasks.submit(
            ["sh", "-c", script], cwd=str(SHARED), needs={"cpu": 100}, lost_after_s=3600
        )
        (KEPT / name).write_text(task.id)
    for name in ("training", *TASKS):
        wait_for(name, (SHARED / name).exists)
    # Otherwise the end of this unit would power the guest off before the tasks get their signal.
    (UNITS / "test.service.d").mkdir()
    (UNITS / "test.service.d/reboot.conf").write_text("[Unit]\nSuccessAction=none\nFailureAction=none\n")
    run("systemctl", "daemon-reload")
    run("systemctl", "reboot")
    time.sleep(600)


def second():
    assert (KEPT / "signalled").exists()
    (SHARED / "second").touch()
    client = install_member(is_new=False)
    [flow] = client.flows.list()
    wait_for("the flow", lambda: client.flows.show(flow.id).state != "running")
    train, publish = client.flows.show(flow.id).steps
    ids = [train.task, *((KEPT / name).read_text() for name in TASKS)]
    wait_for(
        "the tasks", lambda: all(client.tasks.show(each).state in {"succeeded", "failed"} for each in ids)
    )
    attempts = [[(each.state, each.exit_code) for each in client.tasks.show(task).attempts] for task in ids]
    assert attempts == [[("lost", None), ("succeeded", 0)]] * 3, attempts
    assert publish.state == "succeeded", publish
    assert publish.result == 60, publish
    print(PASSED)


if __name__ == "__main__":
    assert "--unit=test.service" in Path("/proc/1/cmdline").read_text(), "run only by test_systemd.py"
    Path("/usr/local/bin/raftos").symlink_to("/opt/raftos/bin/raftos")
    {"first": first, "second": second}[sys.argv[1]]()
