"""Members that are started with `raftos start` on loopback, each in its own directory."""

import os
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from raftos.client import Client
from raftos.errors import RaftosError
from raftos.security import keys
from raftos.security.certificates import Authority
from tests.ports import free_port
from tests.waiting import wait_until

RAFTOS = Path(sys.executable).with_name("raftos")


class Hosts:
    """The first three are the seeds. Without `seeds` they only bootstrap, and are then ordinary members."""

    def __init__(self, folder, count):
        self.folder, self.processes = folder, {}
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
        self.seeds = self.addresses[:3]
        folder.mkdir(exist_ok=True)
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text((secret := secrets.token_bytes(32)).hex())
        self.token = str(keys.administrator(secret, keys.pin_of(Authority(secret).pem)))
        clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")}
        self.environment = clean | {
            "RAFTOS_HOME": str(folder / "home"),
            "RAFTOS_TOKEN": self.token,
            "RAFTOS_TASKS": "false",
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill(*self.processes)

    def copy(self, folder):
        """Return stopped hosts at other addresses, with snapshots of these disks and the same secret."""
        copies = Hosts(folder, len(self.addresses))
        copies.token = copies.environment["RAFTOS_TOKEN"] = self.token
        shutil.copy(self.folder / "secret", folder)
        for number in range(len(self.addresses)):
            if process := self.processes.get(number):
                process.send_signal(signal.SIGSTOP)
                os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            shutil.copytree(
                self.directory(number), copies.directory(number), ignore=shutil.ignore_patterns("*.socket")
            )
            if process:
                process.send_signal(signal.SIGCONT)
        return copies

    def directory(self, number):
        return self.folder / f"n{number}"

    def url(self, number):
        return f"https://{self.addresses[number]}"

    def start(self, number, *options, seeds=True, program=RAFTOS, advertise=None):
        address = self.addresses[number]
        if seeds:
            options += ("--seeds", ",".join(self.seeds), "--secret-file", self.folder / "secret")
            options += ("--listen", address, "--advertise", advertise or address, "--name", f"n{number}")
        with ExitStack() as stack:
            self.processes[number] = subprocess.Popen(
                [program, "start", "--data-dir", self.directory(number), *options],
                env=self.environment,
                cwd=self.folder,
                stdout=subprocess.DEVNULL,
                stderr=stack.enter_context((self.folder / f"n{number}.log").open("ab")),
            )

    def kill(self, *numbers):
        for number in numbers:
            with self.processes.pop(number) as process:
                process.kill()

    def run(self, *arguments, through=0, stdin=""):
        environment = self.environment | {"RAFTOS_ENDPOINTS": self.url(through)}
        return subprocess.run(
            [RAFTOS, *arguments], env=environment, input=stdin, capture_output=True, text=True, check=False
        )

    def client(self, number=0):
        return Client([self.url(number)], token=self.token, timeout_s=20)

    def wait_for_voters(self, count, through=0):
        def have_joined():
            with suppress(RaftosError), self.client(through) as client:
                known = client.members.show().items
                return [(each.role, each.state) for each in known] == [("voter", "alive")] * count
            return False

        wait_until(f"{count} members vote", have_joined, 90)
