"""An array of jobs on an isolated node, whose launchers come from the fork server."""

import json
import re
from pathlib import Path

import psutil
import pytest

from raftos.host.home import Home
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.cluster.services.instances import one_member
from tests.interpreter import needs_public_python
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), one_member, pytest.mark.usefixtures("project")]
ITEMS = 12
REPORT = """
import json, os

launcher = f"/proc/{os.getppid()}"
stack = open(f"{launcher}/stat").read().split()[27]
print(json.dumps({"uid": os.getuid(), "stack": stack, "environ": open(f"{launcher}/environ").read()}))
"""


def fork_servers(folder):
    processes = Home(folder).supervisor().children(recursive=True)
    return [each for each in processes if "launcher.fork_server" in " ".join(command_of(each))]


def command_of(process):
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def memory_of(pid):
    """The writable memory of a process that the test has started."""
    maps = Path(f"/proc/{pid}/maps").read_text()
    pieces = []
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for start, end in re.findall(r"^(\w+)-(\w+) rw", maps, re.MULTILINE):
            memory.seek(int(start, 16))
            pieces.append(memory.read(int(end, 16) - int(start, 16)))
    return b"".join(pieces)


def run_array(cluster, name):
    with client_of_token(cluster, new_token(cluster, name)) as client:
        job = client.jobs.submit("report.py", count=ITEMS, env={"PRIVATE": f"{name}-private-value"}).id
        client.tasks.wait(job, timeout_s=120)
        logs = (client.tasks.logs(f"{job}.{number + 1}") for number in range(ITEMS))
        return [json.loads(b"".join(piece.data for piece in log)) for log in logs]


@needs_root
@needs_public_python
def test_jobs_of_two_principals_are_forked_from_a_server_without_their_secrets(cluster, tmp_path):
    write({"report.py": REPORT})
    with isolated_agent(cluster, tmp_path / "agent"):
        first = run_array(cluster, "first")
        second = run_array(cluster, "second")
        (server,) = fork_servers(tmp_path / "agent")
        stack = Path(f"/proc/{server.pid}/stat").read_text().split()[27]
        memory = memory_of(server.pid)
        # Each new Python has another stack address.
        assert stack in {each["stack"] for each in first}
        assert stack in {each["stack"] for each in second}
        assert len({each["uid"] for each in first + second} - {0}) == 2
        assert all("PRIVATE=second-private-value\0" in each["environ"] for each in second)
        assert not any("first-private-value" in each["environ"] for each in second)
        assert b"RAFTOS_JOB_TOKEN" in memory  # The name is in the launcher's code.
        assert b"-private-value" not in memory
        for each in first + second:
            token = re.search("RAFTOS_JOB_TOKEN=([^\0]+)", each["environ"])[1]
            assert token.encode() not in memory
        wait_until("the idle server exits", lambda: not fork_servers(tmp_path / "agent"), 60)
