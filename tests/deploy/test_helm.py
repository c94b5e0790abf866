"""One `helm install` on a real Kubernetes cluster: the how-tos, a backup to S3, and a restore from it."""

from __future__ import annotations

import json
import shutil
import sys
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import yaml

from tests.deploy import tools
from tests.deploy.containers import ROOT
from tests.deploy.helm_scenarios import EXAMPLES, bucket, script_of
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import (
    DIAGNOSIS,
    PRIVATE_CA,
    REGISTRY,
    background,
    documented_block,
    follow,
    listens,
    logged_in,
    nodes,
    on_workstation,
)

__all__ = ["bucket"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
VALUES = """
etcd: {enabled: true}
dns: {enabled: true}
gateway: {enabled: true, replicas: 1}
coldStorage: {enabled: true, size: 1Gi}
service: {type: NodePort, nodePort: 30001, hosts: [raftos.example]}
ingress: {enabled: true, hosts: [ingress.example]}
podLabels: {team: storage}
serviceAccount: {annotations: {example.com/role: members}}
agent:
  drainSeconds: 5
  runtimeClassName: tasks
  extraEnv:
    - {name: RAFTOS_LABELS, value: "region=eu,zone=a"}
    - {name: RAFTOS_RESOURCES, value: "cpu=8000,memory=17000000000"}
  extraVolumes: [{name: programs, configMap: {name: programs, defaultMode: 0555}}]
  extraVolumeMounts:
    - {name: programs, mountPath: /opt/web, subPath: web}
    - {name: programs, mountPath: /opt/billing, subPath: web}
"""
PREPARE = """
kubectl create namespace raftos
printf '#!/bin/sh\\nexec python3 -m http.server $PORT\\n' > web
kubectl -n raftos create configmap programs --from-file=web
"""
SHELL = """
interrupted() {  # Run a command that continues until Ctrl-C, until it has printed $1.
    text=$1; shift
    : > printed; "$@" > printed 2>&1 &
    retry grep -q -- "$text" printed; kill $!; wait $! || true; cat printed
}
repeat() { (while sleep 1; do "$@"; done) > /dev/null 2>&1 & trap "kill $!" EXIT; }
retry() { for _ in $(seq 240); do "$@" && return; sleep 0.5; done; false; }
"""


@pytest.fixture(scope="module")
def machines(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Kubernetes]:
    with nodes(tmp_path_factory.mktemp("helm"), request.config.cache.mkdir("debian")) as made:
        yield made
        print(made.tried(DIAGNOSIS).stdout)


@pytest.fixture(scope="module")
def cluster(machines: Kubernetes) -> Iterator[Kubernetes]:
    """The documented `helm install` with more values, and a workstation with forwarded ports to it."""
    install(machines)
    with ExitStack() as stack:
        stack.enter_context(logged_in(machines))
        for service, local, port in (
            ("raftos", 8379, 2379),  # The control node has an etcd on 2379.
            ("raftos-dns", 8600, 53),
            ("raftos-gateway", 8080, 80),
        ):
            forward = f"kubectl port-forward service/{service} {local}:{port}"
            stack.enter_context(background(machines, forward, listens(local)))
        shutil.copy(ROOT / "docs" / "examples" / "web_service.py", machines.folder / "workstation")
        yield machines


def install(machines: Kubernetes) -> None:
    machines.run(PREPARE, machines.folder)
    machines.apply(
        {
            "apiVersion": "node.k8s.io/v1",
            "kind": "RuntimeClass",
            "metadata": {"name": "tasks"},
            "handler": "runc",
        }
    )
    values = yaml.safe_load(VALUES) | yaml.safe_load(documented_block("backup:\n  enabled", "yaml"))
    values["backup"] |= PRIVATE_CA
    command = documented_block("--create-namespace").replace("--wait", "--wait --timeout 10m -f -")
    follow(machines, None, command, stdin=json.dumps(values))


@pytest.mark.parametrize("page", EXAMPLES)
def test_first_example_of_howto(cluster: Kubernetes, page: str) -> None:
    example = EXAMPLES[page]
    for name, package in {
        "discovery": [("dig", "bind9-dnsutils")],
        "mount": [("fusermount3", "fuse3")],
        "s3": [("aws", "awscli")],
    }.get(page, []):
        tools.program(name, package)
    if page == "python":
        target = f"--target={cluster.folder}/libraries"
        tools.output(
            cluster.folder / "bin" / "uv",
            "pip",
            "install",
            "--no-cache",
            f"--python={sys.executable}",
            target,
            "flask",
        )
    whole = f"exec 2>&1\n{SHELL}\n{example.before}\n{script_of(page)}\n{example.after}"
    assert example.printed in cluster.run(on_workstation(cluster, whole))


def test_job_installs_its_dependency(cluster: Kubernetes) -> None:
    """The nodes reach no package index, so the control node serves a wheel."""
    wheels = cluster.folder / "wheels"
    wheels.mkdir(exist_ok=True)
    with zipfile.ZipFile(wheels / "answer-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("answer.py", "VALUE = 42")
        wheel.writestr("answer-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: answer\nVersion: 1\n")
        wheel.writestr(
            "answer-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        wheel.writestr("answer-1.dist-info/RECORD", "")
    index = f'# [tool.uv]\n# no-index = true\n# find-links = ["http://{cluster.address}:8000/"]'
    script = (
        f'# /// script\n# dependencies = ["answer"]\n{index}\n# ///\nimport answer\nprint(answer.VALUE)\n'
    )
    with background(
        cluster, f"{sys.executable} -m http.server -b {cluster.address} -d wheels 8000", listens(8000)
    ):
        run = on_workstation(cluster, "cat > ask.py; timeout 120 raftos run ask.py")
        assert "42" in cluster.run(run, stdin=script).split()


def test_services_are_reachable_from_a_node(cluster: Kubernetes) -> None:
    """The node port has a certificate for the configured hosts, and DNS responds over UDP."""
    follow(cluster, None, "raftos token ca > ca.pem")
    address = cluster.run("kubectl get node m2 -o jsonpath={.status.addresses[0].address}")
    for host in ("raftos.example", "ingress.example"):
        options = f"--fail --noproxy '*' --max-time 10 --cacert ca.pem --resolve {host}:30001:{address}"
        cluster.run(f"curl {options} https://{host}:30001/readyz", cluster.folder)
    dns = cluster.run("kubectl get service raftos-dns -o jsonpath={.spec.clusterIP}")
    dig = tools.program("dig", "bind9-dnsutils")
    assert "NXDOMAIN" in cluster.run(f"{cluster.on_node('m1')} {dig} @{dns} none.service.raftos")


def test_members_use_their_cold_disks(cluster: Kubernetes) -> None:
    assert len(list(cluster.folder.glob("m*/volumes/*/raftos-cold-*"))) == 3


def test_new_release_restores_the_cronjobs_backup_from_s3(cluster: Kubernetes, bucket: str) -> None:
    """The new release is a dependency of another chart, and has a secret of its own."""
    cluster.run("kubectl create secret generic raftos-backup --from-env-file=/dev/stdin", stdin=bucket)
    follow(cluster, None, "raftos kv put greeting hello; echo hidden | raftos secret set kept")
    follow(cluster, None, "head -c 3000000 /dev/urandom > data.bin\nraftos fs put - /data.bin < data.bin")
    follow(cluster, "--from=cronjob", "kubectl wait --for=condition=Complete job/backup-now --timeout=180s")
    values = yaml.safe_load(documented_block("restoreFrom:", "yaml"))
    values |= {"fullnameOverride": "copy", "agents": True, "image": {"repository": REGISTRY}, **PRIVATE_CA}
    values["restoreFrom"]["paused"] = False
    parent = "mkdir -p shop/charts; cp -r deploy/helm/raftos shop/charts\n"
    parent += "printf 'apiVersion: v2\\nname: shop\\nversion: 1.0.0\\n' > shop/Chart.yaml\n"
    follow(
        cluster,
        None,
        f"{parent}helm install shop ./shop --wait --timeout 10m -f -",
        stdin=json.dumps({"raftos": values}),
    )
    cluster.wait("kubectl logs copy-0 | grep 'the restore is finished'")
    restored = "kubectl exec copy-1 -- raftos"
    assert cluster.run(f"{restored} kv get greeting; {restored} secret get kept").split() == [
        "hello",
        "hidden",
    ]
    cluster.run(f"{restored} fs cat /data.bin | cmp - data.bin", cluster.folder)
    assert cluster.run(f"{restored} task submit --wait -- echo runs") == "runs\n"
