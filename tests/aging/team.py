"""A seeded team's work, day by day: `python -m tests.aging.team FOLDER DAYS`, with `clock.c` preloaded.

As in the manual's recipe, the member runs no tasks and the agents run as root. It writes `report.json`.
"""

import json
import os
import random
import re
import shutil
import struct
import subprocess
import sys
import time
import zipfile
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

from raftos.client import Client, contexts
from raftos.errors import NotFound
from raftos.host.home import Home
from tests.aging import sizes
from tests.waiting import wait_until

DAY_S, RAFTOS = 86_400, str(Path(sys.executable).with_name("raftos"))
USERS, PASSWORD = ("ann", "ben"), "correct horse battery"
DEPLOY_DAYS, JOIN_DAYS, LONG_JOB_DAYS, NOTE_DAYS = 90, 365, range(10, 17), 60
LONG_JOB = """mkdir "$1.first" && echo early > "$RAFTOS_OUTPUT/early" && exit
while [ ! -e "$1" ]; do sleep 0.2; done
echo model > "$RAFTOS_OUTPUT/model"
"""
"""One task of the array ends on the first day."""


def age_files(root, seconds):
    for folder, folders, names in os.walk(root):
        for path in (Path(folder, each) for each in (*folders, *names)):
            with suppress(FileNotFoundError):
                then_s = path.lstat().st_mtime - seconds
                os.utime(path, (then_s, then_s), follow_symlinks=False)


def script_with_library(folder, version, data):
    wheel, info = folder / f"wheels/tool-{version}-py3-none-any.whl", f"tool-{version}.dist-info"
    wheel.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in {
            "tool.py": f"DATA = {data!r}\n",
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: tool\nVersion: {version}\n",
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{info}/RECORD": "",
        }.items():
            archive.writestr(zipfile.ZipInfo(name), text)
    (script := folder / "job.py").write_text(
        f'# /// script\n# dependencies = ["tool @ {wheel.as_uri()}"]\n# ///\nimport os, tool\n'
        "open(os.environ['RAFTOS_OUTPUT'] + '/data', 'w').write(tool.DATA)\n"
    )
    return script


