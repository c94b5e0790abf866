"""Simulates a StatefulSet without Kubernetes: pods are processes, started and probed per the manifest.

It reproduces the behaviour that raftos must tolerate. A replaced pod gets a new address and uid but the same
volume, DNS names follow the pods (through a private hosts file), exited containers are restarted, and probes
connect by address. The client service resolves to the ready pods.

Pods share one network, so each listens on its own address in 127.0.0.0/8, on a random port instead of the
manifest's. The manifest's durations are multiplied by PACE, except for the termination grace period. Requires
root or user namespaces.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from raftos.security import tls
from raftos.security.certificates import Authority
from raftos.security.keys import administrator, pin_of
from tests.deploy.manifests import Object, base, container, environment, named
from tests.waiting import wait_until

PACE = 0.1
TICK_S = 0.02
LIMIT_S = 60.0
RESTART_S, LONGEST_RESTART_S = 10.0, 300.0
"""The initial and maximum container restart backoff, in seconds before scaling by PACE."""
NAMESPACE = "default"
PROBES = ("startupProbe", "livenessProbe", "readinessProbe")
ROOT = Path(__file__).parents[2]
RAFTOS = Path(sys.executable).parent / "raftos"
UNSHARE = ("unshare", "-m") if os.geteuid() == 0 else ("unshare", "-Urm")
_UNVERIFIED_TLS = tls.unverified()
"""A TLS context that verifies no certificate, like a kubelet's probes."""
_NAMES = 'mount --bind "$0" /etc/hosts'


