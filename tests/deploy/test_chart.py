"""The Helm chart's values."""

import json
import re
import shutil
import subprocess

import pytest
import yaml

from raftos.agent.shutdown import EXIT_S
from raftos.agent.supervisor.run import GRACE_S, STORE_S
from raftos.config.env import read_overrides
from raftos.node.hostnames import dns_forms
from tests.deploy import manifests
from tests.deploy.manifests import DEPLOY, chart, container, named, parsed
from tests.deploy.manual import documented_block
from tests.deploy.tools import output, program

CHART = DEPLOY / "helm" / "raftos"
EVERYTHING = (
    *manifests.EVERYTHING,
    "serviceMonitor.enabled=true",
    "prometheusRule.enabled=true",
    "certificate.issuerRef.name=ca",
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


@pytest.mark.parametrize("drain_s", [0, 600])
def test_agents_grace_period_covers_a_checkpoints_upload(drain_s):
    rendered = parsed(chart(f"agents=true,agent.drainSeconds={drain_s}"))
    (agents,) = (each for each in rendered if each["kind"] == "DaemonSet")
    grace_s = agents["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
    assert grace_s >= drain_s + GRACE_S + STORE_S + EXIT_S


@pytest.mark.parametrize(
    "value",
    [
        "replicaCount=5",
        "backup.maxAge=36",
        "certificate.secretName=tls",
        "certificate.names={a.example}",
        "certificate.names={release-name.default.svc},certificate.secretName=tls",
        "certificate.names={a.example},certificate.secretName=tls,service.hosts={a.example}",
        "networkPolicy.egress.extraRules[0].ports[0].port=443",
        "image.tga=1",
        "safeRollout.override=true",
        "unhealthyPodEvictionPolicy=Always",
        "dns.fallbackService.nodePort=30053",
        "agent.tolerate=1",
        "etcd.port=4001",
        "etcd.clientCertificates=true",
        "backup.enabled=true",
        "storage.size=50GB",
        "backup.schedule=daily",
        "image.repository=r/x:1",
        "fullnameOverride=Shop",
        "gateway.rol=user",
        "agent.drainSeconds=-1",
        "coldStorage.after=soon",
        "service.type=Public",
        "service.hosts={https://a.example}",
        "service.nodePort=30001",
        "gateway.service.loadBalancerClass=a,gateway.service.type=NodePort",
        "ingress.enabled=true",
        "networkPolicy.enabled=false,networkPolicy.from[0].ipBlock.cidr=10.0.0.0/8",
        "etcd.port=8600,etcd.enabled=true,dns.enabled=true",
        "restoreFrom.paused=true",
        "restoreFrom.target=/mnt/backup",
        "restoreFrom.target=backup",
        "serviceAccount.create=false",
        "commonLabels.app\\.kubernetes\\.io/instance=shop",
        "livenessProbe.periodSeconds=0",
        "readinessProbe.period=1",
        "topologySpreadConstraints[0].maxSkew=1",
        "initContainers[0].name=a",
        "agent.dataVolume.nfs=a",
        "podLabels.app\\.kubernetes\\.io/name=shop",
        "extraVolumes[0].name=data,extraVolumes[0].emptyDir.medium=Memory",
        "agent.extraVolumeMounts[0].name=a,agent.extraVolumeMounts[0].mountPath=/a,agents=true",
        "extraEnv[0].name=RAFTOS_NAMES,extraEnv[0].value=a,service.hosts={b}",
    ],
)
def test_invalid_value_is_named(value):
    command = (program("helm"), "template", CHART, "--set", value)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert re.split(r"\[|\.app\\|=", value)[0].split(".")[-1] in done.stderr


@pytest.mark.parametrize(
    ("key", "kind"),
    [("", "StatefulSet"), ("agent", "DaemonSet"), ("backup", "CronJob"), ("gateway", "Deployment")],
)
def test_pod_settings_are_rendered(key, kind, tmp_path):
    placement = {
        "nodeSelector": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "p",
        "runtimeClassName": "r",
    }
    variable = {"name": "A", "value": "{{ x }}: #"}
    values = {
        **placement,
        "affinity": {"nodeAffinity": {}},
        "extraEnv": [variable],
        "podLabels": {"team": "a"},
        "initContainers": [{"name": "first", "image": "i"}],
        "serviceAccount": {"annotations": {"role": "r"}},
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
        "resources": {"limits": {"memory": "9Gi"}},
        "podSecurityContext": {"runAsUser": 1000680000, "fsGroup": None},
        "securityContext": {"readOnlyRootFilesystem": False},
    }
    file = tmp_path / "values.json"
    file.write_text(json.dumps({"imagePullSecrets": [{"name": "s"}], **({key: values} if key else values)}))
    objects = parsed(
        output(program("helm"), "template", "raftos", CHART, "-f", file, "--set", ",".join(EVERYTHING))
    )
    (workload,) = (each for each in objects if each["kind"] == kind)
    template = workload["spec"].get("jobTemplate", workload)["spec"]["template"]
    pod = template["spec"]
    assert template["metadata"]["labels"]["team"] == "a"
    assert named(objects, "ServiceAccount", pod["serviceAccountName"])["metadata"]["annotations"] == {
        "role": "r"
    }
    assert "annotations" not in named(objects, "ServiceAccount", "raftos")["metadata"]
    assert pod["volumes"][-1:] == values["extraVolumes"]
    assert pod["initContainers"][:1] == values["initContainers"]
    assert len(pod["initContainers"]) == (2 if key == "backup" else 1)
    assert placement.items() <= pod.items()
    assert "nodeAffinity" in pod["affinity"]
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert pod["securityContext"]["runAsUser"] == 1000680000
    assert "fsGroup" not in pod["securityContext"]
    (main,) = pod["containers"]
    assert main["volumeMounts"][-1:] == values["extraVolumeMounts"]
    assert main["env"][-1] == variable
    assert main["resources"]["limits"] == {"memory": "9Gi"}
    assert main["securityContext"]["readOnlyRootFilesystem"] is False
    assert main["securityContext"]["allowPrivilegeEscalation"] is False


def test_common_labels_are_on_every_object_and_pod_but_in_no_selector():
    objects = parsed(chart(*EVERYTHING, "commonLabels.team=a"))
    for each in objects:
        spec = each.get("spec", {}).get("jobTemplate", each).get("spec", {})
        for labelled in (each, spec.get("template", each)):
            assert labelled["metadata"]["labels"]["team"] == "a", each["kind"]
    assert list(manifests.selectors(objects)) == list(manifests.selectors(parsed(chart(*EVERYTHING))))


def test_probe_settings_replace_only_their_own_defaults():
    plain = container(members())
    changed = container(members("livenessProbe.failureThreshold=30,startupProbe.initialDelaySeconds=9"))
    plain["livenessProbe"]["failureThreshold"] = 30
    plain["startupProbe"]["initialDelaySeconds"] = 9
    assert changed == plain


@pytest.mark.parametrize(
    ("prefix", "kind", "name"), [("", "StatefulSet", "raftos"), ("gateway.", "Deployment", "raftos-gateway")]
)
def test_spread_constraints_select_their_own_pods_by_default(prefix, kind, name):
    zone = {"maxSkew": 2, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}
    rack = zone | {"topologyKey": "rack", "labelSelector": {"matchLabels": {"a": "b"}}}
    text = template("--set-json", f"{prefix}topologySpreadConstraints={json.dumps([zone, rack])}")
    spec = named(parsed(text), kind, name)["spec"]
    own = zone | {"labelSelector": spec["selector"]}
    assert spec["template"]["spec"]["topologySpreadConstraints"] == [own, rack]


def test_documented_gitops_values_keep_the_guard(tmp_path):
    file = tmp_path / "values.yaml"
    file.write_text(documented_block("existingSecret:", "yaml"))
    assert jobs(output(program("helm"), "template", "raftos", CHART, "-f", file)).keys() == {
        "check",
        "revive",
        "tokens",
    }


@pytest.mark.parametrize(("shared", "rule"), [("false", "required"), ("true", "preferred")])
def test_members_need_separate_nodes_unless_shared(shared, rule):
    affinity = members(f"shareMachines={shared}")["spec"]["template"]["spec"]["affinity"]
    assert list(affinity["podAntiAffinity"]) == [f"{rule}DuringSchedulingIgnoredDuringExecution"]


def test_network_policy_admits_clients_to_every_enabled_port():
    clients, _ = named(parsed(chart(*EVERYTHING)), "NetworkPolicy", "raftos")["spec"]["ingress"]
    assert [each["port"] for each in clients["ports"]] == ["api", "etcd", "dns", "dns-tcp"]
    own = {"app.kubernetes.io/name": "raftos", "app.kubernetes.io/instance": "raftos"}
    assert clients["from"] == [{"podSelector": {"matchLabels": own}}, {"ipBlock": {"cidr": "10.0.0.0/8"}}]
    assert "NetworkPolicy" not in {each["kind"] for each in parsed(chart("networkPolicy.enabled=false"))}


def test_documented_outside_names_are_in_the_certificate(tmp_path):
    file = tmp_path / "values.yaml"
    file.write_text(documented_block("ssl-passthrough", "yaml"))
    objects = parsed(output(program("helm"), "template", "raftos", CHART, "-f", file))
    names = {"name": "RAFTOS_NAMES", "value": "raftos.internal.example.com,raftos.example.com"}
    assert names in container(named(objects, "StatefulSet", "raftos"))["env"]
    assert named(objects, "Service", "raftos")["spec"]["type"] == "LoadBalancer"
    assert named(objects, "Ingress", "raftos")["spec"]["rules"][0]["host"] == "raftos.example.com"


@pytest.mark.parametrize("wanted", [False, True])
def test_etcd_client_certificates_are_a_setting(wanted):
    variables = container(members(f"etcd.enabled=true,etcd.clientCertificates={str(wanted).lower()}"))["env"]
    settings = read_overrides({each["name"]: each.get("value", "") for each in variables})
    assert settings.get("etcd_client_certificates", False) is wanted


def test_etcd_services_are_in_the_certificate():
    """Go clients verify the name that they connect to."""
    objects = parsed(chart("etcd.enabled=true"))
    variables = container(named(objects, "StatefulSet", "raftos"))["env"]
    (service,) = (each["value"] for each in variables if each["name"] == "RAFTOS_SERVICE")
    names = set(dns_forms(service.replace("$(POD_NAMESPACE)", "shop"), ""))
    for name in ("raftos", "raftos-members"):
        assert "etcd" in [each["name"] for each in named(objects, "Service", name)["spec"]["ports"]]
        assert {name, f"{name}.shop", f"{name}.shop.svc", f"{name}.shop.svc.cluster.local"} <= names


def test_existing_service_account_is_not_created():
    objects = parsed(chart("serviceAccount.create=false,serviceAccount.name=mine,existingSecret=s"))
    assert named(objects, "StatefulSet", "raftos")["spec"]["template"]["spec"]["serviceAccountName"] == "mine"
    accounts = [each["metadata"]["name"] for each in objects if each["kind"] == "ServiceAccount"]
    assert accounts == ["raftos", "raftos-setup-floor", "raftos-setup-tokens"]


def test_release_without_other_roles_gets_those_for_rollouts_only_on_request():
    for values, count in (("existingSecret=s", 0), ("existingSecret=s,safeRollout.enabled=true", 2)):
        assert sum(each["kind"] == "Role" for each in parsed(chart(values))) == count


def test_rendering_is_repeatable_and_omits_the_cluster_secret():
    first, second = (
        output(program("helm"), "template", "raftos", CHART, "--set", ",".join(EVERYTHING)) for _ in range(2)
    )
    assert first == second
    secrets = [each["metadata"]["name"] for each in parsed(first) if each["kind"] == "Secret"]
    assert secrets == ["raftos-agent-token", "raftos-gateway-token"]


def test_dependency_shares_no_name_with_its_parent(tmp_path):
    parent = tmp_path / "shop"
    output(program("helm"), "create", parent)
    shutil.copytree(CHART, parent / "charts" / "raftos")
    values = ",".join(
        f"raftos.{each}" for each in ",".join((*EVERYTHING, "fullnameOverride=store")).split(",")
    )
    objects = parsed(output(program("helm"), "template", "shop", parent, "--set", values))
    own = [each for each in objects if each["metadata"]["labels"]["app.kubernetes.io/name"] == "raftos"]
    assert own == parsed(chart(*EVERYTHING, "fullnameOverride=store", release="other"))
    assert all(each["metadata"]["name"].startswith("store") for each in own)
    assert len(own) < len(objects)


def test_names_of_the_longest_release_are_valid():
    objects = parsed(chart(*EVERYTHING, release="a" * 52))
    assert max(len(each["metadata"]["name"]) for each in objects if each["kind"] in {"Job", "Service"}) <= 63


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


def test_override_applies_to_one_change():
    def check(*values):
        (job,) = (each for each in parsed(chart(*values)) if "-check-" in each["metadata"]["name"])
        return job

    override = f"safeRollout.override={container(check())['args'][-1]}"
    for change, is_checked in (("replicas=3", False), ("replicas=4", True), ("image.tag=next", True)):
        hooks = check(override, change)["metadata"]["annotations"]["helm.sh/hook"]
        assert ("pre-upgrade" in hooks) is is_checked


def test_every_container_has_requests():
    for each in parsed(chart(*EVERYTHING)):
        spec = each.get("spec", {}).get("jobTemplate", each).get("spec", {})
        if "template" in spec:
            requests = container({"spec": spec})["resources"]["requests"]
            assert requests.keys() == {"cpu", "memory"}
            assert requests["cpu"] in {"100m", "1"}  # A LimitRange that admits the agents admits all pods.


@pytest.mark.parametrize(
    ("values", "offered"),
    [
        ("agent.drainSeconds=5", "memory=1073741824"),
        ("agent.resources.requests.memory=3Gi", "memory=3221225472"),
        ("agent.extraEnv[0].name=RAFTOS_RESOURCES,agent.extraEnv[0].value=gpu=1", "gpu=1,memory=1073741824"),
        ("agent.extraEnv[0].name=RAFTOS_RESOURCES,agent.extraEnv[0].value=memory=5", "memory=5"),
    ],
)
def test_agents_offer_the_memory_that_they_request(values, offered):
    agents = named(parsed(chart("agents=true", values)), "DaemonSet", "raftos-agent")
    found = manifests.environment(agents, {"metadata.namespace": "default", "spec.nodeName": "node"})
    assert found["RAFTOS_RESOURCES"] == offered
    assert len(found) == len(container(agents)["env"])


def test_request_that_covers_only_the_agent_does_not_limit_its_tasks():
    """`helm upgrade --reuse-values` keeps this request, and running services must still find a node."""
    rendered = chart("agents=true", "agent.resources.requests.memory=128Mi")
    agents = named(parsed(rendered), "DaemonSet", "raftos-agent")
    assert "RAFTOS_RESOURCES" not in [each["name"] for each in container(agents)["env"]]


def test_agents_keep_their_own_shared_memory():
    volume = "agent.extraVolumes[0].name=shm,agent.extraVolumes[0].emptyDir.medium=Memory"
    mount = "agent.extraVolumeMounts[0].name=shm,agent.extraVolumeMounts[0].mountPath=/dev/shm"
    agent = container(named(parsed(chart("agents=true", volume, mount)), "DaemonSet", "raftos-agent"))
    assert [each["name"] for each in agent["volumeMounts"] if "shm" in each["mountPath"]] == ["shm"]


def jobs(text):
    return {container(each)["args"][0]: each for each in parsed(text) if each["kind"] == "Job"}


def template(*options):
    return output(
        program("helm"), "template", "raftos", CHART, "--set", ",".join(manifests.EVERYTHING), *options
    )


def test_anti_affinity_of_members_exempts_the_jobs():
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    labels = {"app.kubernetes.io/name": "raftos"}
    term = {"topologyKey": "zone", "labelSelector": {"matchLabels": labels}}
    text = template("--set-json", f"affinity.podAntiAffinity.{required}={json.dumps([term])}")
    pod = named(parsed(text), "StatefulSet", "raftos")["spec"]["template"]
    selector = pod["spec"]["affinity"]["podAntiAffinity"][required][0]["labelSelector"]
    (exempt,) = selector["matchExpressions"]
    assert selector["matchLabels"] == labels
    assert exempt["operator"] == "NotIn"
    assert pod["metadata"]["labels"][exempt["key"]] not in exempt["values"]
    for job in jobs(text).values():
        assert job["spec"]["template"]["metadata"]["labels"][exempt["key"]] in exempt["values"]


def test_rendered_objects_fit_any_namespace():
    assert template("-n", "shop") == template()


def test_another_image_renames_every_job():
    text = template("--set", "image.tag=next")
    before, after = ({job["metadata"]["name"] for job in jobs(each).values()} for each in (template(), text))
    assert not before & after
    job, role = jobs(text)["secret"], named(parsed(text), "Role", "raftos-setup-secret")
    assert container(job)["args"][-1:] == role["rules"][-1]["resourceNames"] == [job["metadata"]["name"]]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("replicas=3", {"floor"}),
        ("replicas=0", set()),
        ("safeRollout.enabled=false", set()),
        ("safeRollout.enabled=true", {"check", "revive"}),
    ],
)
@pytest.mark.parametrize("is_upgrade", ["true", "false"], ids=["helm-upgrade", "argo-cd"])
def test_upgrade_without_roles_still_checks_the_floor(values, expected, is_upgrade):
    options = (f"--is-upgrade={is_upgrade}", "--set", f"existingSecret=own,{values}")
    text = output(program("helm"), "template", "raftos", CHART, *options)
    assert jobs(text).keys() - {"tokens"} == expected
    assert ("kind: Role" in text) == ("check" in expected)


