"""The cause of an OOM kill. `tests/deploy/test_systemd.py` checks cgroup v2 on a real kernel."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.agent.outcomes import NODE_OOM, ended_of
from raftos.agent.supervisor.cgroup_v1 import writable_groups
from raftos.agent.supervisor.containment import Branch, Cgroup, Tree, base_name, needs_delegation
from raftos.agent.supervisor.run import Order, Run, boot_s
from raftos.agent.supervisor.spawn import user
from raftos.agent.supervisor_client import End, Ended
from tests.unit.agent.supervisor_harness import supervised
from tests.waiting import until

MIB = 2**20


@pytest.mark.parametrize(
    ("oom", "kills", "cause"), [(0, 0, None), (1, 0, None), (1, 2, "limit"), (0, 1, "node")]
)
def test_cause_follows_the_cgroups_counters(tmp_path, oom, kills, cause):
    (tmp_path / "memory.events").write_text(f"max 9\noom {oom}\noom_kill {kills}\n")
    assert Cgroup(str(tmp_path), tmp_path, frozenset({"memory"})).oom_cause() == cause


@pytest.mark.parametrize(("code", "reason"), [(0, ""), (137, NODE_OOM), (1, f"{NODE_OOM}; last line")])
def test_task_keeps_its_exit_code_when_the_node_runs_out_of_memory(code, reason):
    ended = ended_of(Ended("7-1", End("exited", code, "last line", node_oom=True)))
    assert ended.exit_code == code
    assert ended.reason == reason


@pytest.mark.skipif("memory" not in writable_groups(), reason="needs a writable cgroup v1")
async def test_cgroup_v1_kill_for_a_parents_limit_is_not_blamed_on_the_task(tmp_path):
    async with supervised(tmp_path) as harness:
        script = f"until [ -e {tmp_path}/go ]; do sleep 0.05; done; exec tail /dev/zero"
        run = harness.start("sh", "-c", script, memory_bytes=400 * MIB)
        await harness.pid(run)
        limit_parent(tmp_path, run)
        end = await harness.end(run)
    assert end.reason == "exited"
    assert end.exit_code == 137
    assert end.node_oom is True
    assert end.peak_bytes < 100 * MIB


def test_sampling_kills_only_the_largest_process_of_a_session(tmp_path):
    hog = f"{sys.executable} -Sc 'import time; kept = b\"x\" * (80 << 20); time.sleep(60)'"
    order = Order("1-1", [], {}, memory_bytes=40 * MIB, survives_oom=True)
    with subprocess.Popen(["sh", "-c", f"{hog}; exit $?"], stderr=subprocess.DEVNULL) as shell:
        run = Run(order, user(None), Branch(Tree(), "mark"), pid=shell.pid, began_s=boot_s(), variables={})
        asyncio.run(until(lambda: run.measure(boot_s()) or run.memory_kills))
    assert shell.returncode == 137


def test_cgroup_v2_kills_one_process_of_a_session(tmp_path):
    for name in ("memory.oom.group", "memory.max"):
        (tmp_path / name).touch()
    for survives, expected in ((True, "0"), (False, "1")):
        order = Order("1-1", [], {}, memory_bytes=MIB, survives_oom=survives)
        Cgroup(str(tmp_path), tmp_path, frozenset({"memory"})).limit(order.limits)
        assert (tmp_path / "memory.oom.group").read_text() == expected


def limit_parent(folder: Path, run: str) -> None:
    group = writable_groups()["memory"] / base_name(folder) / run
    (group.parent / "memory.limit_in_bytes").write_text(str(32 * MIB))
    (folder / "go").touch()


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"controllers": "cpu pids", "type": "domain", "procs": "7"}, True),
        ({"controllers": "", "type": "domain", "procs": "7"}, False),  # The controllers are on cgroup v1.
        ({"controllers": "cpu pids", "procs": "7"}, False),  # The root cgroup.
        ({"controllers": "cpu pids", "type": "domain", "procs": ""}, False),  # The daemon is in a leaf.
    ],
)
def test_delegation_is_required_only_where_controllers_cannot_be_enabled(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / f"cgroup.{name}").write_text(text)
    assert needs_delegation(tmp_path) == expected
