"""Real programs resume after each kind of stop, and end as an undisturbed run does.

`TEST_RELEASE=COMMIT` runs the table on that release's daemon and launcher instead, for comparison.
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
from tests.compat.releases import CURRENT, build
from tests.trees import read
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

RELEASE = os.environ.get("TEST_RELEASE")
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
    "parts": "exec python3 parts.py",
    "rows": "exec python3 rows.py",
    "tar": "exec python3 packs.py",
    "optuna": "exec python3 journal.py",
    "busy-sqlite": "exec python3 busy_database.py",
    "large": "python3 large_model.py; exit",
    "emptied": "exec python3 emptied.py",
}
NEVER_AT_REST = ("optuna", "busy-sqlite", "large")
CRASH_SAFE = (*NEVER_AT_REST, "emptied")
"""These get `crash_safe`, unless the release lacks it."""
MEMORY_BYTES = {"torch": 2 << 30, "optuna": 400 << 20, "large": 400 << 20}
RESUMED_STEPS = {"preemption": 25, "crash": 20, "time-limit": 25, "memory": 20}
"""The programs save on the stop signal in step 25, and otherwise last in step 20."""
EARLIER_STEPS = {
    "busy-log": {"preemption": 20, "crash": 0, "time-limit": 20, "memory": 0},
    "at-exit": RESUMED_STEPS | {"crash": 0, "memory": 0},
    "rows": dict.fromkeys(RESUMED_STEPS, 0),
    "emptied": dict.fromkeys(RESUMED_STEPS, 0),
    **dict.fromkeys(NEVER_AT_REST, dict.fromkeys(RESUMED_STEPS, 20)),
}
"""A busy log prevents the periodic copy, unless the host stalls its writer."""
CAN_RESUME_OUTPUTS = not (RELEASE or "").startswith(("5eec7b5", "26b0ab0"))
TIME_LIMIT_S = 150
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

    def __init__(self, installation, home, client):
        self._installation = installation
        self._home = home
        self._client = client

    def run_all(self, event, directory):
        jobs = {name: self._submit(name, event, directory) for name in PROGRAMS}
        if event:
            wait_until(
                "all are held", lambda: all((directory / job).exists() for job in jobs.values()), WAIT_S
            )
            time.sleep(COPY_S)
            self._disturb(event, directory)
        return {name: self._outcome(job, directory / name) for name, job in jobs.items()}

    def _submit(self, name, event, directory):
        script = directory / f"{name}.sh"
        script.write_text(PROGRAMS[name])
        memory_bytes = MEMORY_BYTES.get(name, 200 << 20)
        env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "GLOO_SOCKET_IFNAME": "lo",
            "MEMORY_BYTES": memory_bytes,
            # If the host stalls `rows`, the default rule would take its torn row for a file at rest.
            "RAFTOS_CHECKPOINT_INTERVAL_S": 3_600 if name == "rows" else 1,
        }
        return self._client.jobs.submit(
            script,
            inputs=list(Path(__file__).with_name("resuming").glob("*.*")),
            env=env | ({"GATES": str(directory)} if event else {}),
            cpu=0.05,
            memory=memory_bytes,
            ports=["torch"],
            priority=10,
            preemptible=True,
            retries=1,
            lost_after_s=20,
            time_limit_s=TIME_LIMIT_S if event == "time-limit" else None,
            stop_signal="INT" if name == "at-exit" else None,
            resume_outputs=CAN_RESUME_OUTPUTS and name != "parts",
            crash_safe=name in CRASH_SAFE and not RELEASE,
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
            self._installation.cli("dev", "restart", "1", home=self._home)

    def _outcome(self, job, directory):
        done = self._client.tasks.wait(job, timeout_s=WAIT_S)
        log = b"".join(each.data for each in self._client.tasks.logs(job)).decode()
        if done.state != "succeeded":  # The other programs still get their verdicts.
            return Outcome(-1, log, {}, 0)
        self._client.jobs.fetch(job, directory)
        outputs = self._collect_parts(job) if directory.name == "parts" else read(directory)
        repeated = sum(map(int, re.findall(r"repeated (\d+)", log)))
        return Outcome(int(re.findall(r"start (\d+)", log)[-1]), done.result, outputs, repeated)

    def _collect_parts(self, job):
        """Return the outputs of all attempts, with those of one name concatenated."""
        files = self._client.files
        outputs = {}
        for path in sorted(each.path for each in files.tree(self._client.jobs.folder(job))):
            name = path.partition("/output/")[2]
            if name:
                outputs[name] = outputs.get(name, "") + files.cat(path).decode()
        return outputs


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    installation = build(RELEASE, tmp_path_factory.mktemp("release")) if RELEASE else CURRENT
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch, chdir(home):
        patch.setenv("RAFTOS_HOME", str(home))
        installation.cli("dev", "start", "--nodes", "1", "--detach", home=home)
        try:
            with Client() as client:
                yield Node(installation, home, client)
        finally:
            installation.cli("dev", "stop", home=home)


@pytest.fixture(scope="module")
def undisturbed(node, tmp_path_factory):
    return node.run_all(None, tmp_path_factory.mktemp("undisturbed"))


@pytest.fixture(scope="module", params=RESUMED_STEPS)
def event(request):
    return request.param


@pytest.fixture(scope="module")
def disturbed(node, event, tmp_path_factory):
    return node.run_all(event, tmp_path_factory.mktemp(event))


@pytest.mark.parametrize("program", PROGRAMS)
def test_result_is_that_of_an_undisturbed_run(undisturbed, disturbed, program):
    assert undisturbed[program].first_step == 0, undisturbed[program].result
    assert disturbed[program].result == undisturbed[program].result


@pytest.mark.parametrize("program", PROGRAMS)
def test_outputs_are_those_of_an_undisturbed_run(undisturbed, disturbed, event, program):
    if program == "parts" and event in {"crash", "memory"}:
        pytest.skip("a killed attempt stores no outputs")
    assert len(undisturbed[program].outputs) == 41
    assert disturbed[program].outputs == undisturbed[program].outputs


@pytest.mark.parametrize("program", PROGRAMS)
def test_program_resumes_from_its_last_save(disturbed, event, program):
    earliest = EARLIER_STEPS.get(program, RESUMED_STEPS)[event]
    assert earliest <= disturbed[program].first_step <= RESUMED_STEPS[event]


@pytest.mark.parametrize("program", NEVER_AT_REST)
def test_only_a_crash_repeats_finished_work(disturbed, event, program):
    if event == "crash":
        assert disturbed[program].first_step > 0
    else:
        assert disturbed[program].repeated == 0
