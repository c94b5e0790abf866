"""The Helm chart's values."""

import json
import shutil
import subprocess

import pytest
import yaml

from tests.deploy.manifests import DEPLOY, chart, container, named, parsed
from tests.deploy.tools import output, program

CHART = DEPLOY / "helm" / "raftos"
EVERYTHING = (
    "agents=true",
    "etcd.enabled=true",
    "serviceMonitor.enabled=true",
    "backup.enabled=true",
    "backup.target=s3://b/c",
)


def members(*values):
    return named(parsed(chart(*values)), "StatefulSet", "raftos")


@pytest.mark.parametrize(
    ("values", "image"),
    [
        ("image=r:5000/x:1", "r:5000/x:1"),
        ("image.tag=20260101", "raftos:20260101"),
        ("image.repository=r/x,image.tag=1.10,image.digest=sha256:ab", "r/x:1.10@sha256:ab"),
    ],
)
def test_image_is_a_string_or_a_map(values, image):
    assert container(members(values))["image"] == image


@pytest.mark.parametrize(
    ("values", "image"),
    [
        ("image=r:5000/x:1,agent.image.pullPolicy=Always", "r:5000/x:1"),
        ("image=r:5000/x:1@sha256:ab,agent.image.tag=gpu", "r:5000/x:gpu"),
        ("image.tag=v1,image.digest=sha256:ab,agent.image.pullPolicy=Always", "raftos:v1@sha256:ab"),
        ("image.tag=v1,image.digest=sha256:ab,agent.image.repository=gpu", "gpu:v1"),
    ],
)
def test_agent_image_inherits_what_it_does_not_set(values, image):
    (agents,) = (each for each in parsed(chart(f"agents=true,{values}")) if each["kind"] == "DaemonSet")
    assert container(agents)["image"] == image


@pytest.mark.parametrize(
    "value",
    [
        "replicaCount=5",
        "image.tga=1",
        "agent.tolerate=1",
        "etcd.port=4001",
        "backup.enabled=true",
        "storage.size=50GB",
        "backup.schedule=daily",
        "image.repository=r/x:1",
    ],
)
def test_invalid_value_is_named(value):
    command = (program("helm"), "template", CHART, "--set", value)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert value.partition("=")[0].split(".")[-1] in done.stderr


@pytest.mark.parametrize(
    ("key", "kind"), [("", "StatefulSet"), ("agent", "DaemonSet"), ("backup", "CronJob")]
)
def test_pod_settings_are_rendered(key, kind, tmp_path):
    placement = {
        "nodeSelector": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "p",
    }
    variable = {"name": "A", "value": "{{ x }}: #"}
    values = {
        **placement,
        "affinity": {"nodeAffinity": {}},
        "extraEnv": [variable],
        "resources": {"limits": {"memory": "9Gi"}},
        "podSecurityContext": {"runAsUser": 1000680000, "fsGroup": None},
        "securityContext": {"readOnlyRootFilesystem": False},
    }
    file = tmp_path / "values.json"
    file.write_text(json.dumps({"imagePullSecrets": [{"name": "s"}], **({key: values} if key else values)}))
    objects = parsed(output(program("helm"), "template", CHART, "-f", file, "--set", ",".join(EVERYTHING)))
    (workload,) = (each for each in objects if each["kind"] == kind)
    pod = workload["spec"].get("jobTemplate", workload)["spec"]["template"]["spec"]
    assert placement.items() <= pod.items()
    assert "nodeAffinity" in pod["affinity"]
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert pod["securityContext"]["runAsUser"] == 1000680000
    assert "fsGroup" not in pod["securityContext"]
    (main,) = pod["containers"]
    assert main["env"][-1] == variable
    assert main["resources"]["limits"] == {"memory": "9Gi"}
    assert main["securityContext"]["readOnlyRootFilesystem"] is False
    assert main["securityContext"]["allowPrivilegeEscalation"] is False


@pytest.mark.parametrize(("shared", "rule"), [("false", "required"), ("true", "preferred")])
def test_members_need_separate_nodes_unless_shared(shared, rule):
    affinity = members(f"shareMachines={shared}")["spec"]["template"]["spec"]["affinity"]
    assert list(affinity["podAntiAffinity"]) == [f"{rule}DuringSchedulingIgnoredDuringExecution"]


def test_network_policy_admits_etcd_clients():
    policy = named(parsed(chart(*EVERYTHING)), "NetworkPolicy", "raftos")
    assert {"ports": [{"port": "api"}, {"port": "etcd"}]} in policy["spec"]["ingress"]


def test_released_values_are_enough(tmp_path):
    """`helm upgrade --reuse-values` replaces values.yaml with that of the installed chart."""
    file = shutil.copytree(CHART, tmp_path / "raftos") / "values.yaml"
    values = yaml.safe_load(file.read_text())
    file.write_text(
        json.dumps(
            {key: values[key] for key in ("replicas", "storage", "resources", "shareMachines", "agents")}
        )
    )
    reused = output(program("helm"), "template", "raftos", file.parent, "--set", ",".join(EVERYTHING))
    assert parsed(reused) == parsed(chart(*EVERYTHING))
