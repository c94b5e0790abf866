"""The image and the compose file, in real containers. Needs root and Debian's podman (`containers.py`)."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.deploy.containers import IMAGE, ROOT, Engine, engine
from tests.deploy.manifests import DEPLOY, KUBERNETES, base, container, named, parsed
from tests.deploy.manual import documented_block
from tests.deploy.tools import HERE, output, program
from tools.console import READER, normalize
from tools.markdown import blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
MAX_UNPACKED_BYTES = 550_000_000
ALIAS = "alias raftos='podman exec -i deploy_n1_1 raftos'"
COMPOSE = ("-f", str(DEPLOY / "compose.yaml"))
NETWORK = "deploy_default"
"""The network that podman-compose uses, named after the compose file's directory."""
CONFIG = "/var/lib/raftos/member/member.json"


@pytest.fixture(scope="module")
def containers(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Engine]:
    """A container engine in which the raftos image has been built."""
    kept = request.config.cache.mkdir("debian")
    with engine(tmp_path_factory.mktemp("containers"), kept) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(containers: Engine) -> Engine:
    """The members and the agent of the compose file, ready."""
    up(containers)
    return containers


def up(containers: Engine) -> None:
    containers.pin_gateway(NETWORK)
    containers.run("podman-compose", *COMPOSE, "up", "--detach", "--no-build")
    try:
        for name in ("n1", "n2", "n3", "agent"):
            containers.wait("healthcheck", "run", member(name))
    except AssertionError:
        print(containers.shell("podman ps -a; podman logs --names --tail 20 $(podman ps -aq) 2>&1"))
        raise


def member(name: str) -> str:
    return f"deploy_{name}_1"


def raftos(containers: Engine, name: str, *arguments: str) -> str:
    """Run a CLI command in a member's container, without logging in, and return its output."""
    return containers.podman("exec", member(name), "raftos", *arguments)


@pytest.mark.parametrize("has_receivers", [True, False])
def test_compose_gives_the_receivers_only_to_members(tmp_path: Path, has_receivers: bool) -> None:
    lines = next(blocks(ROOT / "docs/operations/docker.md", "ini")).text
    shutil.copy(DEPLOY / "compose.yaml", tmp_path)
    if has_receivers:
        (tmp_path / ".env").write_text(lines)
    options = ("--dry-run", "--podman-path=/bin/true", f"--file={tmp_path}/compose.yaml")
    command = (program("podman-compose", "podman-compose"), *options, "up", "--detach", "--no-build")
    printed = subprocess.run(command, capture_output=True, text=True, check=True)
    for line in lines.splitlines():
        expected = line if has_receivers else f"{line.partition('=')[0]}="
        assert (printed.stdout + printed.stderr).count(f"-e {expected} ") == 3


def test_image_is_small_and_does_not_run_as_root(containers: Engine) -> None:
    """The image's user must match the manifests."""
    assert containers.unpacked_bytes() <= MAX_UNPACKED_BYTES
    [described] = json.loads(containers.podman("image", "inspect", IMAGE))
    pod = named(base(), "StatefulSet", "raftos")["spec"]["template"]["spec"]["securityContext"]
    assert described["Config"]["User"] == f"{pod['runAsUser']}:{pod['runAsGroup']}"


def test_image_has_what_the_manual_uses(containers: Engine) -> None:
    modules = "obstore, opentelemetry.sdk, ssl, starlark, textual, watchfiles, zeroconf"
    check = f"import {modules}; assert ssl.create_default_context().cert_store_stats()['x509_ca'] > 100"
    script = f'uv --version && git --version && tmux -V && haproxy -v && python -c "{check}"'
    containers.podman("run", "--rm", "--network=none", "--entrypoint=sh", IMAGE, "-c", script)


def test_documented_derived_image(containers: Engine, tmp_path: Path) -> None:
    dockerfile = tmp_path / "Dockerfile"
    first, rest = documented_block("FROM raftos", "dockerfile").split("\n", 1)
    # The package index may be behind a TLS proxy.
    dockerfile.write_text(f"{first}\nENV SSL_CERT_FILE=/etc/xdg/pip/ca.pem\n{rest}")
    containers.build_file(dockerfile, tmp_path, "derived")
    script = "jq -n 1+1 && python -c 'import tabulate' && id -u"
    printed = containers.podman("run", "--rm", "--network=none", "--entrypoint=sh", "derived", "-c", script)
    assert printed.split() == ["2", "10001"]


