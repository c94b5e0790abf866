"""The table's work that runs on the cluster's nodes. No event may make any of it fail."""

import hashlib
import json

from tests.cluster.crossing.work import FINISH_S, Work, exit_of
from tests.cluster.harness.team import SYSTEM_PYTHON

SMALL = "--cpu 0.1"
INCOMPLETE_OUTPUT = 125
TRAIN = """
import hashlib, json, os, pathlib, signal, sys, time

outside = pathlib.Path(sys.argv[1])
saved = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "state")
step, weights = json.loads(saved.read_text()) if saved.exists() else (0, "")
print("resuming from", step, flush=True)
with (outside / "starts").open("a") as starts:
    print(step, file=starts)
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
while not (outside / "finish").exists():
    time.sleep(0.5)
    step += 1
    weights = hashlib.sha256(weights.encode()).hexdigest()
    if step % 4 == 0 or signals:
        saved.with_name("new").write_text(json.dumps([step, weights]))
        saved.with_name("new").replace(saved)
    if signals:
        sys.exit(1)
    with (outside / "ticks").open("a") as ticks:
        print(file=ticks)
pathlib.Path(os.environ["RAFTOS_OUTPUT"], "model").write_text(json.dumps([step, weights]))
"""
FLOW = """
[steps.split]
cpu = 0.1
command = "{wait}; echo [1,2,3] > $RAFTOS_RESULT"

[steps.square]
cpu = 0.1
after = ["split"]
each = {{ result = "split" }}
command = "expr {{}} '*' {{}} > $RAFTOS_RESULT"

[steps.report]
cpu = 0.1
after = ["square"]
command = "cp steps/square.json $RAFTOS_OUTPUT"
"""
CALLER = """
import os, sys, time
from raftos import Client
from raftos.errors import RaftosError

with Client() as client, open(sys.argv[2], "a", buffering=1) as ticks:
    while True:
        try:
            print(client.kv.put(sys.argv[1], os.environ["RAFTOS_TASK_ID"]).version, file=ticks)
        except RaftosError as error:
            print(error, flush=True)
        time.sleep(0.5)
"""


class WaitingRun(Work):
    def start(self):
        self.write("job.sh", f"echo begun; {self.until_finished}; echo ended | tee $RAFTOS_OUTPUT/result")
        self.command = self.spawn(f"run job.sh {SMALL} --output-dir out --keep-logs")

    def check(self):
        assert exit_of(self.command).split() == ["begun", "ended"]
        assert (self.folder / "out/result").read_text() == "ended\n"


class Training(Work):
    """A checkpointing job behind a shell."""

    def start(self):
        self.write("train.py", TRAIN)
        self.write("job.sh", f"set -e\npython3 train.py {self.folder}\necho trained\n")
        self.starts = self.write("starts", "")
        options = f"{SMALL} --memory 256MiB --name {self.name} --preemptible --priority 10"
        options += " --auto-checkpoint --checkpoint-interval 3s"
        line = f"run job.sh --input train.py --output-dir out {options}"
        self.command = self.spawn(line, program=self.site.installation.bin / "raftos")
        self.has_checkpoint = False

    def progress(self):
        if not self.has_checkpoint and super().progress():
            [job] = self.client.tasks.submissions(name=self.name)
            stored = self.client.jobs.checkpoint(job.id)
            self.has_checkpoint = bool(stored and stored.attempt)
        return self.has_checkpoint and super().progress()

    def check(self):
        assert exit_of(self.command).endswith("trained\n")
        steps, weights = json.loads((self.folder / "out/model").read_text())
        expected = ""
        for _ in range(steps):
            expected = hashlib.sha256(expected.encode()).hexdigest()
        assert weights == expected
        assert self.starts.read_text().split().count("0") == 1, "an attempt started without the checkpoint"


class Array(Work):
    COUNT = 100

    def start(self):
        self.script = self.write(
            "item.sh",
            f"[ -e {self.gate} ] || sleep 6; echo >>{self.ticks}; echo $RAFTOS_TASK_INDEX >$RAFTOS_RESULT",
        )
        options = f"{SMALL} --name {self.name} --count {self.COUNT} --parallel 2"
        self.command = self.spawn(f"task submit --wait {options} -- sh {self.script}")

    def check(self):
        # A task that ends just before its agent is lost leaves its output there, which the command reports.
        if self.event.loses_agent and self._reports_only_unreachable_output():
            exit_of(self.command, INCOMPLETE_OUTPUT)
        else:
            exit_of(self.command)
        [array] = self.client.tasks.submissions(name=self.name)
        assert self.client.jobs.gather(array.id, merge="list").value == list(range(self.COUNT))

    def _reports_only_unreachable_output(self):
        self.command.wait(FINISH_S)
        lines = self.command.errors.read_text().splitlines()
        errors = [line for line in lines if line.startswith("Error:")]
        return bool(errors) and all("which cannot be reached" in line for line in errors)


class Flow(Work):
    def start(self):
        self.write("flow.toml", FLOW.format(wait=self.until_finished))
        self.command = self.spawn("flow run flow.toml --output-dir out")

    def check(self):
        exit_of(self.command)
        assert json.loads((self.folder / "out/report/square.json").read_text()) == [1, 4, 9]


class Trigger(Work):
    def start(self):
        script = self.write("run.sh", f"echo $RAFTOS_TRIGGER_TIME $RAFTOS_TASK_ID >>{self.ticks}")
        self.site.run("ann", f"trigger add ann--{self.name} --cron '*/3 * * * * *' {SMALL} -- sh {script}")
        self.callback(self.client.triggers.remove, f"ann--{self.name}")

    def check(self):
        runs = {tuple(line.split()) for line in self.ticks.read_text().splitlines()}
        assert len(dict(runs)) == len(runs), "an occurrence was submitted twice"
        assert {self.client.tasks.wait(task, timeout_s=60).state for _, task in runs} == {"succeeded"}


class Service(Work):
    """It calls the API with its task's credential."""

    def start(self):
        options = f"--access user --check none --env PYTHONPATH={self.site.programs}/packages"
        command = f"{SYSTEM_PYTHON} {self.write('caller.py', CALLER)} ann/{self.name} {self.ticks}"
        self.site.run("ann", f"service run ann--{self.name} {options} -- {command}")
        self.callback(self.client.services.remove, f"ann--{self.name}")

    def check(self):
        assert self.client.services.wait(f"ann--{self.name}", timeout_s=60).state == "healthy"
        versions = [int(each) for each in self.ticks.read_text().split()]
        assert len(set(versions)) == len(versions), "an acknowledged write was lost"
        assert self.client.kv.get(f"ann/{self.name}").version >= max(versions)


COMPUTE_WORK = (WaitingRun, Training, Array, Flow, Trigger, Service)
