"""The loads and faults of `bench.consensus.pressure`. Each returns when it has ended."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.harness.bystanders import Writes, light_writer
from bench.harness.members import WAIT_S
from bench.harness.network import PEERS
from bench.harness.raftos_cluster import Raftos
from raftos import Client
from raftos.errors import OutcomeUnknown, RaftosError
from tests.waiting import wait_until

FLOOD = Path(__file__).with_name("flood.py")
OVERTIME_S = 600.0
TXN_STEPS = 128
DELETE_KEYS = 25_000
LEASE = 7
LEASE_TTL_S = 5


@dataclass
class Stage:
    """A running cluster, and the outcome of its load. `raftos` and `client` are None for etcd."""

    folder: Path
    pids: list[int]
    """The leader first."""
    etcd_url: str
    seconds: float
    scale: float
    client_python: str
    raftos: Raftos | None = None
    client: Client | None = None
    variables: dict[str, str] = field(default_factory=dict)
    """The endpoints and token of the load clients."""
    outcomes: Counter[str] = field(default_factory=Counter)
    elapsed_s: float = 0.0
    writes: Writes = field(default_factory=Writes)

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Time the block, and run the light writer during it. This replaces an earlier measurement."""
        self.outcomes = Counter()
        began_s = time.monotonic()
        with light_writer(self._write) as self.writes:
            yield
            self.elapsed_s = time.monotonic() - began_s

    def _write(self) -> None:
        if self.client:
            self.client.kv.put("bystander", "x")
        else:
            self.etcd("kv/put", key=_base64("bystander"), value=_base64("x"))

    def etcd(self, path: str, **body: object) -> Any:
        """Call etcd's JSON API. Raises RaftosError."""
        with closing(HTTPConnection(urlsplit(self.etcd_url).netloc, timeout=15)) as connection:
            try:
                connection.request("POST", f"/v3/{path}", json.dumps(body))
                response = connection.getresponse()
                text = response.read().decode()
            except OSError as error:
                raise OutcomeUnknown(f"{path}: {error}") from error
        if response.status != 200:
            raise (OutcomeUnknown if "timed out" in text else RaftosError)(f"{path}: {text}")
        return json.loads(text)


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()


@contextmanager
def _running(command: Sequence[object], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([str(part) for part in command], **options) as process:
        try:
            yield process
        finally:
            process.kill()


def _run_clients(stage: Stage, command: Sequence[object], count: int) -> None:
    """Start the load of all clients together, once each is ready."""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": os.environ | stage.variables}
    with ExitStack() as stack:
        clients: list[Any] = [stack.enter_context(_running(command, **options)) for _ in range(count)]
        if any(client.stdout.readline() != b"ready\n" for client in clients):
            raise RuntimeError("a load client did not start; see its output above")
        with stage.measured():
            for client in clients:
                client.stdin.close()
            for client in clients:
                if client.wait(stage.seconds + OVERTIME_S):
                    raise RuntimeError("a load client failed; see its output above")
                stage.outcomes.update(json.load(client.stdout))


def flood(
    stage: Stage, kind: str, clients: int, in_flight: int, size_bytes: int = 256, *, once: bool = False
) -> None:
    """Run clients of `flood.py`, each with `in_flight` calls. etcd gets as many puts from its Go client."""
    if stage.raftos is None:
        go_flood(stage, clients * in_flight, size_bytes, keys=in_flight)
        return
    arguments = (kind, stage.scaled(in_flight), size_bytes, 0 if once else stage.seconds)
    _run_clients(stage, [stage.client_python, "-P", FLOOD, *arguments], stage.scaled(clients))


def go_flood(stage: Stage, in_flight: int, size_bytes: int = 256, keys: int = 2_000) -> None:
    program = stage.folder.parent / "etcd_load"
    if not program.exists():
        subprocess.run([PEERS / "build.sh", program], check=True)
    command = [program, "-op=flood", f"-endpoints={stage.etcd_url}", f"-duration={stage.seconds}s"]
    command += [f"-in-flight={stage.scaled(in_flight)}", f"-value-bytes={size_bytes}", f"-keys={keys}"]
    _run_clients(stage, command, 1)


def listings(stage: Stage) -> None:
    flood(stage, "put", 1, 1_000, 1_000, once=True)
    flood(stage, "page", 8, 32)


def rclone_flood(stage: Stage, transfers: int) -> None:
    """Upload objects of 16 KiB. Only the failures that remain after rclone's retries are counted."""
    assert stage.raftos
    (source := stage.folder / "objects").mkdir()
    count = stage.scaled(int(1_000 * stage.seconds))
    for number in range(count):
        (source / str(number)).write_bytes(os.urandom(16 * 1024))
    keys = json.loads(stage.raftos.cli("token", "show", "--s3", "-o", "json"))
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(stage.folder),
        "RCLONE_S3_PROVIDER": "Other",
        "RCLONE_S3_ENDPOINT": stage.variables["RAFTOS_ENDPOINTS"].split(",")[0],
        "RCLONE_S3_ACCESS_KEY_ID": keys["AWS_ACCESS_KEY_ID"],
        "RCLONE_S3_SECRET_ACCESS_KEY": keys["AWS_SECRET_ACCESS_KEY"],
    }
    command = ["rclone", "copy", str(source), ":s3:load", f"--transfers={stage.scaled(transfers)}", "-v"]
    command += [f"--max-duration={stage.seconds}s", "--cutoff-mode=soft", "--retries=1", "--use-json-log"]
    command.append(f"--max-backlog={count}")  # rclone 1.60 hangs if its backlog is full at the cutoff.
    with stage.measured():
        done = subprocess.run(
            command, env=environment, capture_output=True, check=False, timeout=stage.seconds + OVERTIME_S
        )
    for line in (json.loads(text) for text in done.stderr.splitlines() if text.startswith(b"{")):
        if line.get("object", "").isdigit() and (line["level"] == "error" or "Copied" in line["msg"]):
            stage.outcomes["failed" if line["level"] == "error" else "ok"] += 1
    if not stage.outcomes:
        raise RuntimeError(f"rclone copied nothing: {done.stderr[-2000:].decode()}")