class Pod:
    """One pod, with a kubelet thread that restarts its container until the pod is deleted.

    `mounts` is a shell command that runs before the container, to simulate volume mounts.
    """

    def __init__(self, owner: StatefulSet, number: int, mounts: str = "") -> None:
        self.number = number
        self.name = f"{owner.name}-{number}"
        self.uid = secrets.token_hex(8)
        self.address = next(owner.addresses)
        self.volume = owner.folder / self.name
        self.log_file = owner.folder / f"{self.name}.log"
        self.is_ready = False
        self.is_deleted = False
        self.exit_codes: list[int] = []
        """The exit code of each run of the pod's container."""
        self._owner = owner
        self._mounts = mounts
        self._process: subprocess.Popen[bytes]
        self._kubelet = threading.Thread(target=self._supervise, name=self.name)

    def start(self) -> None:
        self.volume.mkdir(exist_ok=True)
        self._start_container()
        self._kubelet.start()

    @property
    def environment(self) -> dict[str, str]:
        """The container's environment, with mount paths replaced by their paths on this host."""
        owner = self._owner
        fields = {
            "metadata.name": self.name,
            "metadata.uid": self.uid,
            "metadata.namespace": NAMESPACE,
            "status.podIP": self.address,
        }
        found = environment(owner.workload, fields | owner.secret_keys)
        places = {"data": self.volume, "secret": owner.folder / "secret"}
        for mount in container(owner.workload)["volumeMounts"]:
            if mount["name"] in places:
                there = str(places[mount["name"]])
                found = {key: value.replace(mount["mountPath"], there) for key, value in found.items()}
        return {"PATH": os.environ["PATH"], "RAFTOS_LISTEN": f"{self.address}:{owner.port}", **found}

    def _supervise(self) -> None:
        pause_s = self._owner.restart_s
        while True:
            self._probe_until_exit(self._process)
            self._set_ready(is_ready=False)
            self.exit_codes.append(self._process.wait())
            until_s = time.monotonic() + pause_s * PACE
            while not self.is_deleted and time.monotonic() < until_s:
                time.sleep(TICK_S)
            if self.is_deleted:
                return
            pause_s = min(2 * pause_s, LONGEST_RESTART_S)
            self._start_container()

    def _start_container(self) -> None:
        words = container(self._owner.workload)["args"]
        command = self._owner.inside(RAFTOS, *words, first=self._mounts)
        with self.log_file.open("ab") as log:
            self._process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def _probe_until_exit(self, process: subprocess.Popen[bytes]) -> None:
        """Run the probes as a kubelet does, killing the container if its startup or liveness probe fails."""
        probes = {kind: container(self._owner.workload)[kind] for kind in PROBES}
        failures, due_s, started = dict.fromkeys(PROBES, 0), dict.fromkeys(PROBES, 0.0), False
        while process.poll() is None:
            time.sleep(TICK_S)
            for kind in PROBES[1:] if started else PROBES[:1]:
                probe, now_s = probes[kind], time.monotonic()
                if now_s < due_s[kind]:
                    continue
                due_s[kind] = now_s + probe["periodSeconds"] * PACE
                answered = (
                    self.ask("GET", probe["httpGet"]["path"], timeout_s=probe["timeoutSeconds"])[0] == 200
                )
                failures[kind] = 0 if answered else failures[kind] + 1
                given_up = failures[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe":
                    self._set_ready(is_ready=answered or (self.is_ready and not given_up))
                elif given_up:
                    process.kill()
                started = started or (kind == "startupProbe" and answered)

    def _set_ready(self, *, is_ready: bool) -> None:
        is_ready = is_ready and not self.is_deleted
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            if is_ready:
                self._owner.note(self)
            self._owner.publish()

    def delete(self) -> None:
        """Stop the pod gracefully, like `kubectl delete pod`. Fails if it exceeds the grace period."""
        self.is_deleted, self.is_ready = True, False
        self._owner.publish()
        time.sleep(container(self._owner.workload)["lifecycle"]["preStop"]["sleep"]["seconds"] * PACE)
        grace_s = self._owner.workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
        self._process.terminate()
        self._kubelet.join(grace_s)
        assert not self._kubelet.is_alive(), f"{self.name} did not end within {grace_s} s"

    def kill(self) -> None:
        """Kill the pod immediately, as if its node had lost power."""
        self.is_deleted = True
        self._process.kill()
        self._kubelet.join()

    def crash_at(self, file: str) -> None:
        """Kill the container as soon as it has created `file`. The kubelet then restarts it."""
        self.await_file(file)
        self._process.kill()
        self._process.wait()

    def await_file(self, file: str) -> None:
        """Wait until the member has created `file`."""
        while not (self.volume / "member" / file).exists():
            time.sleep(TICK_S / 100)

    def pause(self, seconds: float) -> None:
        """Suspend the container for `seconds`, to simulate a long blocking operation."""
        self._process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self._process.send_signal(signal.SIGCONT)

    def ask(self, method: str, path: str, body: Any = None, *, timeout_s: float = 5.0) -> tuple[int, Any]:
        """Send a request to the pod. Returns (status, JSON body), or (0, error) without a response."""
        connection = http.client.HTTPSConnection(
            self.address, self._owner.port, timeout=timeout_s, context=_UNVERIFIED_TLS
        )
        try:
            connection.request(method, path, None if body is None else json.dumps(body), self._owner.headers)
            with connection.getresponse() as answer:
                return answer.status, json.loads(answer.read())
        except (OSError, ValueError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    @property
    def reason(self) -> str:
        """The error that `/readyz` reports; empty if the pod is ready or does not respond."""
        status, answer = self.ask("GET", "/readyz")
        return str(answer["error"]["message"]) if status == 503 else ""

    @property
    def last_words(self) -> str:
        """The last line of the pod's log, which `kubectl describe pod` would show."""
        return (self.log_file.read_text().splitlines() or [""])[-1]

    @property
    def cluster_id(self) -> str:
        """The cluster id recorded on the pod's volume; empty if there is none."""
        files = list(self.volume.rglob("member.json"))
        return str(json.loads(files[0].read_bytes())["cluster_id"]) if files else ""

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a CLI command in the container, like `kubectl exec POD -- raftos ...`."""
        command = self._owner.inside(RAFTOS, *words)
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)


class StatefulSet:
    """A simulated StatefulSet and context manager. No pod runs until `scale` or `start` is called."""

    def __init__(self, folder: Path, objects: Sequence[Object] = ()) -> None:
        objects = objects or base()
        self.workload = next(each for each in objects if each["kind"] == "StatefulSet")
        self.name = self.workload["metadata"]["name"]
        self.folder = folder
        self.port = 10_000 + secrets.randbelow(9_000)
        network = f"127.{2 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
        self.addresses = (f"{network}.{number}" for number in itertools.count(1))
        self.pods: dict[int, Pod] = {}
        self.cluster_ids: set[str] = set()
        """The cluster ids of all pods that were ever ready."""
        self.secret_keys: dict[str, str] = {}
        """The values of the Secrets that variables refer to, by `SECRET/KEY`."""
        self.names_are_known = True
        self.restart_s = RESTART_S
        self._service = named(objects, "Service", self.workload["spec"]["serviceName"])["metadata"]["name"]
        self._hosts = folder / "hosts"
        self._publishing = threading.Lock()
        secret = secrets.token_bytes(32)
        self.write_secret(secret.hex())
        self.token = str(administrator(secret, pin_of(Authority(secret).pem)))
        self.headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        self.publish()

    def write_secret(self, content: str) -> None:
        """Write the cluster secret that pods started from now on will use."""
        file = self.folder / "secret" / "secret"
        file.parent.mkdir(exist_ok=True)
        file.write_text(content)
        file.chmod(0o600)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for pod in self.pods.values():
            pod.kill()

    # The StatefulSet controller.

    @property
    def replicas(self) -> int:
        """The number of pods in the manifest."""
        return int(self.workload["spec"]["replicas"])

    def scale(self, replicas: int) -> None:
        """Start or delete pods concurrently to reach `replicas`, as with `podManagementPolicy: Parallel`."""
        together([pod.delete for number, pod in self.pods.items() if number >= replicas])
        self.pods = {number: pod for number, pod in self.pods.items() if number < replicas}
        for number in range(replicas):
            if number not in self.pods:
                self.start(number)
        self.publish()

    def start(self, number: int, mounts: str = "") -> Pod:
        """Start a new pod on the volume with that number."""
        pod = self.pods[number] = Pod(self, number, mounts)
        self.publish()
        pod.start()
        return pod

    def replace(self, *numbers: int) -> None:
        """Delete the pods concurrently, and start replacements for them."""
        together([self.pods[number].delete for number in numbers])
        for number in numbers:
            self.start(number)

    def roll(self) -> None:
        """Do a rolling update: replace the pods from last to first, waiting for each to be ready."""
        for number in reversed(range(len(self.pods))):
            self.replace(number)
            self.wait_ready(number)
            time.sleep(self.workload["spec"]["minReadySeconds"] * PACE)

    def lose_volume(self, number: int) -> None:
        """Delete the volume of a stopped pod."""
        shutil.rmtree(self.pods[number].volume)

    # DNS.

    def publish(self) -> None:
        """Rewrite the pods' hosts file in place, because a bind mount would not follow a rename."""
        service = f"{self._service}.{NAMESPACE}.svc"
        lines = ["127.0.0.1 localhost"]
        with self._publishing:
            for pod in list(self.pods.values()) if self.names_are_known else []:
                lines.append(f"{pod.address} {pod.name}.{service} {service}")
                if pod.is_ready:
                    lines.append(f"{pod.address} {self.name}")
            with self._hosts.open("w") as hosts:
                hosts.write("\n".join(lines) + "\n")

    @contextmanager
    def unknown_names(self, seconds: float) -> Iterator[None]:
        """Make all DNS names unresolvable for `seconds`, starting when the block is entered."""
        self.names_are_known = False
        self.publish()
        ends = threading.Timer(seconds, self._know_names)
        ends.start()
        try:
            yield
        finally:
            ends.join()

    def _know_names(self) -> None:
        self.names_are_known = True
        self.publish()

    def inside(self, *command: str | Path, first: str = "") -> list[str]:
        """Wrap a command so that it runs with the pods' hosts file."""
        script = " && ".join(filter(None, (_NAMES, first, 'exec "$@"')))
        return [*UNSHARE, "sh", "-c", script, str(self._hosts), *map(str, command)]

    # Client operations.

    def writers(self, in_flight: int) -> Writers:
        """Return a load generator that keeps `in_flight` writes going through the client service."""
        access = {"RAFTOS_ENDPOINTS": f"https://{self.name}:{self.port}", "RAFTOS_TOKEN": self.token}
        python = {"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"], "RAFTOS_HOME": str(self.folder)}
        command = self.inside(sys.executable, "-m", "tests.deploy.writing", str(in_flight))
        return Writers(command, {**access, **python})

    def note(self, pod: Pod) -> None:
        self.cluster_ids.add(pod.cluster_id)

    def wait_ready(self, *numbers: int, limit_s: float = LIMIT_S) -> None:
        """Wait until the given pods, or all, are ready."""
        selected = numbers or tuple(self.pods)
        try:
            wait_until("ready", lambda: all(self.pods[each].is_ready for each in selected), limit_s)
        except AssertionError:
            reasons = {
                self.pods[each].name: self.pods[each].reason or self.pods[each].last_words
                for each in selected
            }
            raise AssertionError(f"not ready within {limit_s} s: {reasons}") from None

    def write(self, key: str, value: str, limit_s: float = LIMIT_S) -> None:
        """Write a key through any pod, retrying until it is acknowledged."""
        body = {"key": key, "value": value}
        wait_until(
            f"{key} is written",
            lambda: any(pod.ask("POST", "/v1/kv/put", body)[0] == 200 for pod in list(self.pods.values())),
            limit_s,
        )

    def read(self, key: str) -> str | None:
        """Read a key from the first pod that returns it; None if none does."""
        for pod in self.pods.values():
            status, answer = pod.ask("GET", f"/v1/kv/get?key={key}")
            if status == 200:
                return str(answer["value"])
        return None

    def voters(self) -> list[str]:
        """Return the names of the voters, as listed by the first pod that responds."""
        for pod in self.pods.values():
            status, answer = pod.ask("GET", "/v1/cluster/members")
            if status == 200:
                return [each["name"] for each in answer["items"] if each["role"] == "voter"]
        return []


class Writers:
    """Runs `tests/deploy/writing.py` for the duration of a `with` block. Its report is then in `found`."""

    def __init__(self, command: Sequence[str | Path], environment: Mapping[str, str]) -> None:
        self._command = command
        self._environment = environment
        self.found: dict[str, Any] = {}

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(
            self._command, env=self._environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "begun\n"
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self._process.kill()
        report = self._process.communicate(timeout=LIMIT_S)[0]
        if kind is None:
            self.found = json.loads(report)
            assert self.found["lost"] == []


def together(actions: Sequence[Callable[[], None]]) -> None:
    """Run the actions concurrently on threads, and wait for all of them."""
    threads = [threading.Thread(target=action) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