def test_image_with_another_python(containers: Engine, tmp_path: Path) -> None:
    """No registry is reachable, so Debian with conda-forge's Python takes the name of Docker's image."""
    options = ("--yes", "--quiet", "--channel=conda-forge", f"--prefix={tmp_path}/python")
    output(program("micromamba"), "create", *options, "python=3.13")
    (tmp_path / "Dockerfile").write_text("FROM localhost/base\nCOPY python /usr/local\n")
    containers.import_base()
    containers.build_file(tmp_path / "Dockerfile", tmp_path, "docker.io/library/python:3.13-slim-bookworm")
    containers.build_file(DEPLOY / "Dockerfile", ROOT, "other", "--pull-never", "--build-arg=PYTHON=3.13")
    script = "python --version && raftos --version && test ! -e /usr/bin/python3"
    printed = containers.podman("run", "--rm", "--network=none", "--entrypoint=sh", "other", "-c", script)
    assert printed.startswith("Python 3.13.")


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
    service = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["agent"]
    assert service["cap_add"] == container(agent)["securityContext"]["capabilities"]["add"]
    script = f"id -u; whoami; cat /etc/raftos/token {CONFIG} /proc/1/environ 2>/dev/null || true"
    printed = raftos(cluster, "n2", "task", "submit", "--wait", "--", "sh", "-c", script)
    assert printed == "2000000000\nraftos-0\n", "the first principal, and nothing from the files"


def test_member_reaches_the_agent_while_its_name_server_hangs(cluster: Engine) -> None:
    """Its lookups of a restarted peer must not block that of its own name, which is in /etc/hosts."""
    cluster.podman("restart", member("n2"))  # It connects to its own API at its first call to an agent.
    cluster.wait("healthcheck", "run", member("n2"))
    pid = cluster.podman("inspect", "--format={{.State.Pid}}", member("n2")).strip()
    gateway = cluster.podman("network", "inspect", "--format={{(index .Subnets 0).Gateway}}", NETWORK).strip()
    neighbour = f"nsenter --target {pid} --net ip neighbour"
    cluster.shell(f"{neighbour} replace {gateway} dev eth0 lladdr 02:00:00:00:00:01 nud permanent")
    try:
        cluster.podman("kill", member("n3"))
        time.sleep(10)  # n2 redials n3 several times.
        cluster.podman("start", member("n3"))
        cluster.wait("healthcheck", "run", member("n3"))
        own = "--endpoint=https://n2:4001"
        assert raftos(cluster, "n2", "task", "submit", own, "--wait", "--", "echo", "reached") == "reached\n"
    finally:
        cluster.shell(f"{neighbour} delete {gateway} dev eth0")


def test_readme_examples_run_against_compose(cluster: Engine, tmp_path: Path) -> None:
    """The commands of `raftos dev` are replaced as docs/operations/docker.md says."""
    workstation = f"export PATH={HERE}:$PATH RAFTOS_HOME={tmp_path}/home; cd {tmp_path}"
    cluster.shell(f"{ALIAS}\n{workstation}\n{documented_block('--name compose')}")
    session = "".join(block.text for block in blocks(ROOT / "README.md", "console"))
    for step in re.split(r"^\$ ", session, flags=re.MULTILINE)[1:]:
        command, _, expected = step.partition("\n")
        if command.startswith("raftos dev crash"):
            cluster.podman("kill", member("n2"))
        elif command.startswith("raftos dev restart"):
            cluster.podman("start", member("n2"))
            cluster.wait("healthcheck", "run", member("n2"))
        else:
            printed = cluster.shell(f"{workstation}; export RAFTOS_USER={READER}; exec 2>&1\n{command}")
            assert normalize(printed) == normalize(expected)
    program = next(blocks(ROOT / "README.md", "python"))
    printed = cluster.shell(f"{workstation}\npython - <<'END'\n{program.text}END")
    assert printed.endswith("earth\n")


def test_homes_and_backups_outlive_the_containers(cluster: Engine) -> None:
    task = ("task", "submit", "--wait", "--", "sh", "-c")
    raftos(cluster, "n1", *task, "echo kept > $HOME/file")
    raftos(cluster, "n1", "backup", "create", "/mnt/backup")
    cluster.podman("container", "rm", "--all", "--force", "--time=10")
    up(cluster)
    assert raftos(cluster, "n1", *task, "cat $HOME/file") == "kept\n"
    raftos(cluster, "n3", "backup", "verify", "/mnt/backup")
    assert raftos(cluster, "n3", "backup", "ls", "/mnt/backup", "-o", "name")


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
