"""The cluster and the users of docs/howto/team.md."""

import os
import shlex
import shutil
import subprocess
from contextlib import contextmanager, suppress

import psutil

from raftos.client import Client
from raftos.config import task_directories
from raftos.host.home import Home
from tests.cluster.harness.gateway import RAFTOS
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

INIT, SET_UP, WORK, SHARE, LEAVE = (each.text for each in blocks(ROOT / "docs/howto/team.md", "sh"))
SMALL = {"cpu": 10}
TRAIN = 'import os\nprint("trained")\nopen(os.environ["RAFTOS_OUTPUT"] + "/model", "w").write("weights")\n'


class Person:
    """A user's own machine: a directory with its contexts."""

    def __init__(self, folder, name):
        self.name, self.folder = name, folder / name
        self.folder.mkdir()
        clean = {key: value for key, value in os.environ.items() if not key.startswith("RAFTOS_")}
        self.environment = clean | {"RAFTOS_HOME": str(self.folder / "home")}

    def run(self, line, stdin="", **variables):
        _, *arguments = shlex.split(line, comments=True)
        environment = self.environment | variables
        return subprocess.run(
            [RAFTOS, *arguments],
            env=environment,
            cwd=self.folder,
            input=stdin,
            capture_output=True,
            check=False,
            timeout=120,
            text=True,
        )

    def ok(self, line, stdin=""):
        done = self.run(line, stdin)
        assert done.returncode == 0, (line, done.stderr)
        return done.stdout.strip()

    @contextmanager
    def daemon(self, line, port, **variables):
        settings, _, arguments = line.partition("raftos ")
        variables |= dict(each.split("=") for each in settings.split())
        place = ("--advertise", "127.0.0.1", "--port", str(port), "--name", self.name)
        with (self.folder / "log").open("w") as log:
            process = subprocess.Popen(
                [RAFTOS, *arguments.split(), *place], env=self.environment | variables, stdout=log, stderr=log
            )
        try:
            wait_until("the member answers", lambda: self.run("raftos whoami").returncode == 0, 60)
            yield
        finally:
            process.terminate()
            process.wait(60)
            home = Home(self.folder / "home/member")
            if (supervisor := home.supervisor()) is not None:
                with suppress(psutil.NoSuchProcess):
                    supervisor.terminate()
                    supervisor.wait(60)
            for left in task_directories(home.config()):
                shutil.rmtree(left, ignore_errors=True)


class Team:
    def __init__(self, folder, stack):
        self.port, self.etcd_port = free_port(), free_port()
        self.admin, self.ann, self.bob = (Person(folder, name) for name in ("db1", "ann", "bob"))
        etcd = {"RAFTOS_ETCD_LISTEN": f"127.0.0.1:{self.etcd_port}", "RAFTOS_RESOURCES": "cpu=16000"}
        stack.enter_context(self.admin.daemon(INIT, self.port, **etcd))
        for line in SET_UP.splitlines():
            self.admin.ok(line, "first\n")
        self.clients, self.tokens = {}, {}
        for person in (self.ann, self.bob):
            self.work(person)
            self.clients[person] = stack.enter_context(self.client(person.ok("raftos token show")))
            self.tokens[person] = self.delegated_tokens(person)
        self.names = self.fill(self.clients[self.ann])

    def client(self, token):
        return Client([f"https://127.0.0.1:{self.port}"], token=token, timeout_s=30)

    def work(self, person):
        (person.folder / "notes.txt").write_text("notes")
        (person.folder / "train.py").write_text(TRAIN)
        answers = {"login": "y\nfirst\n", "user": "first\nsecond\n", "secret": "value\n"}
        for line in WORK.replace("ann", person.name).replace("db1", f"127.0.0.1:{self.port}").splitlines():
            person.ok(line, answers.get(line.split()[1], ""))

    def delegated_tokens(self, person):
        client, secret = self.clients[person], f"{person.name}/api-key"
        script = "echo $RAFTOS_TOKEN; exec sleep 1000"
        task = client.tasks.submit(
            ["sh", "-c", script], access="user", secrets=[f"{secret}=KEY"], needs=SMALL
        )
        return {
            "login": person.ok("raftos token show"),
            "jwt": person.ok(f"raftos token jwt --secret {secret}"),
            "task": first_line(client, task.id),
        }

    def fill(self, ann):
        """Create the rest of what ann owns, and return the names and paths of all of it."""
        [job] = [each.name for each in ann.files.ls("/.jobs/ann/runs")]
        staged = next(iter(ann.files.ls("/.jobs/ann/staged"))).name
        script = "touch ~/file; echo $$ $HOME; exec sleep 1000"
        task = ann.tasks.submit(["sh", "-c", script], secrets=["ann/api-key=KEY"], needs=SMALL).id
        pid, home = first_line(ann, task).split()
        script = "touch $RAFTOS_VOLUME_DATA/file; echo $RAFTOS_VOLUME_DATA; exec sleep 1000"
        ann.services.run("ann--db", ["sh", "-c", script], volumes=["data"], needs=SMALL)
        wait_until("the service has an instance", lambda: ann.services.show("ann--db").instances, 60)
        volume = first_line(ann, ann.services.show("ann--db").instances[0].id)
        ann.services.run("ann--old", ["true"], volumes=["old"], needs={"gpu": 99})
        ann.services.remove("ann--old")
        session = ann.sessions.open(needs={"cpu": 500}).id
        ann.sessions.wait_running(session, timeout_s=60)
        scratch = task_directories(Home(self.admin.folder / "home/member").config()).work
        wait_until("tmux listens", lambda: any(scratch.glob("*/.tmux")), 60)
        return {
            "job": job,
            "input": f"/.jobs/ann/staged/{staged}",
            "output": f"/.jobs/ann/runs/{job}/{job}/1/output/model",
            "pid": pid,
            "home": home,
            "volume": volume,
            "session": session,
            "socket": next(scratch.glob("*/.tmux")),
            "queued": ann.tasks.submit(["true"], needs={"gpu": 99}).id,
        }


def first_line(client, task):
    return next(client.tasks.logs(task, follow=True)).data.decode().splitlines()[0]
