"""Kubernetes with three raftos members in place of etcd, set up as docs/howto/etcd.md describes.

The test ends with steady churn for `CHURN_S` seconds, and prints the members' memory (`pytest -s`). From 20
minutes on, the memory must level off.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import secrets
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import psutil
import pytest

from tests.deploy.configmaps import Record, recording
from tests.deploy.containers import PAUSE, ROOT
from tests.deploy.kubernetes import CONTROL, Kubernetes
from tests.deploy.tools import install, program
from tests.network.namespaces import Switch, cannot, inside
from tests.waiting import wait_until

CHURN_S = float(os.environ.get("CHURN_S", "20"))
LEVELS_OFF_S, MAX_GROWTH = 1200, 1.05
MEMBERS, NODES = ("db1", "db2", "db3"), ("m1", "m2")
SETTINGS = {
    "RAFTOS_ETCD_LISTEN": "0.0.0.0:2379",
    "RAFTOS_ETCD_CLIENT_CERTIFICATES": "true",
    "RAFTOS_ETCD_KEEP_HISTORY_S": "0",
}
COMPACTION_S = 90
"""Longer than the 40 s in which the API server gives up a frozen member, so that watches can resume."""

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500 + CHURN_S)]


class Members:
    """A TLS cluster with one host on the switch per member."""

    def __init__(self, folder: Path, switch: Switch) -> None:
        self.folder = folder
        self.switch = switch
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(32))

    def _environment(self, name: str) -> dict[str, str]:
        return {
            **os.environ,
            "PATH": f"{Path(program('raftos')).parent}:{os.environ['PATH']}",
            "RAFTOS_HOME": str(self.folder / name),
            "RAFTOS_SECRET_FILE": str(self.folder / "secret"),
            "RAFTOS_SEEDS": ",".join(map(self.switch.address, MEMBERS)),
        }

    def start(self, name: str) -> None:
        command = ("raftos", "start", "--advertise", self.switch.address(name), "--name", name, "--no-tasks")
        with inside(self.switch.namespace(name)), (self.folder / f"{name}.log").open("ab") as log:
            environment = self._environment(name) | SETTINGS
            self.processes[name] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def tried(self, script: str, name: str = MEMBERS[0]) -> subprocess.CompletedProcess[str]:
        with inside(self.switch.namespace(name)):
            return subprocess.run(
                ("sh", "-euc", script), cwd=self.folder, env=self._environment(name),
                capture_output=True, text=True, check=False,
            )  # fmt: skip

    def leader(self) -> str:
        """Wait until all members are alive, and return the leader."""
        found: list[str] = []

        def is_whole() -> bool:
            done = self.tried("raftos status -o json")
            assert done.stdout, done.stderr
            status = json.loads(done.stdout)
            alive = [each for each in status["nodes"] if each["state"] == "alive"]
            found[:] = [each["name"] for each in alive if each["role"] == "leader"]
            return len(found) == 1 and sum(each["role"] == "follower" for each in alive) == len(MEMBERS) - 1

        wait_until("all members are alive", is_whole, 120)
        return found[0]

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def memory_mib(self) -> list[int]:
        return [psutil.Process(self.processes[name].pid).memory_info().rss >> 20 for name in MEMBERS]

    def close(self) -> None:
        for name in self.processes:
            self.kill(name)


@contextmanager
def killed(members: Members, name: str) -> Iterator[None]:
    members.kill(name)
    yield
    members.start(name)


@contextmanager
def frozen(members: Members, name: str) -> Iterator[None]:
    members.processes[name].send_signal(signal.SIGSTOP)
    yield
    members.processes[name].send_signal(signal.SIGCONT)


@contextmanager
def partitioned(members: Members, name: str) -> Iterator[None]:
    """The API server still reaches the member, which must not serve it stale data or a silent watch."""
    for other in set(MEMBERS) - {name}:
        members.switch.drop(name, other)
        members.switch.drop(other, name)
    yield
    members.switch.heal()


def documented(text: str) -> str:
    """The last code block of the how-to that contains `text`."""
    blocks = re.findall(r"```(?:sh|yaml)\n(.*?)```", (ROOT / "docs/howto/etcd.md").read_text(), re.DOTALL)
    return str([each for each in blocks if text in each][-1])


def archive(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(made := io.BytesIO()), mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return made.getvalue()


def pause_image() -> bytes:
    """An image archive with only a static BusyBox, which sleeps."""
    layer = archive({"busybox": Path(program("busybox", "busybox-static")).read_bytes()})
    config = {
        "os": "linux",
        "architecture": subprocess.check_output(("dpkg", "--print-architecture"), text=True).strip(),
        "config": {"Entrypoint": ["/busybox", "sleep", "999999"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [PAUSE], "Layers": ["layer.tar"]}]
    described = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return archive({"layer.tar": layer, **described})


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    if reason := cannot():
        pytest.skip(reason)
    install()
    with ExitStack() as stack:
        made = Members(tmp_path, stack.enter_context(Switch([CONTROL, *NODES, *MEMBERS])))
        stack.callback(made.close)
        for name in MEMBERS:
            made.start(name)
        made.leader()
        yield made
    for name in MEMBERS:
        assert "Traceback" not in (tmp_path / f"{name}.log").read_text()


@pytest.fixture
def cluster(members: Members, tmp_path: Path) -> Iterator[Kubernetes]:
    program("containerd", "containerd")
    done = members.tried(documented("raftos policy set"))
    assert done.returncode == 0, done.stderr
    flags = documented("kube-apiserver").replace("pki/", f"{tmp_path}/pki/")
    flags = re.sub(r"\bdb\d(?=:2379)", lambda name: members.switch.address(name[0]), flags)
    (tmp_path / "images.tar").write_bytes(pause_image())
    made = Kubernetes(tmp_path, tmp_path / "images.tar", (), members.switch, NODES)
    try:
        # The API server's cache would hide what the store sends to the watcher.
        uncached = "--watch-cache-sizes=configmaps#0"
        made.start(*re.findall(r"--\S+", flags), uncached, f"--etcd-compaction-interval={COMPACTION_S}s")
        yield made
    finally:
        made.close()


def roll(cluster: Kubernetes, record: Record, replicas: int) -> None:
    """Scale the Deployment and replace all its pods, while the writer and the watcher make progress."""
    version, watched = secrets.token_hex(4), len(record.events)
    container = {"name": "web", "image": PAUSE, "imagePullPolicy": "Never"}
    template = {
        "metadata": {"labels": {"app": "web", "version": version}},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
    }
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template},
    }
    (cluster.folder / "web.json").write_text(json.dumps(deployment))
    kubectl = "kubectl --request-timeout=5s"
    cluster.wait(f"{kubectl} apply -f {cluster.folder / 'web.json'}")
    columns = "V:.metadata.labels.version,R:.status.containerStatuses[0].ready"
    pods = f"{kubectl} get pods --no-headers -o 'custom-columns={columns}' | xargs"
    expected = " ".join([f"{version} true"] * replicas)
    cluster.wait(f'sleep 1; pods=$({pods}); echo "$pods" >&2; test "$pods" = "{expected}"', limit_s=300)
    wait_until("the watcher receives new events", lambda: len(record.events) > watched + 30, 120)


def churn(members: Members, cluster: Kubernetes, record: Record) -> list[list[int]]:
    """Roll for `CHURN_S`, and return samples of the members' memory."""
    began, samples = time.monotonic(), list[list[int]]()
    while time.monotonic() < began + CHURN_S:
        roll(cluster, record, 2 + len(samples) % 2)
        samples.append(members.memory_mib())
        print(f"{time.monotonic() - began:5.0f} s, {len(record.writes):6} writes, MiB:", *samples[-1])
    return samples


