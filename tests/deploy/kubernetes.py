"""Runs a real Kubernetes cluster on this host, as root, with namespaces as nodes.

    control     etcd, the API server, controllers, the scheduler, CoreDNS
    m1, m2, ... a kubelet, kube-proxy and containerd with runc; pods have addresses in 10.244.N.0/24

The nodes share one virtual switch (`tests/network/namespaces.py`), and nothing listens outside it. Each node
has its own PID namespace, so killing its init process simulates a power failure. Images are imported rather
than pulled. Volumes are directories on the node where a pod was first scheduled.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.deploy.containers import IMAGE, PAUSE
from tests.deploy.tools import program
from tests.network.namespaces import Switch, inside

CONTROL = "control"
DOMAIN = "cluster.local"
SERVICES = "10.96.0.0/16"
VOLUMES = 24
"""Persistent volumes per node. A volume is never reused after it is bound to a claim."""
STORAGE_CLASS = "local"

CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "%s"
  # Where the root of the tests may not lower it.
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "/run/cni"
"""
COREFILE = """
.:53 {{
    bind {address}
    kubernetes {domain} in-addr.arpa {{
        kubeconfig {kubeconfig}
        ttl {ttl_s}
    }}
    {cache}
}}
"""
# The init script of a node. It mounts private copies of the directories that Kubernetes uses. Kernel settings
# belong to the host, so files with the values that the kubelet expects are mounted over them.
MACHINE = """
set -eu
mount --make-rprivate /
mount -t proc proc /proc
mount --bind "$FOLDER/lib" /var/lib
mount --bind "$FOLDER/log" /var/log
mount -t tmpfs tmpfs /run
mkdir -p /run/cni /run/lock
cp "$FOLDER/network.conflist" /run/cni/
mount --make-rshared /
echo 1 > /proc/sys/net/ipv4/ip_forward
for each in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=/run/$(basename "${each%=*}")
    echo "${each#*=}" > "$file"
    mount --bind "$file" "/proc/sys/${each%=*}"
done
hostname "$NAME"
containerd --config "$FOLDER/containerd.toml" > "$FOLDER/containerd.log" 2>&1 &
until ctr version > /dev/null 2>&1; do sleep 0.1; done
ctr --namespace k8s.io images import "$IMAGES" > /dev/null
for name in $NAMES; do ctr --namespace k8s.io images tag --force "localhost/$IMAGE" "$name" > /dev/null; done
"$PROXY" --config "$FOLDER/proxy.json" > "$FOLDER/proxy.log" 2>&1 &
"$KUBELET" --config "$FOLDER/kubelet.json" --kubeconfig "$KUBECONFIG" --hostname-override "$NAME" \\
    --node-ip "$ADDRESS" --v 1 > "$FOLDER/kubelet.log" 2>&1 &
wait
"""