def test_jobs_of_an_upgrade_expire():
    for job in jobs(template("--is-upgrade")).values():
        is_hook = "helm.sh/hook" in job["metadata"]["annotations"]
        assert job["spec"]["ttlSecondsAfterFinished"] == (600 if is_hook else 86_400)
    assert "ttlSecondsAfterFinished" not in jobs(template())["revive"]["spec"]


def test_charts_version_alone_restarts_no_member(tmp_path):
    file = shutil.copytree(CHART, tmp_path / "raftos") / "Chart.yaml"

    def pod(version):
        file.write_text(json.dumps(yaml.safe_load(file.read_text()) | {"version": version}))
        objects = parsed(output(program("helm"), "template", "raftos", file.parent))
        return named(objects, "StatefulSet", "raftos")["spec"]["template"]

    assert pod("1.0.0+aaa") == pod("1.0.1+bbb")


@pytest.mark.parametrize(("given", "expected"), [(0, None), (60, 60), ("null", 21600)])
def test_backup_job_may_have_no_deadline(given, expected):
    values = f"backup.enabled=true,backup.existingClaim=claim,backup.activeDeadlineSeconds={given}"
    job = named(parsed(chart(values)), "CronJob", "raftos-backup")["spec"]["jobTemplate"]["spec"]
    assert job.get("activeDeadlineSeconds") == expected
