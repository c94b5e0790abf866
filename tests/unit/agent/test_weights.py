"""Commands get less CPU and disk weight than the supervisor and its guards."""

import os
from pathlib import Path

import psutil
import pytest

from raftos.agent.supervisor.cgroup_v1 import V1Containment, writable_groups
from raftos.agent.supervisor.containment import Limits, Tree
from raftos.agent.supervisor.procfs import read
from tests.unit.agent.supervisor_harness import supervised


@pytest.mark.real_time
async def test_only_the_command_loses_weight(tmp_path):
    async with supervised(tmp_path) as harness:
        command = psutil.Process(await harness.pid(harness.start("sleep", "600")))
        assert command.ionice() == (psutil.IOPRIO_CLASS_BE, 7)
        assert command.nice() == os.nice(0)
        if os.geteuid() == 0 and read("/proc/self/autogroup"):
            assert read(f"/proc/{command.pid}/autogroup").endswith("nice 5\n")
        for pid in await harness.processes():
            assert psutil.Process(pid).ionice() == psutil.Process().ionice()
            assert "nice 5" not in read(f"/proc/{pid}/autogroup")


@pytest.mark.skipif("cpu" not in writable_groups(), reason="needs a writable CPU controller of cgroup v1")
@pytest.mark.parametrize("limits", [Limits(), Limits(cpu=500)])
def test_commands_share_a_lighter_v1_group(tmp_path, limits):
    home = writable_groups()["cpu"]
    (own := Path(home, f"test-{os.getpid()}")).mkdir()
    containment = V1Containment(Tree(), {"cpu": own}, tmp_path)
    try:
        with containment.group("1-1", "mark", limits).entered():
            [base] = own.glob("raftos-*")
            assert writable_groups()["cpu"].is_relative_to(base)
        assert writable_groups()["cpu"] == own
        assert read(f"{base}/cpu.shares") == "512\n"
    finally:
        (home / "tasks").write_text("0")
        containment.clean_up()
        own.rmdir()
