"""Runs the commands of `docs/operations/` verbatim on the test Kubernetes cluster (`kubernetes.py`)."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy import tools
from tests.deploy.containers import IMAGE, REGISTRY, RELEASES, ROOT, engine
from tests.deploy.kubernetes import Kubernetes, kubernetes
from tests.deploy.statefulset import Writers
from tests.network import namespaces
from tools.markdown import blocks

PAGES = [*sorted(ROOT.glob("docs/operations/*.md")), ROOT / "docs/reference/older-versions.md"]
VERSIONS = (f"{REGISTRY}:0.13.0", f"{REGISTRY}:0.14.0")
WRITING = (ROOT / "tests" / "deploy" / "writing.py").read_text()
SMALL = "resources.requests.cpu=50m"
IN_FLIGHT = 16
MEMBERS = "app.kubernetes.io/component=member"
READY = "kubectl rollout status --timeout=240s statefulset raftos"
AGENTS_READY = "kubectl rollout status --timeout=300s daemonset raftos-agent"
FULL_STOP = "--reuse-values --set replicas=0 &&"
"""Marks the manual's commands for an older release."""
DIAGNOSIS = """
kubectl get pods -A -o wide
kubectl get events --field-selector=type=Warning
kubectl logs --prefix --tail=30 --ignore-errors --all-containers -l app.kubernetes.io/name=raftos
"""
PRIVATE_CA = {
    "extraVolumes": [{"name": "ca", "configMap": {"name": "storage-ca"}}],
    "extraVolumeMounts": [{"name": "ca", "mountPath": "/etc/storage"}],
}


def documented_block(text: str, language: str = "sh") -> str:
    """Return the only block of the operations pages that contains this text."""
    (found,) = (block.text for page in PAGES for block in blocks(page, language) if text in block.text)
    return found


ALIAS = documented_block("alias raftos='kubectl").splitlines()[0]


def uninstall_arguments(*, is_helm_3: bool = False) -> str:
    """Return the arguments with which Helm returns only once the release's pods are gone."""
    wait = "--wait" if is_helm_3 else "--wait=legacy"
    return f"uninstall raftos {wait} --cascade foreground"


@contextmanager
def nodes(folder: Path, kept: Path, *, releases: Sequence[str] = (), count: int = 3) -> Iterator[Kubernetes]:
    """Kubernetes nodes that have the image, and those of `releases`, whose charts are in `released/`."""
    if reason := namespaces.cannot():
        pytest.skip(reason)
    tools.install()
    tools.program("kubelet")
    tools.program("containerd", "containerd")
    images = folder / "images.tar"
    for name in ("engine", "bin"):
        (folder / name).mkdir()
    with engine(folder / "engine", kept) as containers:
        containers.save(images, *map(containers.build_release, releases))
        containers.extract("/opt/raftos/bin/uv", folder / "bin")
    shutil.copytree(ROOT / "deploy", folder / "deploy")
    for release in releases:
        chart = f"{RELEASES[release]}:deploy/helm/raftos"
        tools.output(
            "git",
            "-C",
            ROOT,
            "archive",
            f"--prefix=released/{release}/",
            f"--output={folder}/chart.tar",
            chart,
        )
        tools.output("tar", "-C", folder, "-xf", folder / "chart.tar")
    request_less_cpu(folder)
    with kubernetes(folder, images, (*VERSIONS, f"docker.io/library/{IMAGE}"), count) as made:
        yield made


def request_less_cpu(folder: Path) -> None:
    """Lower the members' request in the copied manifests and charts: all nodes share this host's CPUs."""
    for name in ("members.yaml", "values.yaml"):
        for file in (*(folder / "deploy").rglob(name), *folder.glob(f"released/*/{name}")):
            file.write_text(file.read_text().replace('cpu: "1"', "cpu: 50m"))


def follow(cluster: Kubernetes, text: str | None, more: str = "", *, stdin: str = "") -> str:
    """Run the documented shell block that contains `text`, then `more`, with the `raftos` alias set."""
    script = documented_block(text) if text else ""
    return cluster.run(f"{ALIAS}\n{script}\n{more}", cluster.folder, stdin=stdin)


