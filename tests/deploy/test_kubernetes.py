"""Runs the procedures of `docs/operations/` verbatim on a real Kubernetes cluster (`kubernetes.py`).

A client writes continuously. It must see no errors, and no acknowledged write may be lost.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.deploy import tools
from tests.deploy.containers import ROOT
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import (
    AGENTS_READY,
    ALIAS,
    MEMBERS,
    READY,
    REGISTRY,
    SMALL,
    VERSIONS,
    background,
    documented_block,
    follow,
    listens,
    logged_in,
    nodes,
    on_workstation,
    writing,
)
from tests.deploy.recipe import on_terminal
from tests.deploy.statefulset import Writers

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
RELEASE = "14b60f5"
UPGRADE = "safeRollout.enabled=true --set"


@pytest.fixture(scope="module")
def machines(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Kubernetes]:
    """Three Kubernetes nodes that have the image."""
    with nodes(tmp_path_factory.mktemp("kubernetes"), request.config.cache.mkdir("debian")) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(machines: Kubernetes) -> Kubernetes:
    """Members installed with kustomize, as documented."""
    follow(machines, "kubectl create namespace raftos")
    return machines


@pytest.fixture
def empty(machines: Kubernetes) -> Iterator[Kubernetes]:
    """The current namespace is `shop`, and holds only a cluster secret."""
    before = machines.kubeconfig.read_text()
    machines.run("kubectl create namespace shop\nkubectl config set-context --current --namespace shop")
    machines.run("kubectl create secret generic raftos --from-literal=secret=$(openssl rand -hex 32)")
    yield machines
    print(machines.tried("kubectl get pods -o wide; kubectl logs --all-containers -l job-name").stdout)
    machines.run("kubectl delete namespace shop --timeout=120s")
    machines.kubeconfig.write_text(before)


@pytest.fixture
def writers(cluster: Kubernetes) -> Iterator[Writers]:
    with writing(cluster) as found:
        yield found


def test_power_failure_of_the_leaders_node(cluster: Kubernetes, writers: Writers) -> None:
    """Writes continue, and the member returns once its node is restarted."""
    hosts = cluster.run(f"kubectl get pods -l {MEMBERS} -o 'jsonpath={{.items[*].spec.nodeName}}'").split()
    assert len(set(hosts)) == 3, "this test must run before the one that removes the anti-affinity"
    here = cluster.run("kubectl get pod writers -o jsonpath={.spec.nodeName}")
    elsewhere = f"kubectl get pods -o name -l {MEMBERS} --field-selector=spec.nodeName!={here}"
    leader = cluster.run(elsewhere).split()[0].removeprefix("pod/")
    follow(cluster, None, f"raftos leader transfer {leader}")
    machine = cluster.run(f"kubectl get pod {leader} -o jsonpath={{.spec.nodeName}}")
    cluster.pull_plug(machine)
    cluster.wait(f"kubectl wait --for=condition=Ready=false pod/{leader} --timeout=60s")
    cluster.start_machine(machine)
    follow(cluster, None, READY)


def test_maintenance_procedures_fail_no_writes(cluster: Kubernetes, writers: Writers) -> None:
    """Adds agents, upgrades, scales up and down, and replaces a lost volume."""
    follow(cluster, "apply -k deploy/kubernetes/agents", AGENTS_READY)
    assert follow(cluster, None, "raftos task submit --wait -- whoami").startswith("raftos-")
    follow(cluster, '"affinity": null', READY)  # Five members will share three nodes.
    follow(cluster, "kubectl set image")
    follow(cluster, None, f"kubectl scale statefulset raftos --replicas=5\n{READY}")
    follow(cluster, "node remove raftos-4")
    follow(cluster, "kubectl delete pvc data-raftos-1", READY)
    cluster.wait(f"{ALIAS}\nraftos status --check")


def test_guide_ends_with_a_users_key_and_task(cluster: Kubernetes) -> None:
    if cluster.tried("kubectl get daemonset raftos-agent").returncode:
        follow(cluster, "apply -k deploy/kubernetes/agents", AGENTS_READY)
    script = on_workstation(cluster, documented_block("hello from an agent"), "ann")
    with background(cluster, "kubectl port-forward service/raftos 4001", listens(4001)):
        shown = on_terminal(cluster.inside("bash", "-ec", script), env=cluster.environment)
    assert "hello from an agent" in shown
    assert follow(cluster, None, "raftos kv get ann/greeting") == "hello\n"


def from_workstation(cluster: Kubernetes, commands: str) -> str:
    """Run commands with the locally installed raftos, through a forwarded port."""
    with logged_in(cluster):
        script = f"cd {cluster.folder}\n{commands.replace('/mnt/backup', 'backup')}"
        return cluster.run(on_workstation(cluster, script))


def test_chart_upgrade_keeps_members_that_share_a_node(empty: Kubernetes) -> None:
    """Local volumes bind two members of the released chart to one node."""
    released = empty.folder / "released"
    released.mkdir()
    empty.run(f"git archive {RELEASE}:deploy/helm/raftos | tar -x -C {released}", ROOT)
    empty.run("kubectl taint node m3 reserved:NoSchedule\nkubectl label node m3 kubernetes.io/hostname-")
    try:
        empty.run(f"helm install raftos {released} --set image={VERSIONS[0]},{SMALL}\n{READY}")
    finally:
        empty.run(
            "kubectl taint node m3 reserved-\nkubectl label --overwrite node m3 kubernetes.io/hostname=m3"
        )
    follow(empty, None, "raftos kv put greeting hello")
    assert "WARNING" in follow(empty, UPGRADE, READY)
    assert follow(empty, None, "raftos kv get greeting") == "hello\n"


def test_chart_serves_tls_and_restores_a_backup(empty: Kubernetes) -> None:
    values = f"{SMALL},etcd.enabled=true,backup.enabled=true,backup.existingClaim=backups"
    values += ",extraEnv[0].name=RAFTOS_NAMES,extraEnv[0].value=raftos.example"
    follow(
        empty,
        None,
        f"helm install raftos deploy/helm/raftos --set 'image.repository={REGISTRY},{values}'\n{READY}",
    )
    assert "requiredDuring" in follow(empty, None, documented_block(UPGRADE).strip() + " --dry-run=server")
    check_certificates(empty)
    check_backup_and_restore(empty)
    check_backup_job(empty)


def check_certificates(cluster: Kubernetes) -> None:
    """Run curl in a node's network, where service addresses are routed."""
    follow(cluster, None, "raftos token ca > ca.pem")
    service = cluster.run("kubectl get service raftos -o jsonpath={.spec.clusterIP}")
    pod = cluster.run("kubectl get pod raftos-0 -o jsonpath={.status.podIP}")

    def curl(name: str, address: str, port: int = 4001, path: str = "readyz") -> int:
        options = f"--fail --noproxy '*' --max-time 10 --cacert ca.pem --resolve {name}:{port}:{address}"
        command = f"{cluster.on_node('m1')} curl {options} https://{name}:{port}/{path}"
        return cluster.tried(command, cluster.folder).returncode

    for name, address in (("raftos", service), ("raftos-members", pod), ("raftos-0.raftos-members", pod)):
        for suffix in ("", ".shop", ".shop.svc", ".shop.svc.cluster.local"):
            assert curl(name + suffix, address) == 0, name + suffix
    assert curl("raftos.example", service) == 0
    assert curl("raftos.shop.svc", service, 2379, "version") == 0
    assert curl("raftos.other.svc", service) == 60  # The certificate does not match.


