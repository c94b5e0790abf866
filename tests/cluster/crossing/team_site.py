"""A team's cluster: members with TLS, two isolated agents, an admin and the ordinary user ann.

It is a local cluster, so its faults are the public ones of `raftos dev`. The public fixture itself can start
neither an older release nor enrolled agents. Needs root.
"""

import os
import shlex
import shutil
import subprocess
from contextlib import suppress
from unittest.mock import patch

import psutil
from msgspec.structs import replace

from raftos import Client
from raftos.agent.job_directories import root_name
from raftos.client.contexts import Target
from raftos.config import save, task_directories
from raftos.dev.cluster import DevCluster, Member
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

SETTINGS = {"RAFTOS_ETCD_CLIENT_CERTIFICATES": "true"}
SET_UP = """
policy default personal
secret scope named
policy set lab --write chat:lab
user put ann --role user --policy personal --policy lab
user put bob --role user
chat create lab
"""
"""The last release, in which the cluster may start, has these commands too."""
SPAWN = """
import pathlib, sys
from raftos.dev.cluster import DevCluster
dev = DevCluster.open(pathlib.Path(sys.argv[1]))
dev.spawn(next(each for each in dev.machines if each.name == sys.argv[2]))
"""


class Site:
    def __init__(self, folder, programs, installation, size=3, namespace=None):
        self.size = size
        self.namespace = namespace
        """The name of its network namespace, if it has one for a packet filter."""
        self.folder = folder
        self.programs = programs
        """The directory of a `raftos` that tasks can run."""
        self.installation = installation
        """The version in which nodes start. Clients have the current one, except the training job's."""

    @property
    def dev(self):
        return DevCluster.open(self.folder / "nodes")

    @property
    def members(self):
        return [each.name for each in self.dev.active]

    @property
    def agents(self):
        return [each.name for each in self.dev.record.agents]

    def token_file(self, who):
        """While it exists, it replaces the context of a person or program. An agent always has one set."""
        return self.folder / f"{who}.token"

    def environment(self, who):
        clean = {key: value for key, value in os.environ.items() if not key.startswith(("RAFTOS_", "AWS_"))}
        if self.token_file(who).exists():
            clean["RAFTOS_TOKEN_FILE"] = str(self.token_file(who))
            clean["RAFTOS_ENDPOINTS"] = ",".join(self.dev.endpoints)
        return clean | {"RAFTOS_HOME": str(self.folder / who), "PATH": f"{CURRENT.bin}:{os.defpath}"}

    def run(self, who, line, stdin="", *, check=True, gid=None, variables=()):
        environment = self.environment(who) | dict(variables)
        done = subprocess.run(
            ["raftos", *shlex.split(line)], env=environment, cwd=self.folder, input=stdin,
            capture_output=True, check=False, timeout=300, text=True, group=gid,
        )  # fmt: skip
        assert done.returncode == 0 or not check, (line, done.stdout, done.stderr)
        return done

    def admin(self, line, stdin=""):
        return self.run("admin", line, stdin).stdout.strip()

    def client(self, who, **options):
        if self.token_file(who).exists():
            with patch.dict(os.environ, RAFTOS_TOKEN_FILE=str(self.token_file(who))):
                return Client(self.dev.endpoints, **options)
        return Client(self.dev.endpoints, token=self.run(who, "token show").stdout.strip(), **options)

    def set_up(self):
        self._run_dev(f"start --nodes {self.size} --tls --etcd --detach --data-dir {self.folder / 'nodes'}")
        for _ in range(2):
            self._add_agent()
        for line in filter(None, SET_UP.splitlines()):
            self.admin(line, "a long password\n")
        self.run("ann", f"login {self.dev.endpoints[0]} --user ann", "y\na long password\n")

    def _run_dev(self, line):
        self.installation.cli(
            "dev", *line.split(), "--timeout", "90", home=self.folder / "admin", variables=SETTINGS
        )

    def _add_agent(self):
        """Like an agent of the installation guide, it has its own token, and a uid for each user."""
        dev = self.dev
        agent = Member("", f"n{len(dev.machines) + 1}", 0, 0)
        access = Target(tuple(dev.endpoints), dev.context().token, authority=dev.record.authority)
        config = replace(
            dev.home(agent).enroll(access, agent.name, 60),
            task_user=None,
            task_uid_base=2_000_000_000,
            task_private_tmp=True,
            task_env={"PATH": f"{self.programs}:{os.defpath}"},
        )
        save(dev.home(agent).config_file, config)
        dev.record.agents.append(replace(agent, id=config.member_id))
        dev.save()
        self.restart(agent.name)

    def restart(self, name):
        """Restart a node's daemon, as systemd does: its tasks continue, and its settings stay."""
        if name in self.members:
            self._run_dev(f"restart {name[1:]}")
        else:
            dev = self.dev
            dev.stop([each for each in dev.machines if each.name == name], keep_tasks=True)
            variables = {"RAFTOS_TOKEN_FILE": str(self.token_file(name))}
            self.installation.run(
                "python", "-c", SPAWN, dev.directory, name, home=self.folder / "admin", variables=variables
            )

    def wait_for(self, line, limit_s=120):
        """Repeat an admin's command until it succeeds, as the manual's `until` loops do."""
        with suppress(AssertionError):
            wait_until(line, lambda: not self.run("admin", line, check=False).returncode, limit_s)
            return
        self.admin(line)

    def task_processes(self):
        """The command lines of all processes that run in a task's directory."""
        roots = tuple(str(each.work) for each in self._task_directories())
        jobs = root_name(self.dev.record.cluster_id)
        roots += tuple(str(each.work.with_name(jobs)) for each in self._task_directories())
        found = (each.info for each in psutil.process_iter(["cwd", "cmdline"]))
        return [each["cmdline"] for each in found if (each["cwd"] or "").startswith(roots)]

    def _task_directories(self):
        dev = self.dev
        return [task_directories(dev.home(each).agent()) for each in dev.record.agents]

    def close(self):
        self.admin("dev stop")
        for directories in self._task_directories():
            for each in directories:
                shutil.rmtree(each, ignore_errors=True)
