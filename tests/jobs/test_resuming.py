"""Real programs end as an undisturbed run does, after each kind of stop and however they declare checkpoints.

Only the programs of the selected tests run, so `-k "not torch and not optuna"` needs no libraries.
"""

import os
import re
import sys
import time
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftos.client import Client
from raftos.dev.place import DEFAULT, Place
from tests.compat.releases import CURRENT
from tests.trees import read
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

PROGRAMS = {
    "shell": "exec sh loop.sh",
    "pool": "python3 pool.py; exit",
    "threads": "python3 threads.py | cat",
    "asyncio": "exec python3 event_loop.py",
    "sqlite": "exec python3 database.py",
    "torch": 'exec torchrun --master-addr 127.0.0.1 --master-port "$RAFTOS_TASK_PORT_TORCH" training.py',
    "busy-log": "exec python3 busy_log.py",
    "at-exit": "exec python3 busy_log.py --save-at-exit",
    "raises-again": "exec python3 raises_again.py",
    "two-files": "exec python3 two_files.py",
    "half-file": "exec sh half_file.sh",
    "pickles": "exec python3 pickles.py",
    "rows": "exec python3 rows.py",
    "tar": "exec python3 packs.py",
    "optuna": "exec python3 journal.py",
    "busy-sqlite": "exec python3 busy_database.py",
    "large": "python3 large_model.py; exit",
    "emptied": "exec python3 emptied.py",
}
NEVER_AT_REST = ("optuna", "busy-sqlite", "large")
NOT_CRASH_SAFE = ("torch", "rows", "two-files", "half-file")
CASES = [
    (program, way)
    for program in PROGRAMS
    for way in ("undeclared", "command", "option")
    if way != "option" or program not in NOT_CRASH_SAFE
]
MEMORY_BYTES = {"torch": 2 << 30, "optuna": 400 << 20, "large": 400 << 20}
RESUMED_STEPS = {"preemption": 25, "crash": 20, "time-limit": 25, "memory": 20}
"""The programs save on the stop signal in step 25, and otherwise last in step 20."""
OTHER_STEPS = {
    **dict.fromkeys((*NEVER_AT_REST, "busy-log", "rows", "pickles"), 20),
    **dict.fromkeys(("two-files", "half-file"), 25),
    "emptied": 0,
}
"""These have no handler, and resume from the same step after every event."""
TIME_LIMIT_S = {False: 60, True: 150}
"""It also limits the second attempt, and PyTorch can take over a minute to start on a busy host."""
WAIT_S = 330
COPY_S = 8
"""Several intervals of the periodic copy, so that it has what the programs saved last."""


class Outcome(NamedTuple):
    first_step: int
    result: Any
    outputs: dict[str, str]
    repeated: int
    """How many finished units of work the last attempt did not find."""


class Node:
    """A cluster of one member, which runs all programs side by side."""

    def __init__(self, home, client, cases):
        self._home = home
        self._client = client
        self._cases = cases

    def run_all(self, event, directory):
        cases = self._cases if event else {(name, "undeclared") for name, _ in self._cases}
        jobs = {case: self._submit(*case, event, directory) for case in sorted(cases)}
        if event:
            wait_until(
                "all are held", lambda: all((directory / job).exists() for job in jobs.values()), WAIT_S
            )
            time.sleep(COPY_S)
            self._disturb(event, directory)
        return {case: self._outcome(job, directory / "-".join(case)) for case, job in jobs.items()}

    def _submit(self, name, way, event, directory):
        script = directory / f"{name}.sh"
        script.write_text(PROGRAMS[name])
        memory_bytes = MEMORY_BYTES.get(name, 150 << 20)
        env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "GLOO_SOCKET_IFNAME": "lo",
            "MEMORY_BYTES": memory_bytes,
            "DECLARES": "yes" if way == "command" else "",
        }
        has_torch = any(each == "torch" for each, _ in self._cases)
        return self._client.jobs.submit(
            script,
            inputs=list(Path(__file__).with_name("resuming").glob("*.*")),
            env=env | ({"GATES": str(directory)} if event else {}),
            cpu=0.02,
            memory=memory_bytes,
            ports=["torch"],
            priority=10,
            preemptible=True,
            retries=1,
            time_limit_s=TIME_LIMIT_S[has_torch] if event == "time-limit" else None,
            stop_signal="INT" if name == "at-exit" else None,
            stop_timeout_s=30,
            auto_checkpoint=way == "option",
            checkpoint_interval_s=2,
        ).id

    def _disturb(self, event, directory):
        if event == "preemption":
            self._client.tasks.submit(["true"], cpu=self._client.machines.show("n1").capacity["cpu"] / 1000)
        elif event == "memory":
            (directory / "grow").touch()
        elif event == "crash":
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("RAFTOS_HOME", str(self._home))
                dev = Place(DEFAULT).current()
            dev.crash(dev.members[0])
            CURRENT.cli("dev", "restart", "1", home=self._home)

    def _outcome(self, job, directory):
        done = self._client.tasks.wait(job, timeout_s=WAIT_S)
        log = b"".join(each.data for each in self._client.tasks.logs(job)).decode()
        if done.state != "succeeded":  # The other programs still get their verdicts.
            return Outcome(-1, log, {}, 0)
        self._client.jobs.fetch(job, directory)
        repeated = sum(map(int, re.findall(r"repeated (\d+)", log)))
        return Outcome(int(re.findall(r"start (\d+)", log)[-1]), done.result, read(directory), repeated)


@pytest.fixture(scope="module")
def node(request, tmp_path_factory):
    selected = [each.callspec.params for each in request.session.items if each.module is request.module]
    cases = {(each["program"], each["way"]) for each in selected}
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch, chdir(home):
        patch.setenv("RAFTOS_HOME", str(home))
        CURRENT.cli("dev", "start", "--nodes", "1", "--detach", home=home)
        try:
            with Client() as client:
                yield Node(home, client, cases)
        finally:
            CURRENT.cli("dev", "stop", home=home)


@pytest.fixture(scope="module")
def undisturbed(node, tmp_path_factory):
    return node.run_all(None, tmp_path_factory.mktemp("undisturbed"))


@pytest.fixture(scope="module", params=RESUMED_STEPS)
def event(request):
    return request.param


@pytest.fixture(scope="module")
def disturbed(node, event, tmp_path_factory):
    return node.run_all(event, tmp_path_factory.mktemp(event))


@pytest.mark.parametrize(("program", "way"), CASES)
def test_result_and_outputs_are_those_of_an_undisturbed_run(undisturbed, disturbed, program, way):
    expected = undisturbed[program, "undeclared"]
    assert (expected.first_step, len(expected.outputs)) == (0, 41), expected.result
    assert disturbed[program, way].result == expected.result
    assert disturbed[program, way].outputs == expected.outputs


@pytest.mark.parametrize(("program", "way"), CASES)
def test_program_resumes_from_its_last_save(disturbed, event, program, way):
    expected = 0 if way == "undeclared" else OTHER_STEPS.get(program, RESUMED_STEPS[event])
    assert disturbed[program, way].first_step == expected


@pytest.mark.parametrize(("program", "way"), [(each, "option") for each in NEVER_AT_REST])
def test_only_a_crash_repeats_finished_work(disturbed, event, program, way):
    if event == "crash":
        assert disturbed[program, way].first_step > 0
    else:
        assert disturbed[program, way].repeated == 0
