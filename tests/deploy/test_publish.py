"""The release workflow's commands, against a registry on loopback, and both recipes from their results alone.

The image of the other architecture is an empty stand-in. `announce` needs GitHub, so it does not run.
"""

import json
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from tests.deploy import tools
from tests.deploy.containers import CERTIFICATES, IMAGE, REGISTRY, ROOT, Engine
from tests.deploy.kubernetes import kubernetes
from tests.deploy.manual import DIAGNOSIS, SMALL, background, listens
from tests.deploy.recipe import on_terminal, recipe_blocks
from tests.deploy.systemd_hosts import BLOCKS, follow_to_result, three_hosts
from tests.deploy.tools import output, program
from tests.ports import free_port

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
VERSION = IMAGE.partition(":")[2]
WHEEL = f"raftos_cluster-{VERSION}-py3-none-any.whl"
JOBS = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
COMMANDS = {
    step["run"].split()[1]: step["run"]
    for job in JOBS.values()
    for step in job.get("steps", ())
    if step.get("run", "").startswith("tools/release ")
}
PASSWORD, BCRYPT = "only-for-tests", "$2b$04$yMLeDCmK5BwlcdwWWEEIvOKso6gDkZ7vIBvuK1Kv/ZNwkYzN3iKXy"


class Release:
    """Runs the workflow's commands with a private image store, and a registry that needs TLS and a login."""

    def __init__(self, engine, address, certificate):
        self.engine = engine
        self.dist = engine.folder / "dist"
        self.repository = f"{address}/some-owner/fork"
        self.image = f"{self.repository}:{VERSION}"
        trusted = engine.folder / "trusted.pem"
        trusted.write_text(CERTIFICATES.read_text() + certificate.read_text())
        path = Path(sys.executable).parent, Path(program("helm")).parent, engine.environment["PATH"]
        engine.environment |= {
            "PATH": ":".join(map(str, path)),
            "SSL_CERT_FILE": str(trusted),
            "HELM_CACHE_HOME": str(engine.folder / "helm"),
            "DIST": str(self.dist),
            "REGISTRY": address,
            "GITHUB_REPOSITORY": "Some-Owner/Fork",
            "GITHUB_REF_NAME": f"v{VERSION}",
            "GITHUB_ACTOR": "ann",
            "GH_TOKEN": PASSWORD,
        }

    def run(self, step, *options):
        return self.engine.shell(f"cd {ROOT}; {COMMANDS[step]} {' '.join(options)}")

    def error(self, step, **variables):
        environment = self.engine.environment | variables
        done = subprocess.run(
            COMMANDS[step].split(), cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode != 0, done.stdout
        return done.stderr

    def get(self, path):
        """Send a GET to the registry's API for the repository, and return the JSON response."""
        url = f"https://{self.repository.replace('/', '/v2/', 1)}/{path}"
        accept = "Accept: application/vnd.docker.distribution.manifest.list.v2+json"
        command = f"curl -sS --noproxy '*' --cacert $SSL_CERT_FILE -u ann:{PASSWORD} -H '{accept}' {url}"
        return json.loads(self.engine.shell(command))


@pytest.fixture(scope="module")
def registry(tmp_path_factory):
    folder = tmp_path_factory.mktemp("registry")
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    names = "-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1"
    output("openssl", "req", "-x509", "-nodes", *names, "-keyout", key, "-out", certificate)
    (folder / "users").write_text(f"ann:{BCRYPT}\n")
    address = f"127.0.0.1:{free_port()}"
    config = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(folder / "data")}},
        "http": {"addr": address, "tls": {"certificate": str(certificate), "key": str(key)}},
        "auth": {"htpasswd": {"realm": "tests", "path": str(folder / "users")}},
    }
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    command = program("docker-registry", "docker-registry"), "serve", folder / "config.yml"
    with (folder / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            deadline = time.monotonic() + 30
            while "listening on" not in (logged := (folder / "log").read_text()):
                assert time.monotonic() < deadline, logged
                time.sleep(0.1)
            yield address, certificate
        finally:
            process.kill()


@pytest.fixture(scope="module")
def kept(request):
    return request.config.cache.mkdir("debian")


@pytest.fixture(scope="module")
def release(tmp_path_factory, kept, registry):
    """A published release. Nothing may reach the registry until every file is built and the login works."""
    tools.install()
    with closing(Engine(tmp_path_factory.mktemp("release"), kept)) as engine:
        made = Release(engine, *registry)
        made.run("wheel")
        made.run("chart")
        made.run("collection")
        engine.import_base()
        made.run("image", "--build-arg=BASE=localhost/base", "--layers=false", *engine.build_options())
        assert "is missing" in made.error("push")
        (other,) = (each for each in ("amd64", "arm64") if not (made.dist / f"image-{each}.tar").exists())
        draft, name = engine.run("buildah", "from", "scratch").strip(), f"raftos:{VERSION}-{other}"
        engine.run("buildah", "config", f"--arch={other}", draft)
        engine.run("buildah", "commit", "--quiet", "--rm", "--format=docker", draft, name)
        engine.podman("save", "--quiet", "--output", made.dist / f"image-{other}.tar", name)
        assert "password" in made.error("push", GH_TOKEN="wrong")
        assert made.get("tags/list")["errors"][0]["code"] == "NAME_UNKNOWN"
        engine.podman("rmi", "--all", "--force")  # The job that publishes has only the files.
        made.run("push")
        engine.podman("rmi", "--all", "--force")
        engine.podman("pull", "--quiet", f"--creds=ann:{PASSWORD}", made.image)
        yield made


@pytest.mark.parametrize("step", ["chart", "push"])
def test_tag_must_be_the_version(release, step):
    assert "is not the version" in release.error(step, GITHUB_REF_NAME="v99.0.0")


def test_one_tag_has_both_architectures_and_a_health_check(release):
    listed = release.get(f"manifests/{VERSION}")["manifests"]
    assert sorted(each["platform"]["architecture"] for each in listed) == ["amd64", "arm64"]
    assert "healthy" in release.engine.podman("inspect", "--format={{.HealthCheck.Test}}", release.image)


def test_systemd_recipe_ends_with_a_result_from_the_wheel(release, kept, tmp_path):
    output("tar", "-C", release.dist, "-cf", tmp_path / "wheel.tar", WHEEL)
    install = BLOCKS[0].replace("'.[all]'", f"'{WHEEL}[all]'").replace("deploy/", "/opt/raftos/share/raftos/")
    with three_hosts(tmp_path, kept, tmp_path / "wheel.tar", install) as hosts:
        follow_to_result(hosts)


def test_helm_recipe_ends_with_a_result_from_the_published_chart_and_image(release, tmp_path):
    """The nodes cannot reach the registry, so they import the pulled image under its published name."""
    engine = release.engine
    engine.shell(f"""
        cd {tmp_path}
        helm pull --username ann --password {PASSWORD} oci://{release.repository}/charts/raftos
        python3 -m venv venv && venv/bin/pip install --quiet --no-compile '{release.dist / WHEEL}[all]'
        podman tag {release.image} localhost/{IMAGE}
    """)
    engine.save(tmp_path / "images.tar")
    _, chart, secret, user, job, result, *_ = recipe_blocks("helm.md", "Set up a cluster")
    chart = chart.replace(f"image.repository={REGISTRY}", SMALL)

    def run(script):
        variables = f"export PATH={tmp_path}/venv/bin:$PATH HOME={tmp_path} RAFTOS_HOME={tmp_path}/home"
        command = cluster.inside("bash", "-ec", f"{variables}\n{script}")
        return on_terminal(command, env=cluster.environment, cwd=tmp_path)

    with kubernetes(tmp_path, tmp_path / "images.tar", [release.image]) as cluster:
        try:
            run(chart.replace("deploy/helm/raftos", f"raftos-{VERSION}.tgz") + secret + user)
            with background(cluster, "kubectl port-forward service/raftos 4001", listens(4001)):
                assert result in run(job)
            images = cluster.run("kubectl get pods -o jsonpath={..spec.containers..image}")
            assert set(images.split()) == {release.image}
        finally:
            print(cluster.tried(DIAGNOSIS).stdout)
