"""The chart's gateway, users, tokens and Prometheus keep their access when data becomes private."""

import sys

import pytest

from raftos.levels import LEVEL, VERSION
from tests.deploy.containers import LAST_RELEASE, ROOT
from tests.deploy.lifecycle.observers import Prometheus
from tests.deploy.lifecycle.release import Release
from tests.deploy.lifecycle.steps import HOLD_LEVEL, UPGRADE
from tests.deploy.manual import DIAGNOSIS, background, listens, nodes
from tests.deploy.old_access import OldAccess

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
VALUES = "agents=true,shareMachines=true,gateway.enabled=true,gateway.replicas=1,test.enabled=true"
SITE_PORT = 8000
GATEWAY_SECRET = "kubectl get secret raftos-gateway-token"
JOBS_END = "kubectl wait --for=condition=Complete job --all --timeout=180s"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    """One node, and a web server for the gateway's routes."""
    kept = request.config.cache.mkdir("debian")
    with nodes(tmp_path_factory.mktemp("access"), kept, releases=[LAST_RELEASE], count=1) as made:
        serve = f"{sys.executable} -m http.server -b {made.address} -d released {SITE_PORT}"
        with background(made, serve, listens(SITE_PORT)):
            yield made


@pytest.fixture
def release(cluster):
    yield Release(cluster, ROOT / "docs/operations")
    print(cluster.tried(DIAGNOSIS).stdout)
    cluster.run("kubectl delete namespace raftos")


def install(release, chart, version, values=VALUES):
    script = release.documented("helm.md", "--create-namespace").replace("deploy/helm/raftos", chart)
    release.run(script.replace(VERSION, version).replace("agents=true", values))


def check_new_route(release, name):
    """Only a new route shows that the gateway's token works, because it keeps the last known ones."""
    cluster = release.cluster
    release.run(
        f"raftos service register {name} {cluster.address}:{SITE_PORT} --check none --route {name}.test"
    )
    address = release.read("kubectl get service raftos-gateway")["spec"]["clusterIP"]
    cluster.wait(
        f"{cluster.on_node('m1')} curl -f --noproxy '*' --max-time 10 -H 'Host: {name}.test' {address}"
    )


def gateway_policies(release):
    (token,) = (each for each in release.read("raftos token ls")["items"] if each["name"] == "gateway")
    policies = release.read("raftos policy ls")["items"]
    return [each["name"] for each in policies if f"token:{token['id']}" in each["principals"]]


def test_new_gateway_routes_with_the_built_in_policy(release):
    install(release, "deploy/helm/raftos", VERSION, "replicas=1,gateway.enabled=true,gateway.replicas=1")
    check_new_route(release, "new")
    assert gateway_policies(release) == ["gateway"]
    assert "is built in" in release.tried("raftos policy rm gateway").stderr
    assert "UNCONFIRMED_ACCESS" not in release.run("raftos status --check 2>&1")


def test_every_program_goes_on_through_an_upgrade_and_rollbacks(release):
    def as_admin(script):
        return release.cluster.run("kubectl exec -i raftos-0 -- sh -eu", stdin=script)

    def upgrade():
        release.run(f"{release.documented('upgrade.md', 'helm upgrade')} {HOLD_LEVEL}")
        release.expect(version=VERSION)
        release.run(JOBS_END)

    install(release, f"./released/{LAST_RELEASE}", LAST_RELEASE)
    release.settle()
    secret = release.read(GATEWAY_SECRET)["data"]
    prometheus = Prometheus(release)
    with prometheus.running():
        access = OldAccess(as_admin, prometheus.query)
        access.check()
        check_new_route(release, "released")

        upgrade()
        assert release.read("raftos status")["level"] < LEVEL
        assert gateway_policies(release) == ["gateway"]
        access.check()
        check_new_route(release, "held")

        release.run(f"helm rollback raftos 1 --wait --timeout 10m\n{JOBS_END}")
        release.expected = release.history[1]
        release.settle()
        check_new_route(release, "rolled-back")

        upgrade()
        release.follow("upgrade.md", "raftos level enable")
        assert release.read("raftos status")["level"] == LEVEL
        access.check()
        check_new_route(release, "enabled")
    access.remove_triggers()
    assert access.unconfirmed() == ["prometheus", "shop", "user:ann"]
    assert "leader" in release.follow("helm.md", "helm test")

    assert f"has enabled feature level {LEVEL}" in release.rejected("helm rollback raftos 1 --wait")
    # The last release's chart can still run with the new image.
    release.run(
        f"{UPGRADE.replace('deploy/helm/raftos', f'./released/{LAST_RELEASE}')} --wait --wait-for-jobs"
    )
    check_new_route(release, "released-chart")
    assert release.read(GATEWAY_SECRET)["data"] == secret