def check_backup_job(cluster: Kubernetes) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}
    )
    follow(cluster, "--from=cronjob", "kubectl wait --for=condition=Complete job/backup-now --timeout=60s")
    (marker,) = cluster.folder.glob("m*/volumes/*/raftos/raftos-backup.json")
    tools.output(tools.program("raftos"), "backup", "verify", marker.parent)
    assert sum(pack.stat().st_size for pack in marker.parent.glob("packs/*")) > 9_000_000


def check_backup_and_restore(cluster: Kubernetes) -> None:
    follow(cluster, None, "raftos kv put greeting hello")
    follow(cluster, None, "head -c 9000000 /dev/urandom > data.bin\nraftos fs put - /data.bin < data.bin")
    from_workstation(
        cluster, documented_block("command raftos backup create") + "\n" + documented_block("--state-file")
    )
    opened = documented_block("kubectl cp backup.snapshot")
    stopped = opened.splitlines()[0]
    follow(cluster, None, f"{stopped}\nkubectl delete pvc -l app.kubernetes.io/name=raftos")
    follow(cluster, None, f"kubectl scale statefulset raftos --replicas=3\n{READY}")
    assert cluster.tried(f"{ALIAS}\nraftos kv get greeting").returncode != 0
    for number in range(3):
        follow(
            cluster,
            None,
            opened.replace("raftos-0", f"raftos-{number}"),
            stdin=documented_block("member.begun"),
        )
        opened = opened[opened.index("until") :]
    follow(cluster, '"command": null', READY)
    from_workstation(cluster, documented_block("--contents-only && rm"))
    assert follow(cluster, None, "raftos kv get greeting") == "hello\n"
    follow(cluster, None, "raftos fs fsck\nraftos fs cat /data.bin | cmp - data.bin")