class Kubernetes:
    """A local Kubernetes cluster. Create it with `kubernetes`, and use `run` for kubectl commands."""

    def __init__(
        self, folder: Path, images: Path, names: Sequence[str], switch: Switch, machines: Sequence[str]
    ) -> None:
        self.folder = folder
        self.machines = list(machines)
        self._images = images
        self._names = names
        self._switch = switch
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.token = secrets.token_hex(16)
        self.kubeconfig = folder / "kubeconfig"
        self.address = switch.address(CONTROL)

    # Starting and stopping the components.

    def start(self, *store: str) -> None:
        """`store` are the API server's flags for a store that is already running; by default, run an etcd."""
        self._write_files()
        self._start_control(store or self._start_etcd())
        self.apply(*self._storage())
        for name in self.machines:
            self.start_machine(name)
        for name in self.machines:
            self.wait(f"kubectl wait --for=condition=Ready node/{name} --timeout=10s", limit_s=400)

    def _write_files(self) -> None:
        server = f"https://{self.address}:6443"
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "c", "cluster": {"server": server, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "u", "user": {"token": self.token}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "c",
        }
        self.kubeconfig.write_text(json.dumps(config))
        (self.folder / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        subprocess.run(
            ("openssl", "genrsa", "-out", self.folder / "accounts.pem", "2048"),
            check=True,
            capture_output=True,
        )

    def _start_etcd(self) -> Sequence[str]:
        self._run(
            "etcd", f"--data-dir={self.folder / 'etcd'}", "--listen-client-urls=http://127.0.0.1:2379",
            "--advertise-client-urls=http://127.0.0.1:2379", "--listen-peer-urls=http://127.0.0.1:2380",
        )  # fmt: skip
        return ["--etcd-servers=http://127.0.0.1:2379"]

    def _start_control(self, store: Sequence[str]) -> None:
        folder, config = self.folder, f"--kubeconfig={self.kubeconfig}"
        self._run(
            "kube-apiserver", *store, f"--advertise-address={self.address}",
            f"--service-cluster-ip-range={SERVICES}", f"--cert-dir={folder / 'certificates'}",
            f"--service-account-issuer=https://kubernetes.default.svc.{DOMAIN}",
            f"--service-account-key-file={folder / 'accounts.pem'}",
            f"--service-account-signing-key-file={folder / 'accounts.pem'}",
            f"--token-auth-file={folder / 'tokens'}", "--authorization-mode=RBAC", "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
        )  # fmt: skip
        self.wait("kubectl get --raw /readyz")  # The controller manager exits if the API server is late.
        self._run(
            "kube-controller-manager", config, "--leader-elect=false", "--node-monitor-grace-period=10s",
            f"--service-account-private-key-file={folder / 'accounts.pem'}",
            f"--root-ca-file={folder / 'certificates' / 'apiserver.crt'}",
        )  # fmt: skip
        self._run("kube-scheduler", config, "--leader-elect=false")
        self.start_dns()

    def start_dns(self, cache_s: int = 0) -> None:
        """Start or restart CoreDNS, which serves an old response for up to `cache_s`."""
        if running := self._processes.pop("coredns", None):
            running.kill()
            running.wait()
        caching = {"ttl_s": cache_s or 5, "cache": f"cache {cache_s}" if cache_s else ""}
        corefile = COREFILE.format(address=self.address, domain=DOMAIN, kubeconfig=self.kubeconfig, **caching)
        (self.folder / "Corefile").write_text(corefile)
        self._run("coredns", "-conf", str(self.folder / "Corefile"))

    def _run(self, name: str, *arguments: str) -> None:
        with inside(self._switch.namespace(CONTROL)), (self.folder / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen((program(name), *arguments), stdout=log, stderr=log)

    def start_machine(self, name: str) -> None:
        """Start a node. A restarted node still has its disk."""
        folder, number = self.folder / name, self.machines.index(name) + 1
        for each in ("lib", "log"):
            (folder / each).mkdir(parents=True, exist_ok=True)
        for number_of_volume in range(VOLUMES):
            self.volume(name, number_of_volume).mkdir(parents=True, exist_ok=True)
        for file, content in self._settings(name, number).items():
            (folder / file).write_text(json.dumps(content))
        (folder / "containerd.toml").write_text(CONTAINERD % PAUSE)
        for hierarchy in _hierarchies():
            (hierarchy / self._group(name)).mkdir(exist_ok=True)
        environment = {
            **os.environ,
            "NAME": name,
            "ADDRESS": self._switch.address(name),
            "FOLDER": str(folder),
            "KUBECONFIG": str(self.kubeconfig),
            "IMAGES": str(self._images),
            "IMAGE": IMAGE,
            "NAMES": " ".join(self._names),
            "KUBELET": program("kubelet"),
            "PROXY": program("kube-proxy"),
        }
        command = (
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--uts",
            "--ipc",
            "--kill-child",
            "sh",
            "-c",
            MACHINE,
        )
        with inside(self._switch.namespace(name)), (folder / "machine.log").open("ab") as log:
            # A node has no default route, and needs some route before kube-proxy can translate an address.
            subprocess.run(("ip", "route", "replace", SERVICES, "via", self.address), check=True)
            for other in self.machines:
                if other != name:
                    there = ("via", self._switch.address(other))
                    subprocess.run(("ip", "route", "replace", self._pods(other), *there), check=True)
            self._processes[name] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        with inside(self._switch.namespace(CONTROL)):
            there = ("via", self._switch.address(name))
            subprocess.run(("ip", "route", "replace", self._pods(name), *there), check=True)

    def _settings(self, name: str, number: int) -> dict[str, Any]:
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": f"/{self._group(name)}",
            "clusterDNS": [self.address],
            "clusterDomain": DOMAIN,
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "failSwapOn": False,
            "failCgroupV1": False,
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,  # A deleted image could not be pulled again.
            "nodeLeaseDurationSeconds": 8,  # Renewed every 2 s, well within the grace period.
        }
        proxy = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": str(self.kubeconfig)},
            "hostnameOverride": name,
            "mode": "iptables",
            "clusterCIDR": "10.244.0.0/16",
            "conntrack": {
                "maxPerCore": 0,
                "min": 0,
                "tcpEstablishedTimeout": "0s",
                "tcpCloseWaitTimeout": "0s",
            },
        }
        ranges = [[{"subnet": self._pods(name)}]]
        routes = [{"dst": "0.0.0.0/0"}]
        addresses = {"type": "host-local", "ranges": ranges, "routes": routes}
        network = {
            "cniVersion": "0.4.0",
            "name": "pods",
            "plugins": [
                {"type": "ptp", "ipam": addresses},
                {"type": "portmap", "capabilities": {"portMappings": True}},
            ],
        }
        return {"kubelet.json": kubelet, "proxy.json": proxy, "network.conflist": network}

    def _group(self, name: str) -> str:
        return self._switch.namespace(name)

    def _pods(self, name: str) -> str:
        return f"10.244.{self.machines.index(name) + 1}.0/24"

    def volume(self, machine: str, number: int) -> Path:
        return self.folder / machine / "volumes" / str(number)

    def _storage(self) -> Iterator[Any]:
        yield {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": STORAGE_CLASS,
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": True,
        }
        for name in self.machines:
            here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [name]}
            for number in range(VOLUMES):
                yield {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": f"{name}-{number}"},
                    "spec": {
                        "capacity": {"storage": "100Gi"},
                        "accessModes": ["ReadWriteOnce"],
                        "persistentVolumeReclaimPolicy": "Retain",
                        "storageClassName": STORAGE_CLASS,
                        "local": {"path": str(self.volume(name, number))},
                        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                    },
                }

    def pull_plug(self, name: str) -> None:
        """Kill all processes of a node immediately, as in a power failure."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def close(self) -> None:
        for name in self.machines:
            if name in self._processes:
                self.pull_plug(name)
        for process in self._processes.values():
            process.send_signal(signal.SIGKILL)
            process.wait()
        for name in self.machines:
            for hierarchy in _hierarchies():
                _remove_group(hierarchy / self._group(name))

    # Running commands against the cluster.

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which `kubectl` uses this cluster."""
        programs = Path(program("kubectl")).parent
        return {**os.environ, "KUBECONFIG": str(self.kubeconfig), "PATH": f"{programs}:{os.environ['PATH']}"}

    def inside(self, *command: str | Path) -> list[str | Path]:
        """Wrap a command so that it runs in the control node's network namespace."""
        return ["ip", "netns", "exec", self._switch.namespace(CONTROL), *command]

    def on_node(self, name: str) -> str:
        """A shell prefix that runs a command in a node's network namespace."""
        return f"ip netns exec {self._switch.namespace(name)}"

    def run(self, script: str, folder: Path = Path(), *, stdin: str = "") -> str:
        """Run a shell script on the control node and return its output. Every command must succeed."""
        done = self.tried(script, folder, stdin=stdin)
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def tried(
        self, script: str, folder: Path = Path(), *, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.inside("sh", "-euc", script), cwd=folder, env=self.environment,
            input=stdin, capture_output=True, text=True, check=False,
        )  # fmt: skip

    def apply(self, *objects: Any) -> None:
        everything = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        self.run("kubectl apply -f -", stdin=json.dumps(everything))

    def wait(self, script: str, limit_s: float = 120.0) -> None:
        """Retry a shell script until it succeeds, for at most `limit_s`."""
        deadline = time.monotonic() + limit_s
        while (done := self.tried(script)).returncode != 0:
            assert time.monotonic() < deadline, f"not within {limit_s:g} s: {script}\n{done.stderr}"
            time.sleep(0.2)


def _hierarchies() -> Iterator[Path]:
    """Yield the mount point of each cgroup hierarchy."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, where, kind, *_ = line.split()
        if kind in {"cgroup", "cgroup2"}:
            yield Path(where)


def _remove_group(group: Path) -> None:
    """Remove a cgroup and its children with rmdir, retrying until their processes have exited."""
    for folder, _, _ in os.walk(group, topdown=False):
        deadline = time.monotonic() + 10
        while True:
            try:
                Path(folder).rmdir()
                break
            except FileNotFoundError:
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)


@contextmanager
def kubernetes(folder: Path, images: Path, names: Sequence[str], machines: int = 3) -> Iterator[Kubernetes]:
    """Start a cluster whose nodes are ready and have the image tagged as `names`. Leaves its files behind."""
    called = [f"m{number + 1}" for number in range(machines)]
    with ExitStack() as stack:
        switch = stack.enter_context(Switch([CONTROL, *called]))
        made = Kubernetes(folder, images, names, switch, called)
        stack.callback(made.close)
        made.start()
        yield made