def test_kubeadm_preflight_accepts_the_members(members: Members, tmp_path: Path) -> None:
    """A dry run without a PATH or a container runtime, so kubeadm changes nothing on the host."""
    assert members.tried(documented("raftos policy set")).returncode == 0
    config = documented("ClusterConfiguration").replace("/etc/kubernetes/raftos/", f"{tmp_path}/pki/")
    config = re.sub(r"\bdb\d(?=:2379)", lambda name: members.switch.address(name[0]), config)
    init = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": members.switch.address(CONTROL)},
        "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{tmp_path}/none"},
    }
    (tmp_path / "kubeadm.yaml").write_text(f"{config}kubernetesVersion: v1.34.0\n---\n{json.dumps(init)}")
    options = ("--config=kubeadm.yaml", "--dry-run", "--ignore-preflight-errors=all", "--v=1")
    with inside(members.switch.namespace(CONTROL)):
        done = subprocess.run(
            (program("kubeadm"), "init", "phase", "preflight", *options), cwd=tmp_path,
            env={"KUBEADM_INIT_DRYRUN_DIR": str(tmp_path)}, capture_output=True, text=True, check=False,
        )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "validating the external etcd version" in done.stderr
    assert not re.findall(r".*ExternalEtcd.*", done.stdout + done.stderr)


def test_deployment_rolls_and_nothing_is_lost_while_the_leader_fails(
    members: Members, cluster: Kubernetes
) -> None:
    with recording(cluster, members.switch.namespace(CONTROL)) as record:
        roll(cluster, record, 1)
        for fault, replicas in ((killed, 3), (frozen, 2), (partitioned, 4)):
            leader, began = members.leader(), time.monotonic()
            with fault(members, leader):
                roll(cluster, record, replicas)
            print(f"{leader} {fault.__name__}: rolled in {time.monotonic() - began:.0f} s")
        members.leader()
        samples = churn(members, cluster, record)
        wait_until(
            "the API server compacts", lambda: time.sleep(1) or record.is_compacted(), 4 * COMPACTION_S
        )
    print(f"{len(record.writes)} writes, {record.unknown} without a response, {len(record.events)} events")
    assert "permission denied" not in (cluster.folder / "kube-apiserver.log").read_text()
    if CHURN_S >= LEVELS_OFF_S:
        third = len(samples) // 3
        for own in zip(*samples, strict=True):
            assert median(own[-third:]) <= MAX_GROWTH * median(own[third:-third]), own
