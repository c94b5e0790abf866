"""One `helm install` on a real Kubernetes cluster: the how-tos, a backup to S3, and a restore from it."""

from __future__ import annotations

import json
import re
import shutil
import sys
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest
import yaml

from tests.deploy import tools
from tests.deploy.containers import ROOT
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
    s3_bucket,
)
from tools.markdown import first_block

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
HOWTOS = ROOT / "docs" / "howto"
NOT_RUN = {"resilience", "undo", "containers", "from-other-tools", "dask", "bundled-jobs", "replicated"}
"""They need podman, a local cluster, the image's Python or the package index, or have no shell example."""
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
SERVE = "raftos service run {} --script web_service.py --port http --check http:/ --wait\n"
FLOW = "mkdir -p texts; echo one two > texts/a.txt; echo three > texts/b.txt; cat > flow.toml <<'END'"
DASHBOARD = """
raftos dashboard --print > url &
trap "kill $!" EXIT
retry grep -q enter= url; curl -sS --max-time 30 "$(grep -o 'http://[^#]*' url)"
"""
ATTACH = """
echo 'echo tmux-$((6 * 7))' > typed
export TERM=xterm
interrupted tmux-42 sh -c "tail -f --pid=$$ typed | script -qc 'raftos session attach $id' /dev/null"
"""
FLASK = """
END
raftos kv put config/greeting bonjour
PYTHONPATH=../libraries python -c 'import app; print(app.create_app().test_client().get("/").text)'
"""


class Example(NamedTuple):
    """How to run a page's first block. `changes` are what a reader would replace, or the manual says to."""

    printed: str
    before: str = ""
    after: str = ""
    changes: tuple[tuple[str, str], ...] = ()


EXAMPLES = {
    "apply": Example("stock", after="raftos service rm shop"),
    "chat": Example("All checks passed"),
    "chat#Follow": Example(
        "again",
        "raftos chat create general || true",
        changes=(
            (
                "raftos chat follow",
                "repeat raftos chat send general again\ninterrupted again raftos chat follow",
            ),
        ),
    ),
    "clients#Windows": Example(
        "visitor",
        "token=$(raftos token create --role user --name visitor); export RAFTOS_HOME=$HOME/visitor",
        "raftos whoami",
        (("python -m pip install .", ""), ("HOST", "127.0.0.1"), ("TOKEN", "$token")),
    ),
    "dashboard": Example("<html", changes=(("raftos dashboard", DASHBOARD),)),
    "discovery": Example(
        ".addr.raftos.",
        SERVE.format("web"),
        "raftos service rm web",
        (("dig", "dig +tcp"),),
    ),
    "etcd": Example(
        "etcdserver",
        "raftos token ca > ca.pem",
        changes=(
            ("raftos dev start --etcd --detach", "curl -sS --cacert ca.pem https://127.0.0.1:8379/version"),
            ("raftos user put", "echo a-first-password | raftos user put"),
        ),
    ),
    "files": Example("first draft"),
    "flows": Example(
        "[2,1]", FLOW, "END\nraftos flow run flow.toml --output-dir out; tr -d ' \\n' < out/report/words.json"
    ),
    "gateway": Example(
        '"greeting"',
        SERVE.format("web") + SERVE.format("api"),
        "retry curl -fs -H 'Host: shop.example.com' 127.0.0.1:8080/api\n"
        "raftos service rm web; raftos service rm api",
        (("apt install", "#"), ("raftos gateway run", "#")),
    ),
    "jobs": Example("squeezed", "mkdir -p in; echo squeezed > in/a", "zcat out/a.gz"),
    "kv": Example("blue"),
    "ledger": Example("first quarter"),
    "locks": Example("backup ends\nbackup starts"),
    "mount": Example(
        "mounted",
        "echo mounted | raftos fs put - /docs/mounted.txt",
        "trap 'fusermount3 -u ~/docs; wait' EXIT; retry cat ~/docs/mounted.txt",
        (("/docs ~/docs", "/docs ~/docs &"),),
    ),
    "discovery#Mutual": Example(
        "spiffe://",
        after="raftos service rm api",
        changes=(("raftos service call", "kubectl exec raftos-0 -- raftos service call"),),
    ),
    "discovery#Regions": Example(
        "billing",
        after="raftos service update billing --wait; raftos service rm web; raftos service rm billing",
    ),
    "s3": Example("report.pdf", "echo pdf > report.pdf; raftos fs rm -r /docs || true"),
    "secrets": Example(
        "db/password",
        "echo key > server.key",
        changes=(("raftos secret set db", "echo x | raftos secret set db"),),
    ),
    "service-examples": Example(
        '"greeting"', after="retry curl -fs -H 'Host: shop.test' 127.0.0.1:8080; raftos service rm shop"
    ),
    "services": Example("GET /", changes=(("raftos logs", "interrupted GET raftos logs"),)),
    "sessions": Example(
        "tmux-42",
        changes=(
            ("raftos session open", "id=$(raftos session open"),
            ("--idle 30m", "--idle 30m --unenforced)"),
            (
                "raftos session attach 812",
                ATTACH,
            ),
            ("812", "$id"),
        ),
    ),
    "tasks": Example("2028: 2 2 3 13 13"),
    "team": Example(
        "ann",
        after="raftos user ls; raftos user rm ann --yes",
        changes=(
            ("raftos init", "echo a-first-password | raftos user put ann --role user --policy personal"),
        ),
    ),
    "triggers": Example("report"),
    "usage": Example("CORE-H"),
    "volumes": Example("visits"),
    "kv#Watch": Example(
        "watched",
        "repeat sh -c 'raftos kv put config/watched 1; raftos kv put app.yaml 1'",
        changes=(
            ("raftos kv watch config", "interrupted watched raftos kv watch config"),
            ("raftos kv watch app", "interrupted reloaded raftos kv watch app"),
            ("systemctl reload app", "echo reloaded"),
            ("raftos events", "interrupted kv.written raftos events"),
        ),
    ),
    "python": Example("bonjour", "cat > app.py <<'END'", FLASK),
}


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


def script_of(page):
    stem, _, heading = page.partition("#")
    block = first_block(HOWTOS / f"{stem}.md", heading, "sh", "console", "text", "toml", "py")
    script = (
        "\n".join(re.findall(r"^\$ (.*)", block.text, re.MULTILINE))
        if block.language == "console"
        else block.text
    )
    for old, new in EXAMPLES[page].changes:
        assert old in script
        script = script.replace(old, new)
    return script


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


@pytest.fixture
def bucket(cluster: Kubernetes) -> Iterator[str]:
    with s3_bucket(cluster) as variables:
        yield variables


def test_new_release_restores_the_cronjobs_backup_from_s3(cluster: Kubernetes, bucket: str) -> None:
    """The new release is a dependency of another chart, and has a secret of its own."""
    cluster.run("kubectl create secret generic raftos-backup --from-env-file=/dev/stdin", stdin=bucket)
    follow(cluster, None, "raftos kv put greeting hello; echo hidden | raftos secret set kept")
    follow(cluster, None, "head -c 3000000 /dev/urandom > data.bin\nraftos fs put - /data.bin < data.bin")
    follow(cluster, "--from=cronjob", "kubectl wait --for=condition=Complete job/backup-now --timeout=180s")
    values = yaml.safe_load(documented_block("restoreFrom:", "yaml"))
    values |= {"fullnameOverride": "copy", "agents": True, "image": {"repository": REGISTRY}, **PRIVATE_CA}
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
