"""Runs inside the QEMU guest of `test_kernel_forks.py`: jobs from the fork server, under the agent's unit."""

import json
from pathlib import Path

import psutil

from tests.deploy.systemd_guest import MIB, PASSED, SHARED, cgroup, install_agent, wait_for

ITEMS = 4
"""The first item starts the server, and may end before the server is ready."""
LIMIT_BYTES = 128 * MIB
REPORT = """
import json, os, pathlib

def cgroup(pid):
    return "/sys/fs/cgroup" + open(f"/proc/{pid}/cgroup").read().strip().removeprefix("0::")

launcher = os.getppid()
print(json.dumps({
    "uid": os.getuid(),
    "stack": open(f"/proc/{launcher}/stat").read().split()[27],
    "cgroup": cgroup("self"),
    "launcher_cgroup": cgroup(launcher),
    "memory_max": pathlib.Path(cgroup("self"), "memory.max").read_text().strip(),
}))
"""


def fork_server():
    for process in psutil.process_iter(["cmdline"]):
        if "launcher.fork_server" in " ".join(process.info["cmdline"] or ()):
            return process
    return None


def main():
    assert "--unit=test.service" in Path("/proc/1/cmdline").read_text(), "run only by test_kernel_forks.py"
    assert Path("/sys/fs/cgroup/cgroup.controllers").exists(), "the guest has no cgroup v2"
    Path("/usr/local/bin/raftos").symlink_to("/opt/raftos/bin/raftos")
    client = install_agent()
    script = SHARED / "report.py"
    script.write_text(REPORT)
    job = client.jobs.submit(script, count=ITEMS, parallel=1, needs={"cpu": 500, "memory": LIMIT_BYTES}).id
    server = wait_for("the fork server", fork_server)
    # Each new Python has another stack address, and a fork keeps its parent's.
    stack = Path(f"/proc/{server.pid}/stat").read_text().split()[27]
    server_cgroup = str(cgroup(server.pid))
    done = client.tasks.wait(job, timeout_s=600)
    assert done.state == "succeeded", done
    logs = (client.tasks.logs(f"{job}.{number + 1}") for number in range(ITEMS))
    reports = [json.loads(b"".join(piece.data for piece in log)) for log in logs]
    print(stack, server_cgroup, *reports, sep="\n")
    forked = [each for each in reports if each["stack"] == stack]
    assert forked, "no launcher came from the fork server"
    for each in forked:
        assert each["uid"] != 0
        assert each["launcher_cgroup"] == each["cgroup"] != server_cgroup
        assert each["memory_max"] == str(LIMIT_BYTES)
    print(PASSED)


if __name__ == "__main__":
    main()
