"""The chart's optional objects, and that released values get none of them."""

import json
import re
import shutil
from contextlib import nullcontext

import pytest
import yaml

from raftos.config.env import read_overrides
from raftos.levels import VERSION
from tests.deploy.containers import LAST_RELEASE, RELEASES, ROOT
from tests.deploy.manifests import DEPLOY, EVERYTHING, chart, container, named, parsed
from tests.deploy.manual import documented_block
from tests.deploy.tools import output, program

pytestmark = pytest.mark.nightly
CHART = DEPLOY / "helm" / "raftos"
OWN_PODS = {
    "podSelector": {
        "matchLabels": {"app.kubernetes.io/name": "raftos", "app.kubernetes.io/instance": "raftos"}
    }
}


@pytest.fixture
def documented(tmp_path):
    """Renders the manual's values that contain a text."""

    def render(text, *settings):
        file = tmp_path / "values.yaml"
        file.write_text(documented_block(text, "yaml"))
        return template(CHART, "-f", file, *(f"--set={each}" for each in settings))

    return render


def template(folder, *options):
    return parsed(output(program("helm"), "template", "raftos", folder, *options))


def pods(objects):
    for each in objects:
        spec = each.get("spec", {}).get("jobTemplate", each).get("spec", {})
        if "template" in spec or each["kind"] == "Pod":
            yield spec.get("template", each)


@pytest.fixture
def released(tmp_path):
    source = f"{RELEASES[LAST_RELEASE]}:deploy/helm/raftos"
    output("git", "-C", ROOT, "archive", "--prefix=released/", f"--output={tmp_path}/chart.tar", source)
    output("tar", "-C", tmp_path, "-xf", tmp_path / "chart.tar")
    return tmp_path / "released"


@pytest.mark.parametrize("settings", [(), EVERYTHING])
def test_released_values_render_the_same_objects(settings, released):
    """The checksum differs, the Jobs and the test have a new program, and the token Job always runs.

    `helm upgrade --reuse-values` also keeps the released chart's defaults.
    """

    def comparable(folder):
        values = ("-f", released / "values.yaml", "--set", ",".join(("image.tag=same", *settings)))
        objects = [each for each in template(folder, *values) if "-tokens" not in each["metadata"]["name"]]
        named(objects, "StatefulSet", "raftos")["spec"]["template"]["metadata"].pop("annotations")
        named(objects, "Service", "raftos-members")["metadata"].pop("annotations", None)
        return [
            each["kind"] if each["kind"] in {"CronJob", "Job", "Pod", "Role"} else each for each in objects
        ]

    assert comparable(CHART) == comparable(released)


def test_rule_has_the_shipped_alerts(documented):
    rule = named(documented("prometheusRule:"), "PrometheusRule", "raftos")
    shipped = (DEPLOY / "prometheus/alerts.yml").read_text()
    expected = re.sub(r"absent\(.*\)", r'label_replace(\g<0>, "namespace", "default", "", "")', shipped)
    assert rule["spec"] == yaml.safe_load(expected)
    assert rule["metadata"]["labels"]["release"] == "prometheus"


def test_config_map_has_the_shipped_dashboard(documented):
    dashboard = named(documented("grafanaDashboard:"), "ConfigMap", "raftos-dashboard")
    assert dashboard["data"] == {"raftos.json": (DEPLOY / "grafana/raftos.json").read_text()}
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"


def test_members_read_the_secret_that_cert_manager_writes(documented):
    objects = documented("issuerRef:", "ingress.enabled=true,ingress.hosts={raftos.example.com,b.example}")
    request = named(objects, "Certificate", "raftos")["spec"]
    members = named(objects, "StatefulSet", "raftos")
    volume = members["spec"]["template"]["spec"]["volumes"][-1]
    (mount,) = (each for each in container(members)["volumeMounts"] if each["name"] == volume["name"])
    settings = read_overrides({each["name"]: each.get("value", "") for each in container(members)["env"]})
    assert volume["secret"]["secretName"] == request["secretName"]
    assert volume["secret"]["optional"]
    assert "commonName" not in request
    assert str(settings["certificate_file"]) == f"{mount['mountPath']}/tls.crt"
    assert str(settings["certificate_key_file"]) == f"{mount['mountPath']}/tls.key"
    assert list(settings["certificate_names"]) == request["dnsNames"]
    assert list(settings["names"]) == ["b.example"]


def test_existing_certificate_needs_no_cert_manager():
    objects = parsed(chart("certificate.secretName=mine,certificate.names={a.example}"))
    volume = named(objects, "StatefulSet", "raftos")["spec"]["template"]["spec"]["volumes"][-1]
    assert volume["secret"]["secretName"] == "mine"
    assert "optional" not in volume["secret"]
    assert "Certificate" not in {each["kind"] for each in objects}