@contextmanager
def writing(cluster: Kubernetes, *options: str) -> Iterator[Writers]:
    """A load generator in its own pod. It must see no error, and lose no acknowledged write."""
    token = follow(
        cluster, None, "raftos token create --role user --policy unrestricted --name writers"
    ).strip()
    cluster.run(f"kubectl run writers --image={VERSIONS[0]} --command -- sleep infinity")
    cluster.run("kubectl wait --for=condition=Ready pod/writers --timeout=60s")
    access = ("env", "RAFTOS_ENDPOINTS=https://raftos:4001", f"RAFTOS_TOKEN={token}")
    # The nodes share this host's CPUs, which the writers would otherwise saturate.
    python = ("nice", "/opt/raftos/bin/python", "-c", WRITING, str(IN_FLIGHT), *options)
    command = cluster.inside("kubectl", "exec", "-i", "writers", "--", *access, *python)
    try:
        with Writers(command, cluster.environment) as found:
            yield found
    finally:
        cluster.run("kubectl delete pod writers --now")
    print(found.found)
    assert found.found["errors"] == []


@contextmanager
def background(cluster: Kubernetes, script: str, awaited: str) -> Iterator[None]:
    """Run a script on the control node during the block, which starts once the script `awaited` succeeds."""
    with (cluster.folder / "background.log").open("ab") as log:
        process = subprocess.Popen(
            cluster.inside("sh", "-euc", script), cwd=cluster.folder, env=cluster.environment,
            stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
    try:
        cluster.wait(awaited)
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def listens(port: int) -> str:
    return f"ss -Hltn sport = :{port} | grep -q ."


def on_workstation(cluster: Kubernetes, script: str, name: str = "workstation") -> str:
    """Prefix a script so that it runs the locally installed raftos, in the home directory `name`."""
    home = cluster.folder / name
    home.mkdir(exist_ok=True)
    path = f"{Path(sys.executable).parent}:{cluster.folder}/bin:$PATH"
    return f"export PATH={path} HOME={home} RAFTOS_HOME={home}/raftos\ncd\n{script}"


@contextmanager
def logged_in(cluster: Kubernetes) -> Iterator[None]:
    """Forward the API's port during the block, and log the workstation in through it."""
    forward, login, _ = documented_block("kubectl port-forward").splitlines()
    with background(cluster, forward.removesuffix("&"), listens(4001)):
        cluster.run(on_workstation(cluster, login))
        yield


@contextmanager
def s3_bucket(cluster: Kubernetes) -> Iterator[str]:
    """The variables for the S3 bucket `backups`, which a raftos member on the control node serves."""

    def run(script: str) -> str:
        return cluster.run(on_workstation(cluster, script, "storage"))

    start = on_workstation(cluster, f"raftos init --advertise {cluster.address} --port 9000", "storage")
    with background(cluster, start, on_workstation(cluster, "raftos fs mkdir /backups", "storage")):
        run("raftos token ca > ca.pem; kubectl create configmap storage-ca --from-file=ca.pem")
        keys = dict(re.findall(r"(AWS_\w+_KEY\w*)='?([^'\s]+)", run("raftos token show --s3")))
        keys |= {
            "AWS_ENDPOINT_URL_S3": f"https://{cluster.address}:9000",
            "AWS_CA_BUNDLE": "/etc/storage/ca.pem",
            "RAFTOS_BACKUP_PASSPHRASE": "sesame",
        }
        yield "".join(f"{name}={value}\n" for name, value in keys.items())


def volume_of(cluster: Kubernetes, claim: str) -> Path:
    node, number = cluster.run(f"kubectl get pvc {claim} -o jsonpath={{.spec.volumeName}}").split("-")
    return cluster.volume(node, int(number))


def home(cluster: Kubernetes, pod: str) -> Path:
    return volume_of(cluster, f"data-{pod}") / "member"


@contextmanager
def down(cluster: Kubernetes, pod: str) -> Iterator[None]:
    """The member cannot read its directory, so it exits at each start."""
    directory = home(cluster, pod)
    mode = directory.stat().st_mode
    directory.chmod(0)
    try:
        cluster.run(f"kubectl delete pod {pod} --now")
        yield
    finally:
        directory.chmod(mode)
        cluster.run(f"kubectl delete pod {pod} --now")