def idle(stage: Stage) -> None:
    with stage.measured():
        time.sleep(stage.seconds)


def busy_task(stage: Stage, processes: int, step: str) -> None:
    """Repeat a shell command in several processes of one task, or beside etcd."""
    loop = f'timeout {stage.seconds} sh -c "while :; do {step}; done"'
    command = ["sh", "-c", f"for i in $(seq {stage.scaled(processes)}); do {loop} & done; wait"]
    with stage.measured():
        if stage.client is None:
            subprocess.run(command, cwd=stage.folder, check=True)
            return
        state = stage.client.tasks.wait(stage.client.tasks.submit(command, losses=0).id).state
        stage.outcomes["ok" if state == "succeeded" else state] += 1


def disk_task(stage: Stage) -> None:
    busy_task(stage, 4, f"dd if=/dev/zero of=f$i bs=1M count={stage.scaled(1500)} conv=fsync status=none")


def array(stage: Stage, count: int) -> None:
    """Submit an array, let it run, and wait until it is cancelled."""
    assert stage.raftos
    assert stage.client
    with stage.measured():
        options = (f"--count={stage.scaled(count)}", "--cpu=0.1")
        submission = stage.raftos.cli("task", "submit", *options, "--", "true").strip()
        time.sleep(stage.seconds)
        stage.client.tasks.cancel(submission)
        stage.client.tasks.wait(submission)


def quorum_outage(stage: Stage, seconds: float) -> None:
    with stage.measured(), ExitStack() as stack:
        for pid in stage.pids[1:]:
            stack.callback(os.kill, pid, signal.SIGCONT)
            os.kill(pid, signal.SIGSTOP)
        time.sleep(min(seconds, stage.seconds))


def slow_syncs(stage: Stage, delay_ms: int, members: int = 3) -> None:
    """Delay every sync of the first `members`."""
    command = ["strace", "-f", "-qq", "-o", os.devnull, "-e", "trace=fsync,fdatasync"]
    command += ["-e", f"inject=fsync,fdatasync:delay_exit={delay_ms * 1000}"]
    with _running([*command, *(f"-p{pid}" for pid in stage.pids[:members])]) as strace:
        time.sleep(0.3)
        idle(stage)
        if strace.poll() is not None:
            raise RuntimeError("strace could not delay the syncs; see its output above")
        strace.terminate()
        strace.wait(OVERTIME_S)


@contextmanager
def _watched_keys(stage: Stage, count: int, lease: int = 0) -> Iterator[None]:
    """Write etcd keys, then measure the block until a watcher has received the deletion of each."""
    value = _base64("x" * 256)
    output = stage.folder / "events"
    for start in range(0, count, TXN_STEPS):
        keys = (_base64(f"load/{number:09}") for number in range(start, min(count, start + TXN_STEPS)))
        puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key in keys]
        revision = int(stage.etcd("kv/txn", success=puts)["header"]["revision"])
        if lease and start % (8 * TXN_STEPS) == 0:
            stage.etcd("lease/keepalive", ID=lease)
    watch = ["etcdctl", f"--endpoints={stage.etcd_url}", "watch", "--prefix", "--prev-kv", "load/"]
    with (
        output.open("wb") as sink,
        output.open("rb") as events,
        _running([*watch, f"--rev={revision + 1}"], stdout=sink) as watcher,
        stage.measured(),
    ):
        yield

        def is_complete() -> bool:
            if watcher.poll() is not None:
                raise RuntimeError("the watch ended early; see its output above")
            stage.outcomes["ok"] += events.read().count(b"D")  # Of DELETE; no key or value has one.
            return stage.outcomes["ok"] >= count

        wait_until("the watcher receives every deletion", is_complete, WAIT_S)


def etcd_delete(stage: Stage, keys: int) -> None:
    with _watched_keys(stage, stage.scaled(keys)):
        for start in range(0, stage.scaled(keys), DELETE_KEYS):
            span = (f"load/{start:09}", f"load/{start + DELETE_KEYS:09}")
            command = ["etcdctl", f"--endpoints={stage.etcd_url}", "del", *span]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def etcd_expiry(stage: Stage, keys: int) -> None:
    stage.etcd("lease/grant", ID=LEASE, TTL=LEASE_TTL_S)
    with _watched_keys(stage, stage.scaled(keys), LEASE):
        pass