def test_openshift_assigns_all_ids_also_under_a_parent_chart(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts" / "raftos")
    (tmp_path / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "shop", "version": "1.0.0"}))
    (tmp_path / "values.yaml").write_text("raftos: {openshift: {enabled: true}}")
    settings = ",".join((*EVERYTHING, "agents=false")).split(",")
    for pod in pods(template(tmp_path, *(f"--set=raftos.{each}" for each in settings))):
        context = pod["spec"]["securityContext"]
        assert not context.keys() & {"runAsUser", "runAsGroup", "fsGroup"}
        assert context["runAsNonRoot"]


@pytest.mark.parametrize(("prefix", "main"), [("", "raftos"), ("agent.", "agent"), ("gateway.", "gateway")])
def test_sidecar_follows_the_main_container_of_one_component(prefix, main):
    sidecar = f"{prefix}extraContainers[0]"
    objects = parsed(chart(*EVERYTHING, f"{sidecar}.name=logs,{sidecar}.image=i"))
    names = [[each["name"] for each in pod["spec"]["containers"]] for pod in pods(objects)]
    assert [each for each in names if "logs" in each] == [[main, "logs"]]


def test_every_pod_may_reach_the_others_dns_and_the_extra_peers(documented):
    objects = documented("extraRules:", *EVERYTHING)
    policy = named(objects, "NetworkPolicy", "raftos-egress")["spec"]
    for pod in pods(objects):
        assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    own, dns, extra = policy["egress"]
    assert own == {"to": [OWN_PODS]}
    assert {"port": 53, "protocol": "UDP"} in dns["ports"]
    assert extra["ports"] == [{"port": 443}]
    for component in ("agent", "gateway"):
        assert (
            OWN_PODS in named(objects, "NetworkPolicy", f"raftos-{component}")["spec"]["ingress"][0]["from"]
        )


def test_each_job_gets_its_policy_together_with_its_role():
    objects = parsed(chart(*EVERYTHING, "networkPolicy.egress.apiServer.ports[0].port=7443"))
    for role in (each for each in objects if each["kind"] == "Role"):
        policy = named(objects, "NetworkPolicy", role["metadata"]["name"])
        assert policy["metadata"] == role["metadata"]
        assert policy["spec"]["egress"][-1] == {"ports": [{"port": 7443}]}


@pytest.mark.parametrize(
    ("setting", "arguments"),
    [
        ("backup.maxAge=36h", ["36h"]),
        ("backup.maxAge=0,backup.enabled=true", ["0"]),
        ("backup.enabled=true", ["--schedule", "0 3 * * *"]),
        ("backup.enabled=true,backup.schedule=@weekly", ["--schedule", "@weekly"]),
    ],
)
def test_maximum_age_is_set_without_a_role(setting, arguments):
    objects = parsed(chart(f"existingSecret=s,backup.target=s3://b/c,{setting}"))
    assert ["maxage", *arguments] in [container(each)["args"] for each in objects if each["kind"] == "Job"]
    assert "Role" not in {each["kind"] for each in objects}


def test_release_without_applications_suspends_them_without_a_role():
    objects = parsed(chart("existingSecret=s"))
    assert [container(each)["args"] for each in objects if each["kind"] == "Job"] == [["floor"], ["tokens"]]
    assert "Role" not in {each["kind"] for each in objects}


@pytest.mark.parametrize(
    ("setting", "is_paused"),
    [
        ("replicas=3", True),
        ("restoreFrom.paused=false", False),
        ("existingSecret=s", False),
        ("existingSecret=s,restoreFrom.paused=true", True),
    ],
)
def test_restore_without_the_secret_is_paused_by_default(setting, is_paused):
    members = named(parsed(chart(f"restoreFrom.target=s3://b/c,{setting}")), "StatefulSet", "raftos")
    assert ({"name": "RAFTOS_RESTORE_PAUSED", "value": "true"} in container(members)["env"]) == is_paused


@pytest.mark.parametrize("setting", ["backup.plaintext", "restoreFrom.plaintext"])
def test_restore_is_plaintext_only_on_request(setting):
    members = named(parsed(chart(f"restoreFrom.target=s3://b/c,{setting}=true")), "StatefulSet", "raftos")
    is_declared = {"name": "RAFTOS_PLAINTEXT", "value": "true"} in container(members)["env"]
    assert is_declared == (setting == "restoreFrom.plaintext")


