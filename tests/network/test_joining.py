"""Bootstrapping and joining a cluster across several hosts, using only the commands a user would type."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.network.namespaces import Switch, inside, made_in
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(180)]

MACHINES = ("a", "b", "c", "d")
KEY, VALUE = "what is written", "and what nobody else reads"


class Machine:
    """Runs CLI commands on one simulated host, with its own RAFTOS_HOME."""

    def __init__(self, switch: Switch, name: str, folder: Path) -> None:
        self.name = name
        self.output = folder / f"{name}.log"
        self._namespace = switch.namespace(name)
        self._environment = {**os.environ, "RAFTOS_HOME": str(folder / name), "COLUMNS": "200"}

    def start(self, stack: ExitStack, *words: str) -> None:
        """Start a command in the background. `stack` terminates it on exit."""
        with self.output.open("ab") as output, inside(self._namespace):
            process = subprocess.Popen(
                self._command(*words), env=self._environment, stdout=output, stderr=output
            )
        stack.callback(process.wait, 30)
        stack.callback(process.terminate)

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        with inside(self._namespace):
            return subprocess.run(
                self._command(*words),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                check=False,
                text=True,
                timeout=60,
            )

    def ok(self, *words: str) -> str:
        done = self.run(*words)
        assert done.returncode == 0, (words, done.stderr)
        return done.stdout

    def refuses(self, *words: str) -> str:
        """Run a command that must exit with `denied`, and return its error line without the hints."""
        done = self.run(*words)
        assert done.returncode == 6, (words, done)
        error, *rest = done.stderr.splitlines()
        assert error.startswith("Error: ")
        assert all(line.startswith("Hint: ") for line in rest)
        return error

    def says(self, pattern: str) -> str:
        """Wait until the background commands' output matches `pattern`, and return the first match."""
        found: list[str] = []

        def has_said() -> bool:
            found[:] = re.findall(pattern, self.output.read_text())
            return bool(found)

        wait_until(f"{self.name} says {pattern}", has_said, 60)
        return found[0]

    def _command(self, *words: str) -> list[str]:
        return [sys.executable, "-c", "from raftos_cli.entry import main; main()", *words]


@contextmanager
def recorded(switch: Switch) -> Iterator[bytearray]:
    """Capture all packets that cross the switch, as an eavesdropper would."""
    every_protocol = 3
    tap = made_in(
        switch.namespace("switch"),
        lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(every_protocol)),
    )
    tap.settimeout(0.2)
    crossed, over = bytearray(), threading.Event()

    def record() -> None:
        while not over.is_set():
            try:
                crossed.extend(tap.recv(65536))
            except TimeoutError:
                continue

    thread = threading.Thread(target=record)
    thread.start()
    try:
        yield crossed
    finally:
        over.set()
        thread.join()
        tap.close()


def test_three_hosts_form_a_cluster_with_the_printed_join_command(tmp_path: Path) -> None:
    """The third host discovers the others, and a fourth logs in as a client.

    Invalid tokens are rejected with a one-line error, and no data or token crosses the network in clear text.
    """
    with Switch(MACHINES) as switch, recorded(switch) as crossed, ExitStack() as running:
        a, b, c, d = (Machine(switch, name, tmp_path) for name in MACHINES)
        a.start(running, "init", "--name", "a")
        line = a.says(r"raftos (join .*)").split()
        a.says('"event": "(serving)"')
        b.start(running, *line, "--name", "b")
        wait_until("both are alive", lambda: a.run("status").stdout.count(" alive ") == 2, 60)
        c.start(running, *(word for word in line if word != switch.address("a")), "--name", "c")
        wait_until("all three are alive", lambda: a.run("status").stdout.count(" alive ") == 3, 60)
        b.ok("kv", "put", KEY, VALUE)

        d.ok(
            "login",
            switch.address("c"),
            "--token",
            a.ok("token", "create", "--role", "user", "--policy", "unrestricted").strip(),
        )
        assert d.ok("kv", "get", KEY) == f"{VALUE}\n"
        assert "user" in d.ok("whoami")

        used = a.ok("token", "create", "--role", "member", "--uses", "1").strip()
        d.ok("join", switch.address("a"), "--token", used, "--name", "d", "--prepare")
        d.ok("leave", "--yes", "--force")
        again = ("--data-dir", str(tmp_path / "again"), "--prepare")
        assert "no uses left" in d.refuses(
            "join", switch.address("a"), "--token", used, "--name", "d", *again
        )
        assert "--token" in d.refuses("join", switch.address("a"), *again)
        foreign = used.replace(used.split("_")[1], "a" * 26)
        assert "local network" in d.run("join", "--token", foreign, *again).stderr
        for wrong in (
            f"{used[:-1]}{'a' if used[-1] != 'a' else 'b'}",
            used.replace("raftos_", "raftos_a")[:75],
            "xyzzy",
        ):
            assert wrong not in d.refuses("join", switch.address("a"), "--token", wrong, *again)
        time.sleep(0.5)
    for secret in (KEY, VALUE, used.rpartition("_")[2]):
        assert secret.encode() not in crossed
    assert len(crossed) > 100_000


@pytest.mark.parametrize("by", ["seeds", "editing"])
def test_members_reconnect_after_all_addresses_change(tmp_path: Path, by: str) -> None:
    with Switch(MACHINES[:3]) as switch:
        a, b, c = machines = [Machine(switch, name, tmp_path) for name in MACHINES[:3]]

        def wait_alive(count: int) -> None:
            wait_until(f"{count} are alive", lambda: a.run("status").stdout.count(" alive ") == count, 60)

        with ExitStack() as running:
            a.start(running, "init", "--name", "a")
            line = a.says(r"raftos (join .*)").split()
            a.says('"event": "(serving)"')
            for count, machine in enumerate((b, c), 2):
                machine.start(running, *line, "--name", machine.name)
                wait_alive(count)
            a.ok("kv", "put", KEY, VALUE)
        with ExitStack() as running:
            for machine in machines:
                old = switch.address(machine.name)
                for verb, address in (("del", old), ("add", old.replace("10.77.", "10.78."))):
                    command = ["ip", "-n", switch.namespace(machine.name), "addr", verb, f"{address}/24"]
                    subprocess.run([*command, "dev", "eth0"], check=True)
                [file] = (tmp_path / machine.name).rglob("member.json")
                if by == "editing":
                    file.write_text(file.read_text().replace("10.77.", "10.78."))
                machine.start(running, "start", *["--seeds=10.78.0.1,10.78.0.2,10.78.0.3"] * (by == "seeds"))
            endpoint = "https://10.78.0.3:4001"
            wait_until(
                "c serves", lambda: c.run("kv", "get", KEY, "--endpoint", endpoint).returncode == 0, 60
            )

            def has_new_endpoints() -> bool:
                status = c.ok("status", "-o", "json", "--endpoint", endpoint)
                return "10.77." not in status and status.count('"alive"') == 3

            wait_until("all members have registered their new addresses", has_new_endpoints)
