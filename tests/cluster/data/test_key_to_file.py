"""Three hosts keep a file equal to a key, with the examples of the manual and of `--help`."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from raftos.errors import Compacted
from raftos.state.domains.kv.types import MAX_VALUE_BYTES
from raftos.state.events import KEEP_REVISIONS
from raftos_cli.common.wait_notice import PROBE_AFTER_S
from raftos_cli.kv.watch import _filled_stdin, watch
from tests.waiting import wait_until
from tools.markdown import ROOT

pytestmark = pytest.mark.timeout(300)

KEY = "app.yaml"
VALUES = [bytes([letter]) * (900_000 + letter) for letter in b"abcdef"]
"""Each is larger than a pipe's buffer."""


def example(lines):
    [line] = [each for each in lines if each.startswith(f"raftos kv watch {KEY} ")]
    return line


MANUAL = example((ROOT / "docs/howto/kv.md").read_text().splitlines())


class Host:
    """A directory in which the example runs. Its `systemctl` does nothing."""

    def __init__(self, cluster, directory, line):
        self.directory, self.line = directory, line
        (directory / "bin").mkdir(parents=True)
        self.program("systemctl", "true")
        path = f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment = {"PATH": path, "RAFTOS_HOME": str(cluster.directory / "home")}

    def program(self, name, text):
        (file := self.directory / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)

    def boot(self):
        self.process = subprocess.Popen(
            ["sh", "-c", f"exec {self.line}"],
            cwd=self.directory,
            env=self.environment,
            start_new_session=True,
        )

    def power_off(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def content(self):
        with suppress(FileNotFoundError):
            return (self.directory / KEY).read_bytes()
        return None


def wait_for(value, *hosts):
    wait_until("the files have the value", lambda: all(each.content() == value for each in hosts))


async def compact_history(cluster):
    async with cluster.async_client(cluster.endpoints(cluster.leader()), timeout_s=60) as client:
        for _ in range(KEEP_REVISIONS // 1000 + 2):
            await asyncio.gather(*(client.kv.put(f"other/{number}", "") for number in range(1000)))
        for _ in range(200):  # Old events are deleted only after this many log entries.
            await client.kv.put("other/0", "")


def test_files_follow_a_key_through_deletion_expiry_reboot_and_compaction(cluster, tmp_path):
    lines = MANUAL, MANUAL, example(each.replace(" app", f" {KEY}") for each in watch.examples)
    hosts = [Host(cluster, tmp_path / f"host{number}", line) for number, line in enumerate(lines)]
    seen, done = [[None] for _ in hosts], threading.Event()

    def observe():
        while not done.wait(0.005):
            for host, contents in zip(hosts, seen, strict=True):
                if (content := host.content()) != contents[-1]:
                    contents.append(content)

    with ExitStack() as stack, cluster.client() as client:
        client.kv.put(KEY, VALUES[0])
        for host in hosts:
            host.boot()
            stack.callback(host.power_off)
        (observer := threading.Thread(target=observe)).start()
        stack.callback(observer.join)
        stack.callback(done.set)
        wait_for(VALUES[0], *hosts)

        client.kv.delete(KEY)
        client.kv.put(KEY, VALUES[1])
        wait_for(VALUES[1], *hosts)
        client.kv.touch(KEY, ttl_s=1)
        wait_until("the key has expired", lambda: client.kv.get(KEY, default=None) is None)

        hosts[0].power_off()
        client.kv.put(KEY, VALUES[2])
        hosts[0].boot()
        wait_for(VALUES[2], *hosts)

        # One host is frozen and loses its connection, and another is off, while the history is compacted.
        hosts[1].process.send_signal(signal.SIGSTOP)
        hosts[2].power_off()
        cluster.kill(*cluster.members)
        cluster.start()
        missed = client.kv.put(KEY, VALUES[3]).revision
        asyncio.run(compact_history(cluster))
        with pytest.raises(Compacted), client.kv.watch(KEY, since=missed):
            pass
        hosts[1].process.send_signal(signal.SIGCONT)
        hosts[2].boot()
        wait_for(VALUES[3], *hosts)

        client.kv.put(KEY, VALUES[4])
        wait_for(VALUES[4], *hosts)
        assert [host.process.poll() for host in hosts] == [None] * 3
    for contents in seen:
        assert all(each in VALUES for each in contents[1:]), [each and len(each) for each in contents]
        assert contents[1:] == sorted(contents[1:])
    oldest = cluster.cli("events", "--since", "0", "--prefix", KEY)
    assert oldest.exit_code == 0, oldest.output
    assert len(oldest.stdout.splitlines()) == 1, oldest.output


@pytest.mark.parametrize("idle", [1], indirect=True)
def test_command_gets_the_whole_value_although_the_watch_is_killed(cluster, tmp_path):
    host = Host(cluster, tmp_path / "host", MANUAL)
    host.program("cat", "touch began; until [ -e go ]; do sleep 0.05; done; exec /bin/cat")
    with cluster.client() as client:
        client.kv.put(KEY, VALUES[5])
    host.boot()
    try:
        wait_until("the command runs", (host.directory / "began").exists)
        host.process.kill()
        host.process.wait()
        (host.directory / "go").touch()
        wait_until("the file exists", lambda: host.content() is not None)
        assert len(host.content()) == len(VALUES[5])
    finally:
        host.power_off()


@pytest.mark.parametrize("idle", [1], indirect=True)
@pytest.mark.parametrize("size_bytes", [0, 5, MAX_VALUE_BYTES])
def test_command_reads_from_a_pipe_as_released(cluster, tmp_path, size_bytes):
    script = f"[ -p /dev/stdin ] && cat > new; touch new; mv new {KEY}; echo > ran"
    host = Host(cluster, tmp_path / "host", f"raftos kv watch {KEY} --since 0 -- sh -c '{script}'")
    with cluster.client() as client:
        client.kv.put(KEY, b"x" * size_bytes)
    host.boot()
    try:
        wait_until("the command has run", (host.directory / "ran").exists)
        assert len(host.content()) == size_bytes
    finally:
        host.power_off()


def test_value_that_fits_no_pipe_is_passed_in_a_file(monkeypatch):
    def reject(*_):
        raise PermissionError

    monkeypatch.setattr("fcntl.fcntl", reject)
    with _filled_stdin(VALUES[0]) as stdin:
        assert stdin.read() == VALUES[0]


@pytest.mark.parametrize("idle", [1], indirect=True)
def test_watch_outlasts_an_outage_that_begins_during_its_first_command(cluster, tmp_path):
    host = Host(cluster, tmp_path / "host", MANUAL)
    outage = f"kill -9 {cluster.members[0].pid}; sleep {PROBE_AFTER_S + 1}; touch reloaded"
    host.program("systemctl", f"[ -e reloaded ] || {{ {outage}; }}")
    with cluster.client() as client:
        client.kv.put(KEY, b"first")
    host.boot()
    try:
        wait_until("the command ends", lambda: (host.directory / "reloaded").exists() or host.process.poll())
        assert host.process.poll() is None
        cluster.start()
        with cluster.client() as client:
            client.kv.put(KEY, b"second")
        wait_for(b"second", host)
    finally:
        host.power_off()