def test_manuals_install_names_the_version():
    assert f"image.tag={VERSION}" in documented_block("--create-namespace")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"raftos": {"uid": "a", "generation": 1}}, {"raftos": {"uid": "a", "generation": 2}}),
        ({"raftos": {"uid": "a", "generation": 1}}, {"raftos-1": {"uid": "b"}}),
        ({"raftos-1": {"uid": "b"}}, {"raftos-1": {"uid": "c"}}),
    ],
)
def test_reused_override_does_not_cover_a_later_change(before, after, tmp_path):
    """Each argument has the metadata of the live objects, which a copy of the chart reads from its values."""
    shutil.copytree(CHART, tmp_path, dirs_exist_ok=True)
    file = tmp_path / "templates" / "rollout.yaml"
    file.write_text(re.sub(r'lookup "\S+" "\w+" \S+', "get $.Values.global", file.read_text()))

    def check(live, code=""):
        found = json.dumps({name: {"metadata": metadata} for name, metadata in live.items()})
        objects = template(tmp_path, f"--set-json=global={found}", f"--set=safeRollout.override={code}")
        return next(each for each in objects if "-check-" in each["metadata"]["name"])

    code = container(check(before))["args"][-1]
    assert "pre-upgrade" not in check(before, code)["metadata"]["annotations"]["helm.sh/hook"]
    assert "pre-upgrade" in check(after, code)["metadata"]["annotations"]["helm.sh/hook"]


@pytest.mark.parametrize(
    "setting",
    [
        "extraContainers[0].name=raftos,extraContainers[0].image=i",
        "agent.extraContainers[0].name=agent,agent.extraContainers[0].image=i",
        "extraVolumes[0].name=raftos-tls,extraVolumes[0].secret.secretName=s",
    ],
)
def test_names_of_the_charts_containers_and_volumes_are_rejected(setting):
    with pytest.raises(AssertionError, match="is taken"):
        chart(*EVERYTHING, setting)


def test_certificate_can_have_a_subject(documented):
    objects = documented("issuerRef:", "certificate.commonName=raftos.example.com")
    assert named(objects, "Certificate", "raftos")["spec"]["commonName"] == "raftos.example.com"


@pytest.mark.parametrize(
    "setting",
    ["updateStrategy.type=OnDelete", "safeRollout.assumeRestart=true", "applications.shop.read={kv:}"],
)
def test_value_restarts_no_member(setting):
    before = named(parsed(chart()), "StatefulSet", "raftos")
    after = named(parsed(chart(setting)), "StatefulSet", "raftos")
    assert after["spec"]["template"] == before["spec"]["template"]


def token_rules(objects):
    return {rule["resources"][0]: rule for rule in named(objects, "Role", "raftos-setup-tokens")["rules"]}


@pytest.mark.parametrize(
    ("settings", "resources"),
    [
        (("agents=true", "applications.removed=null"), {"secrets"}),
        (("applications.shop.read={kv:}",), {"secrets", "configmaps", "jobs"}),
    ],
)
def test_token_job_has_only_the_rights_that_it_needs(settings, resources):
    assert token_rules(parsed(chart(*settings))).keys() == resources


def test_other_grants_get_another_job_which_the_config_map_names():
    names = set()
    for setting in ("applications.shop.read={kv:b}", "applications.blog.read={kv:a}", "agents=false"):
        objects = parsed(chart("applications.shop.read={kv:a}", setting))
        name = named(objects, "ConfigMap", "raftos-setup-tokens")["data"]["job"]
        names.add(named(objects, "Job", name)["metadata"]["name"])
    assert len(names) == 3


def test_token_job_may_change_only_the_declared_secrets(documented):
    objects = documented("applications:", "agents=true", "applications.removed=null")
    assert token_rules(objects)["secrets"]["resourceNames"] == ["raftos-agent-token", "raftos-app-shop"]
    assert named(objects, "Secret", "raftos-app-shop").keys() == {"apiVersion", "kind", "metadata"}


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("applications.shop={}", "has no grants"),
        ('applications.shop={"read": [], "write": []}', "has no grants"),
        ('applications.shop.read=[""]', "pattern"),
        ('applications.shop.read=["shop/"]', "pattern"),
        ('applications.Shop.read=["kv:"]', "pattern"),
        ('applications.a.read=["kv:"],existingSecret="raftos-app-a"', "is existingSecret"),
        ('certificate.commonName="a.example"', "needs certificate.issuerRef"),
        ('prometheusRule.alertLabels.team="a"', "needs prometheusRule.releaseOnly"),
        ('prometheusRule={"releaseOnly": true, "alertLabels": {"job": "a"}}', "already have"),
        ('safeRollout={"enabled": false, "assumeRestart": true}', "needs safeRollout.enabled"),
    ],
)
def test_error_names_the_cause(setting, cause):
    with pytest.raises(AssertionError, match=cause):
        template(CHART, f"--set-json={setting}")


