"""The image and the compose file, in real containers. Needs root and Debian's podman (`containers.py`)."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.deploy.containers import IMAGE, Engine, engine
from tests.deploy.manifests import DEPLOY, KUBERNETES, base, container, named, parsed

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
MAX_IMAGE_BYTES = 150_000_000
COMPOSE = ("-f", str(DEPLOY / "compose.yaml"))
CONFIG = "/var/lib/raftos/member/member.json"
NETWORK = "deploy_default"
"""The network that podman-compose creates, named after the compose file's directory."""


@pytest.fixture(scope="module")
def containers(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Engine]:
    """A container engine in which the raftos image has been built."""
    kept = request.config.cache.mkdir("debian")
    with engine(tmp_path_factory.mktemp("containers"), kept) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(containers: Engine) -> Engine:
    """Three members of the compose file, ready."""
    up(containers)
    return containers


def up(containers: Engine) -> None:
    containers.run("podman-compose", *COMPOSE, "up", "--detach", "--no-build")
    for name in ("n1", "n2", "n3"):
        containers.wait("healthcheck", "run", member(name))


def member(name: str) -> str:
    return f"deploy_{name}_1"


def raftos(containers: Engine, name: str, *arguments: str) -> str:
    """Run a CLI command in a member's container, without logging in, and return its output."""
    return containers.podman("exec", member(name), "raftos", *arguments)


def test_image_is_small_and_does_not_run_as_root(containers: Engine) -> None:
    """The limit is on the compressed size, and the image's user must match the manifests."""
    target = containers.folder / "pushed"
    containers.run("buildah", "push", IMAGE, f"dir:{target}")
    assert sum(file.stat().st_size for file in target.iterdir()) < MAX_IMAGE_BYTES
    [described] = json.loads(containers.podman("image", "inspect", IMAGE))
    pod = named(base(), "StatefulSet", "raftos")["spec"]["template"]["spec"]["securityContext"]
    assert described["Config"]["User"] == f"{pod['runAsUser']}:{pod['runAsGroup']}"


def test_compose_cluster_survives_a_killed_container(cluster: Engine) -> None:
    """The leader's container is killed, and returns with its data at a new address."""
    raftos(cluster, "n1", "kv", "put", "before", "1")
    leader = json.loads(raftos(cluster, "n1", "status", "-o", "json"))["leader"]
    other = "n1" if leader != "n1" else "n2"
    cluster.podman("kill", member(leader))
    raftos(cluster, other, "kv", "put", "meanwhile", "2")
    cluster.podman("start", member(leader))
    cluster.wait("healthcheck", "run", member(leader))
    assert raftos(cluster, leader, "kv", "get", "meanwhile") == "2\n"
    raftos(cluster, leader, "status", "--check")


def test_tasks_cannot_read_the_agents_token_or_data(cluster: Engine) -> None:
    """The agent runs with exactly the capabilities that the DaemonSet grants."""
    [agent] = parsed((KUBERNETES / "agents" / "agents.yaml").read_text())
    rights = container(agent)["securityContext"]["capabilities"]["add"]
    token = cluster.folder / "token"
    token.write_text(raftos(cluster, "n1", "token", "create", "--role", "agent"))
    token.chmod(0o400)
    options = (
        "--name=agent", "--detach", f"--network={NETWORK}", "--user=0:0", "--read-only", "--cap-drop=ALL",
        f"--cap-add={','.join(rights)}", "--security-opt=no-new-privileges", "--tmpfs=/var/lib/raftos",
        "--tmpfs=/var/tmp", "--tmpfs=/tmp", f"--volume={token}:/etc/raftos/token:ro",
        "--env=RAFTOS_TOKEN_FILE=/etc/raftos/token", "--env=RAFTOS_ENDPOINTS=https://n1:4001",
        "--env=RAFTOS_NAME=machine",
    )  # fmt: skip
    cluster.podman("run", *options, IMAGE, *container(agent)["args"])
    script = f"id -u; cat /etc/raftos/token {CONFIG} /proc/1/environ 2>/dev/null || true"
    printed = raftos(cluster, "n2", "task", "submit", "--wait", "--", "sh", "-c", script)
    assert printed == "2000000000\n", "the uid of the first principal, and nothing from the files"
    cluster.podman("rm", "--force", "--time=0", "agent")


def test_documented_quorum_recovery_works_with_compose(cluster: Engine) -> None:
    """Two volumes are lost, and the commands are those of docs/operations/disaster-recovery.md."""
    raftos(cluster, "n1", "kv", "put", "kept", "3")
    cluster.run("podman-compose", *COMPOSE, "stop")
    volumes = ("--volume=deploy_n1:/var/lib/raftos", "--volume=deploy_secret:/etc/raftos:ro")
    cluster.podman("run", "--rm", *volumes, IMAGE, "recover", "--config", CONFIG, "--yes", "main")
    for name in ("n2", "n3"):
        volume = f"--volume=deploy_{name}:/var/lib/raftos"
        cluster.podman("run", "--rm", "--entrypoint=rm", volume, IMAGE, "-r", "/var/lib/raftos/member")
    for name in ("n1", "n2", "n3"):
        cluster.podman("start", member(name))
    for name in ("n1", "n2", "n3"):
        cluster.wait("healthcheck", "run", member(name))
    assert raftos(cluster, "n3", "kv", "get", "kept") == "3\n"