class Team:
    def __init__(self, folder, stack):
        self.folder, self.stack, self.random, self.day = folder, stack, random.Random(0), 0
        self.report = {"alarms": defaultdict(list), "warnings": defaultdict(list), "problems": []}
        self.samples, self.notes, self.visitor = [], {}, None
        stack.callback(self.cli, "dev", "stop")
        self.cli("dev", "start", "--nodes", "1", "--detach", RAFTOS_TASKS="false")
        self.admin = stack.enter_context(Client(timeout_s=30))
        self.endpoints = contexts.resolve((), None).endpoints
        self.join_token = self.new_token("agent", "agents", JOIN_DAYS)
        self.resident = self.start_agent("resident")
        stack.callback(lambda: self.stop_agent("resident", self.resident))
        stack.callback(lambda: self.visitor and self.stop_agent(*self.visitor))
        for user in USERS:
            self.admin.access.put_user(user, "user", password=PASSWORD, policies=["unrestricted"])
        with self.client(self.new_token("user", "deploy", DEPLOY_DAYS)) as deploy:
            deploy.triggers.add("report", ["true"], cron="0 3 * * *", cpu=0.1)
        self.admin.triggers.add("nightly", ["true"], cron="0 4 * * *", cpu=0.1)

    def cli(self, *words, **variables):
        done = subprocess.run([RAFTOS, *words], env=os.environ | variables, capture_output=True, check=False)
        assert done.returncode == 0, (self.day, words, done.stderr.decode())

    def new_token(self, role, name, days):
        policies = ["unrestricted"] if role in {"viewer", "user"} else None
        return self.admin.access.create_token(role, name=name, ttl_s=days * DAY_S, policies=policies).token

    def client(self, token):
        return Client(self.endpoints, token=token, timeout_s=30)

    def log_in(self, user):
        return self.client(self.admin.access.login(user, PASSWORD).token)

    def start_agent(self, name):
        (own := self.folder / name).mkdir(mode=0o755, exist_ok=True)
        variables = {"RAFTOS_HOME": str(own / "home"), "RAFTOS_TOKEN": self.join_token}
        variables |= {"RAFTOS_TASK_DIR": str(own), "RAFTOS_TASK_HOME_DIR": str(own / "homes")}
        with (own / "agent.log").open("ab") as log:
            words = ("start", "--agent", "--join", self.endpoints[0], "--name", name)
            process = subprocess.Popen([RAFTOS, *words], env=os.environ | variables, stdout=log, stderr=log)

        def is_alive():
            assert process.poll() is None, (self.day, (own / "agent.log").read_text()[-1000:])
            return any((each.name, each.state) == (name, "alive") for each in self.admin.status().nodes)

        wait_until(f"{name} is alive", is_alive, 60)
        return process

    def stop_agent(self, name, process):
        process.terminate()
        process.wait(60)
        if supervisor := Home(self.folder / name / "home/member").supervisor():
            supervisor.terminate()

    def advance(self):
        """Move the clocks, and age the homes' files, since tasks have the real clock."""
        self.day += 1
        with (self.folder / "clock").open("r+b") as clock:
            clock.write(struct.pack("q", self.day * DAY_S))
        age_files(self.folder / "resident/homes", DAY_S)
        time.sleep(0.2)

    def store_files(self):
        if self.day <= NOTE_DAYS:
            self.notes[f"/notes/{self.day}"] = self.random.randbytes(2_000)
            self.admin.files.put(f"/notes/{self.day}", self.notes[f"/notes/{self.day}"])
        self.admin.files.put(f"/results/{self.day % 5}", self.random.randbytes(100_000))
        self.admin.kv.put(f"seen/{self.day}", b"1", ttl_s=3 * DAY_S)

    def run_job(self):
        """Its library has a new version each time."""
        script = script_with_library(self.folder, self.day, self.random.randbytes(50_000).hex())
        with self.log_in(self.random.choice(USERS)) as user:
            job = user.jobs.submit(script, where={"node": "resident"}, cpu=0.1, retries=2)
            done = user.tasks.wait(job.id, timeout_s=120)
            assert done.state == "succeeded", (self.day, done)

    def follow_long_job(self):
        flag, (first, *_, last) = self.folder / "flags/finish", LONG_JOB_DAYS
        if self.day == first:
            flag.parent.mkdir()
            flag.parent.chmod(0o777)
            (script := self.folder / "long.sh").write_text(LONG_JOB)
            with self.log_in("ann") as ann:
                options = {"where": {"node": "resident"}, "cpu": 0.1, "losses": 50, "count": 2}
                self.long = ann.jobs.submit(script, [str(flag)], **options).id
            with self.log_in("ben") as ben:
                ben.jobs.submit(script, gpu=1)  # It is forgotten, and waits until the end.
        elif self.day == last:
            flag.touch()
            assert self.admin.tasks.wait(self.long, timeout_s=120).state == "succeeded"
        elif self.day == last + 6:
            try:
                names = [each.path for each in self.admin.files.tree(f"/.jobs/ann/runs/{self.long}")]
            except NotFound:
                names = []
            if not any(name.endswith("output/model") for name in names):
                self.report["problems"].append("the long job's result is gone after six days")

    def change_agents(self):
        if self.visitor:
            self.stop_agent(*self.visitor)
            shutil.rmtree(self.folder / self.visitor[0])
            self.visitor = None
        if self.day == JOIN_DAYS + 5:  # The host reboots, and still has only the expired token.
            self.stop_agent("resident", self.resident)
            self.resident = self.start_agent("resident")
            self.join_token = self.new_token("agent", "more-agents", JOIN_DAYS)
        if self.day % 5 == 1 and not JOIN_DAYS <= self.day <= JOIN_DAYS + 5:
            self.visitor = (name := f"spot{self.day}", self.start_agent(name))

    def observe(self):
        def have_run():
            runs = self.admin.tasks.submissions(kind="trigger", limit=2)
            return all(each.state not in {"pending", "assigned", "running"} for each in runs)

        wait_until("the triggers have run", have_run, 60)  # Otherwise they would be a day late.
        status = self.admin.status()
        for kind in ("alarms", "warnings"):
            for each in getattr(status, kind):
                if each.alarm == "SLOW_DISK" and int(re.search(r"(\d+) ms", each.message)[1]) >= DAY_S * 1000:
                    continue  # The clocks were advanced during a sync.
                self.report[kind][each.alarm].append((self.day, each.message))
        if self.day % 5 == 0:
            roots = {name: self.folder / name for name in ("home", "resident", "backups")}
            self.samples.append(sizes.measure(self.folder / "home/dev/data/n1/data/state", roots))

    def work(self):
        self.advance()
        self.store_files()
        self.change_agents()
        self.follow_long_job()
        if self.day % 5 == 3:
            self.run_job()
        self.admin.backup.create(self.folder / "backups")
        self.admin.backup.prune(self.folder / "backups", keep=7)
        self.observe()

    def restore(self):
        with ExitStack() as stack:
            variables = {"RAFTOS_HOME": str(self.folder / "restored"), "RAFTOS_TASKS": "false"}
            stack.callback(self.cli, "dev", "stop", **variables)
            self.cli(
                "backup", "restore", str(self.folder / "backups"), "--nodes", "1", "--detach", **variables
            )
            self.cli("fs", "get", "-r", "/notes", str(self.folder / "notes"), **variables)
        if {
            f"/notes/{each.name}": each.read_bytes() for each in (self.folder / "notes").iterdir()
        } != self.notes:
            self.report["problems"].append("the last backup restores other notes")


def main():
    folder, days = Path(sys.argv[1]), int(sys.argv[2])
    with ExitStack() as stack:
        team = Team(folder, stack)
        for _ in range(days):
            team.work()
            print(f"day {team.day}", flush=True)
        (folder / "report.json").write_text(json.dumps(team.report | {"samples": team.samples}))
        team.restore()
    (folder / "report.json").write_text(json.dumps(team.report | {"samples": team.samples}))


if __name__ == "__main__":
    main()
