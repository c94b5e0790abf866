"""Checks that the parts of the manifests are consistent, which `kubernetes-validate` does not.

The base is always checked; overlays and the chart only if `kubectl` and `helm` are installed (`tox -e
deploy`).
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.manifests import (
    EVERYTHING,
    Object,
    base,
    chart,
    container,
    environment,
    named,
    parsed,
    rendered,
    selectors,
)
from tests.deploy.tools import output, program

VERSIONS = ("1.33", "1.36")
SOURCES: dict[str, Callable[[], list[Object]]] = {
    "base": base,
    "dev": lambda: parsed(rendered("overlays/dev")),
    "production": lambda: parsed(rendered("overlays/production")),
    "agents": lambda: parsed(rendered("agents")),
    "chart": lambda: parsed(chart("agents=true", "dns.enabled=true", release="shop")),
}
WORKLOADS = {"StatefulSet", "DaemonSet"}


@pytest.fixture(params=SOURCES)
def objects(request: pytest.FixtureRequest) -> list[Object]:
    return SOURCES[request.param]()


def workloads(objects: list[Object]) -> list[Object]:
    return [each for each in objects if each["kind"] in WORKLOADS]


def members(objects: list[Object]) -> Object:
    return next(each for each in objects if each["kind"] == "StatefulSet")


WITH_MEMBERS = pytest.mark.parametrize("objects", sorted(SOURCES.keys() - {"agents"}), indirect=True)


def test_each_selector_matches_exactly_one_workload(objects: list[Object]) -> None:
    """A service that also selected agents would send client requests to them."""
    pods = [each["spec"]["template"]["metadata"]["labels"] for each in workloads(objects)]
    for place, labels in selectors(objects):
        assert sum(labels.items() <= pod.items() for pod in pods) == 1, place


def test_every_named_port_exists(objects: list[Object]) -> None:
    """Kubernetes accepts any port name, and a service with a wrong one routes nothing."""
    for workload in workloads(objects):
        ports_defined = {port["name"] for port in container(workload).get("ports", [])}
        probes = [value for key, value in container(workload).items() if key.endswith("Probe")]
        assert {probe["httpGet"]["port"] for probe in probes if "exec" not in probe} <= ports_defined
        if workload["kind"] == "StatefulSet":
            services = [each["spec"]["ports"] for each in objects if each["kind"] == "Service"]
            assert {port["targetPort"] for ports in services for port in ports} <= ports_defined
            policies = [each["spec"]["ingress"] for each in objects if each["kind"] == "NetworkPolicy"]
            rules = [rule for ingress in policies for rule in ingress]
            assert {port["port"] for rule in rules for port in rule["ports"]} <= ports_defined


@WITH_MEMBERS
def test_the_seeds_are_the_first_replicas(objects: list[Object]) -> None:
    """Each pod is among the seeds, under the name that the headless service gives it."""
    workload = members(objects)
    name, service = workload["metadata"]["name"], workload["spec"]["serviceName"]
    headless = named(objects, "Service", service)["spec"]
    assert headless["clusterIP"] == "None"
    assert headless["publishNotReadyAddresses"] is True
    pods = []
    for number in range(workload["spec"]["replicas"]):
        fields = {"metadata.name": f"{name}-{number}", "metadata.namespace": "here", "metadata.uid": "1"}
        pods.append(environment(workload, fields))
    advertised = [pod["RAFTOS_ADVERTISE"] for pod in pods]
    assert advertised == [f"{name}-{number}.{service}.here.svc" for number in range(len(pods))]
    assert {pod["RAFTOS_SEEDS"] for pod in pods} == {",".join(advertised)}
    assert {pod["RAFTOS_SERVICE"] for pod in pods} == {f"{service}.here.svc"}


@WITH_MEMBERS
def test_members_run_no_tasks_and_keep_their_volumes(objects: list[Object]) -> None:
    workload = members(objects)
    assert {"name": "RAFTOS_TASKS", "value": "false"} in container(workload)["env"]
    kept = workload["spec"]["persistentVolumeClaimRetentionPolicy"]
    assert kept == {"whenDeleted": "Retain", "whenScaled": "Retain"}


def test_manifests_contain_no_secret_and_use_this_versions_image(objects: list[Object]) -> None:
    others = [each for each in objects if each["metadata"]["name"] != "shop-setup-tokens"]
    assert not [each for each in others if each.keys() & {"data", "stringData"}]
    assert {container(each)["image"] for each in workloads(objects)} <= {
        f"raftos:{version('raftos-cluster')}"
    }


@pytest.mark.parametrize("kubernetes", VERSIONS)
def test_manifests_pass_strict_schema_validation(kubernetes: str, tmp_path: Path) -> None:
    """The manifests are validated against both an older and a newer Kubernetes version."""
    validator = program("kubernetes-validate")
    texts = {name: rendered(f"overlays/{name}") for name in ("dev", "production")}
    texts |= {name: rendered(name) for name in ("agents", "backup")}
    for name, text in {**texts, "chart": chart(*EVERYTHING)}.items():
        file = tmp_path / f"{name}.yaml"
        file.write_text(text)
        output(validator, "--strict", "-k", kubernetes, file)


def test_chart_renders_the_same_objects_as_the_overlays() -> None:
    """Test results for either one therefore apply to the other."""
    secrets = "existingSecret=raftos,agent.existingSecret=raftos-agent"
    for agents, more in (("false", ""), ("true", rendered("agents"))):
        objects = parsed(chart(secrets, f"safeRollout.enabled=false,agents={agents}"))
        objects = [each for each in objects if "-setup-tokens" not in each["metadata"]["name"]]
        assert list(members(objects)["spec"]["template"]["metadata"].pop("annotations")) == [
            "checksum/raftos"
        ]
        assert objects == parsed(f"{rendered('overlays/production')}---\n{more}")


def test_backups_maximum_age_follows_their_schedule() -> None:
    objects = parsed(rendered("backup"))
    schedule = named(objects, "CronJob", "raftos-backup")["spec"]["schedule"]
    job = container(named(objects, "Job", "raftos-backup-maxage"))
    assert job["args"] == ["maxage", "--schedule", schedule]
    assert job["image"] == f"raftos:{version('raftos-cluster')}"


@pytest.mark.parametrize(("replicas", "seeds"), [(0, 1), (1, 1), (3, 3), (5, 3)])
def test_scaling_the_chart_up_keeps_its_seeds(replicas: int, seeds: int) -> None:
    """Changing the seeds would restart every member, and bootstrap with a different number of voters."""
    workload: Any = members(parsed(chart(f"replicas={replicas}")))
    assert workload["spec"]["replicas"] == replicas
    listed = environment(
        workload, dict.fromkeys(("metadata.name", "metadata.namespace", "metadata.uid"), "x")
    )
    assert len(listed["RAFTOS_SEEDS"].split(",")) == seeds


def test_agents_of_different_clusters_use_separate_directories() -> None:
    """A node has one agent identity per cluster, and an agent cannot start in another's directory."""
    for objects in (SOURCES["agents"](), SOURCES["chart"]()):
        agents = next(each for each in objects if each["kind"] == "DaemonSet")
        mounts = container(agents)["volumeMounts"]
        own = f"$(POD_NAMESPACE)/{agents['metadata']['name'].removesuffix('-agent')}"
        assert [each["subPathExpr"] for each in mounts if each["name"] == "data"] == [own, f"{own}/tmp"]  # noqa: S108