def test_long_release_name_needs_a_shorter_override():
    with pytest.raises(AssertionError, match="more than 52 characters"):
        chart(release="a" * 53)
    assert chart("fullnameOverride=store", release="a" * 53)


def render_beside(folder, live, *options):
    """Render a copy of the chart, which finds the objects `live` by `KIND/NAME` instead of in a cluster."""
    shutil.copytree(CHART, folder, dirs_exist_ok=True)
    lookup = r'lookup "\S+" "(\w+)" \S+ (\$\w+|"\w*"|\(.*?\))'
    for file in folder.glob("templates/validate*.yaml"):
        file.write_text(re.sub(lookup, r'dig (print "\1/" \2) dict $.Values.global', file.read_text()))
    return template(folder, f"--set-json=global={json.dumps(live)}", *options)


def validate_beside(folder, specs, *options):
    return render_beside(folder, {name: {"spec": spec} for name, spec in specs.items()}, *options)


def test_service_of_other_pods_is_rejected_unless_the_release_is_installed(tmp_path):
    members = named(parsed(chart()), "StatefulSet", "raftos")["spec"]
    own = {"selector": members["selector"]["matchLabels"] | {"added": "by-kustomize"}}
    taken = {"Service/raftos": {"selector": {"app": "shop"}}}
    for live in (taken, taken | {"StatefulSet/raftos": {"selector": {"matchLabels": {"app": "shop"}}}}):
        with pytest.raises(AssertionError, match="fullnameOverride"):
            validate_beside(tmp_path, live)
    assert validate_beside(tmp_path, taken, "--set=fullnameOverride=store")
    assert validate_beside(tmp_path, taken | {"StatefulSet/raftos": members})
    assert validate_beside(tmp_path, taken | {"Service/raftos-members": own})
    assert validate_beside(tmp_path, {"Service/raftos": own})


def test_wrong_storage_class_has_a_remedy(tmp_path):
    members = named(parsed(chart("storage.class=typo")), "StatefulSet", "raftos")["spec"]
    with pytest.raises(AssertionError, match="delete those unbound claims"):
        validate_beside(tmp_path, {"StatefulSet/raftos": members})


def restore_beside(folder, live, *options):
    return render_beside(folder, live, "--set=restoreFrom.target=s3://b/c", *options)


@pytest.mark.parametrize(
    ("annotations", "is_rejected"),
    [
        ({"meta.helm.sh/release-name": "raftos"}, True),
        ({"meta.helm.sh/release-name": "other"}, False),
        ({"meta.helm.sh/release-name": "raftos", "helm.sh/resource-policy": "keep"}, False),
    ],
)
def test_only_the_releases_own_members_block_a_new_name(annotations, is_rejected, tmp_path):
    service = named(parsed(chart("fullnameOverride=old")), "Service", "old-members")
    service["metadata"]["annotations"] = annotations
    with pytest.raises(AssertionError, match="fullnameOverride=old") if is_rejected else nullcontext():
        render_beside(tmp_path, {"Service/": {"items": [service]}}, "--is-upgrade")


def test_restored_release_is_reinstalled_without_its_value(tmp_path):
    (tmp_path / "saved.yaml").write_text("restoreFrom: {target: s3://b/c}")
    live = {"PersistentVolumeClaim/data-raftos-0": {"metadata": {"name": "data-raftos-0"}}}
    assert render_beside(tmp_path / "chart", live, "-f", tmp_path / "saved.yaml", "--set=restoreFrom=null")


def test_reinstalled_release_reuses_its_values(tmp_path):
    """`--reuse-values` takes the old values as the chart's defaults, so no default absorbs the null."""
    shutil.copytree(CHART, tmp_path, dirs_exist_ok=True)
    values = yaml.safe_load((tmp_path / "values.yaml").read_text())
    del values["restoreFrom"]
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    assert template(tmp_path, "--set=restoreFrom=null")


@pytest.mark.parametrize("kind", ["StatefulSet/raftos", "Pod/raftos-0"])
def test_release_that_the_released_chart_restored_keeps_its_value(kind, released, tmp_path):
    members = named(template(released, "--set=restoreFrom.target=s3://b/c"), "StatefulSet", "raftos")
    live = {
        kind: members["spec"]["template"] if kind.startswith("Pod") else members,
        "PersistentVolumeClaim/data-raftos-2": {"metadata": {"name": "data-raftos-2"}},
    }
    assert restore_beside(tmp_path / "chart", live, "--is-upgrade")
    for options in ((), ("--is-upgrade", "--set=restoreFrom.id=other")):
        with pytest.raises(AssertionError, match=r"would be ignored.*data-raftos-2"):
            restore_beside(tmp_path / "chart", live, *options)
