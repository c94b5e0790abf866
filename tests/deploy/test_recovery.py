"""A Helm release on one Kubernetes node survives wrong upgrades, damaged volumes and a new secret."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftos_cli.dev.faults import flip_journal_bit, zero_first_page
from tests.deploy import tools
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import (
    AGENTS_READY,
    ALIAS,
    DIAGNOSIS,
    MEMBERS,
    READY,
    VERSIONS,
    documented_block,
    down,
    follow,
    home,
    nodes,
    writing,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
UPGRADE = "helm upgrade raftos deploy/helm/raftos --reuse-values"
HEALTHY = f"{ALIAS}\n{READY}\nraftos status --check-members"
SPEC = "kubectl get statefulset raftos -o jsonpath={.spec}"
NO_QUORUM = f"kubectl wait --for=condition=Ready=false pod -l {MEMBERS}"
BLOCKED = "none may stop now: .*raftos-0"
VALUES = """
dns: {enabled: true}
extraEnv: [{name: RAFTOS_SCAN_INTERVAL_MS, value: "10000"}]
"""
INSTALL_DEFAULTS = """
kubectl create namespace raftos && kubectl config set-context --current --namespace raftos
kubectl create quota requests --hard=requests.cpu=8,requests.memory=16Gi
helm install raftos deploy/helm/raftos
"""
WAITING_JOB = (
    "echo begun; until [ -e /tmp/rotated ]; do sleep 1; done; echo ended | tee $RAFTOS_OUTPUT/result"
)
CANARY = "canary-0" * 4000
"""Long enough for database pages of its own, which later writes leave alone."""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Kubernetes]:
    with nodes(tmp_path_factory.mktemp("recovery"), request.config.cache.mkdir("debian"), count=1) as made:
        yield made
        print(made.tried(DIAGNOSIS).stdout)


@pytest.fixture(scope="module")
def cluster(machine: Kubernetes) -> Kubernetes:
    """Installed under a quota with the defaults, which need three nodes, and then corrected."""
    follow(machine, None, INSTALL_DEFAULTS)
    phases = f"kubectl get pods -l {MEMBERS} -o jsonpath={{..phase}} | xargs -n1 | sort | xargs"
    machine.wait(f"{phases} | grep -x 'Pending Pending Running'")
    _build, _load, install = documented_block("values-dev.yaml").splitlines()
    follow(machine, None, f"{install} -f -", stdin=VALUES)
    machine.run("kubectl delete quota requests")
    follow(machine, None, f"raftos kv put greeting hello\nraftos kv put canary {CANARY}")
    return machine


def rejected(cluster: Kubernetes, command: str) -> str:
    before = cluster.run(SPEC)
    done = cluster.tried(command, cluster.folder)
    assert done.returncode != 0
    assert cluster.run(SPEC) == before
    return done.stderr


def check_works(cluster: Kubernetes) -> None:
    cluster.wait(HEALTHY, 300)
    assert follow(cluster, None, "raftos kv put other 1 >&2\nraftos kv get greeting") == "hello\n"


def test_corrected_install_runs_tasks_with_git_and_shared_memory(cluster: Kubernetes) -> None:
    check_works(cluster)
    script = "git init -q . && fallocate -l 100M /dev/shm/a && rm /dev/shm/a && stat -c %a /dev/shm"
    assert follow(cluster, None, f"raftos task submit --wait -- sh -c '{script}'") == "1777\n"


def test_secret_is_rotated_under_a_running_job(cluster: Kubernetes) -> None:
    check_works(cluster)
    old_token = follow(cluster, None, "raftos token show").strip()
    cluster.run("kubectl exec -i raftos-0 -- tee /tmp/job.sh", stdin=WAITING_JOB)
    submit = "raftos run /tmp/job.sh --cpu 0.1 --detach --keep-logs -o name"
    job = cluster.run(f"kubectl exec raftos-0 -- {submit}").strip()
    cluster.wait(f"{ALIAS}\nraftos task logs {job} | grep begun")
    follow(cluster, "old=$(kubectl get secret raftos")
    assert follow(cluster, None, f"raftos task logs {job}") == "begun\n"
    cluster.run("kubectl exec daemonset/raftos-agent -- touch /tmp/rotated")
    follow(cluster, None, f"raftos task wait {job}")
    assert follow(cluster, None, f"raftos fs cat '/.jobs/*/runs/{job}/{job}/1/output/result'") == "ended\n"

    new_pin = follow(cluster, None, "raftos token show").split("_")[1]
    repinned = old_token.replace(old_token.split("_")[1], new_pin)
    assert (
        cluster.tried(f"kubectl exec raftos-0 -- env RAFTOS_TOKEN={repinned} raftos whoami").returncode == 6
    )
    follow(cluster, None, f"{UPGRADE} --wait --wait-for-jobs")
    cluster.run(f"kubectl rollout restart daemonset raftos-agent\n{AGENTS_READY}")
    assert follow(cluster, None, f"raftos task logs {job}") == "begun\nended\n"
    follow(cluster, None, "raftos task submit --wait -- true")


def test_upgrade_with_a_member_down_is_rejected(cluster: Kubernetes) -> None:
    with down(cluster, "raftos-0"):
        assert re.search(BLOCKED, rejected(cluster, f"{UPGRADE} --set image={VERSIONS[1]}"))
        rejected(cluster, f"{UPGRADE} --timeout 15s --set image.tag=missing,image.pullPolicy=Never")
        follow(cluster, None, f"{UPGRADE} --set unhealthyPodEvictionPolicy=AlwaysAllow")  # Restarts nothing.
        deployed = json.loads(cluster.run("helm status raftos -o json"))["version"]
        assert re.search(BLOCKED, rejected(cluster, f"helm rollback raftos {deployed - 2}"))
        cluster.run(f"helm rollback raftos {deployed}")  # Otherwise the next upgrade would be blocked.
        cluster.run("kubectl exec raftos-2 -- raftos kv put other 2")
    check_works(cluster)


def test_rollback_ends_a_stuck_rollout(cluster: Kubernetes) -> None:
    revision = json.loads(cluster.run("helm status raftos -o json"))["version"]
    follow(cluster, None, f"{UPGRADE} --set resources.limits.example\\\\.com/none=1")
    cluster.wait("kubectl get pod raftos-2 -o jsonpath={..reason} | grep Unschedulable")
    follow(cluster, None, f"{UPGRADE} --set podLabels.attempt=second")  # It might be the repair.
    cluster.run("kubectl exec raftos-0 -- raftos kv put other 3")
    cluster.run(f"helm rollback raftos {revision} --wait")
    check_works(cluster)


def test_forced_scale_down_serves_stale_reads_until_it_is_rolled_back(cluster: Kubernetes) -> None:
    token = follow(
        cluster, None, "raftos token create --role user --policy unrestricted --name reader"
    ).strip()
    with down(cluster, "raftos-0"):
        error = rejected(cluster, f"{UPGRADE} --set replicas=1")
    assert "raftos-2 is still a member" in error
    check_works(cluster)
    revision = json.loads(cluster.run("helm status raftos -o json"))["version"] - 1
    override = re.findall(r"safeRollout.override=[\w-]+", error)[0]
    follow(cluster, None, f"{UPGRADE} --set replicas=1,{override}")
    cluster.wait(f"kubectl wait --for=delete pod/raftos-1 pod/raftos-2\n{NO_QUORUM}")
    address = cluster.run("kubectl get service raftos-dns-all -o jsonpath={.spec.clusterIP}")
    dig = tools.program("dig", "bind9-dnsutils")
    cluster.wait(f"{cluster.on_node('m1')} {dig} @{address} none.service.raftos | grep NXDOMAIN")
    client = f"kubectl exec daemonset/raftos-agent -- env -u RAFTOS_TOKEN_FILE RAFTOS_TOKEN={token} raftos"
    cluster.wait(f"{client} kv get greeting --stale --endpoint https://raftos-members:4001 | grep -x hello")
    cluster.run(f"helm rollback raftos {revision} --wait")
    check_works(cluster)


def change_canary(data: Path) -> None:
    (path,) = data.glob("state/state*.sqlite3")
    with path.open("r+b") as file:
        found = list(re.finditer(b"canary-0", file.read()))
        assert found
        for each in found:
            os.pwrite(file.fileno(), b"canary-1", each.start())


def test_damaged_volumes_are_repaired_under_load(cluster: Kubernetes) -> None:
    """One member is damaged while it runs, and two as they crash."""
    submit = "raftos task submit -o name --cpu 0.1 -- sh -c 'until test -e /tmp/end; do sleep 1; done'"
    tasks = follow(cluster, None, f"{submit}\n{submit}").split()
    for task in tasks:
        cluster.wait(f'{ALIAS}\nraftos task show {task} -o json | grep \'"state": *"running"\'')
    with writing(cluster, "--mixed"):
        for number, damage in enumerate((flip_journal_bit, change_canary, zero_first_page)):
            pod = f"raftos-{number}"
            directory = home(cluster, pod)
            assert not list(directory.glob("data/damaged/*"))
            if damage is change_canary:
                damage(directory / "data")
            else:
                daemon = cluster.run(f"kubectl exec {pod} -- cat /proc/1/task/1/children").split()[0]
                cluster.run(f"kubectl exec {pod} -- sh -c 'kill -STOP {daemon}'")
                damage(directory / "data")
                cluster.tried(f"kubectl exec {pod} -- sh -c 'kill -KILL {daemon}'")
            cluster.wait(f"ls -d {directory}/data/damaged/*", 240)
            cluster.wait(f"kubectl exec {pod} -- healthy /readyz\n{HEALTHY}", 240)
    cluster.run("kubectl exec daemonset/raftos-agent -- touch /tmp/end")
    for task in tasks:
        shown = json.loads(
            follow(cluster, None, f"raftos task wait {task} >&2\nraftos task show {task} -o json")
        )
        assert shown["state"] == "succeeded"
        assert shown["attempt"] == 1
    cluster.wait(f"{ALIAS}\nraftos status --check\nraftos fs fsck --deep")
    check_equal(cluster)


def check_equal(cluster: Kubernetes) -> None:
    reads = {"kv ls": CANARY, "chat history writers": '"sequence"', "fs ls /writers": '"file"'}
    for read, expected in reads.items():
        own = "-o json --stale --endpoint https://raftos-{}.raftos-members:4001"
        (value,) = {follow(cluster, None, f"raftos {read} {own.format(number)}") for number in range(3)}
        assert expected in value
    for _ in range(20):
        members = json.loads(follow(cluster, None, "raftos status -o json"))["nodes"]
        hashes = [each["state_hash"] for each in members if each["role"] in {"leader", "follower"}]
        if hashes == hashes[:1] * 3:
            return
    pytest.fail(f"not three equal members: {members}")


def test_pause_and_interrupted_scale_down_need_no_override(cluster: Kubernetes) -> None:
    follow(cluster, None, f"{UPGRADE} --set replicas=0")
    cluster.wait(f'test -z "$(kubectl get pods -o name -l {MEMBERS})"')
    follow(cluster, None, f"{UPGRADE} --set replicas=3")
    check_works(cluster)
    cluster.run("kubectl exec raftos-0 -- raftos node remove raftos-2 --yes")
    follow(cluster, None, f"{UPGRADE} --wait --set replicas=1")
    check_works(cluster)
