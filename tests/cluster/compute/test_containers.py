"""Tasks and services with `--image`, on real podman with a store of its own."""

import asyncio
import http.server
import os
import shutil
import tempfile
import threading
import time
import urllib.request
from functools import partial
from pathlib import Path

import psutil
import pytest

from raftos.agent.containers import ContainerEngine
from raftos.errors import Denied, InvalidInput
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.deploy.containers import SETTINGS, STORE
from tests.deploy.tools import output, program
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)
IMAGE = "localhost/busybox:test"
SERVE = 'CMD ["/busybox", "sh", "-c", "exec /busybox httpd -f -p 127.0.0.1:$PORT -h /"]'


@pytest.fixture(scope="module")
def podman(node):
    with tempfile.TemporaryDirectory() as name:  # podman limits the length of its paths.
        folder = Path(name)
        (folder / "containers.conf").write_text(SETTINGS.format(folder))
        (folder / "storage.conf").write_text(STORE.format(folder).replace("overlay", "vfs"))
        variables = {
            "CONTAINERS_CONF": f"{name}/containers.conf",
            "CONTAINERS_STORAGE_CONF": f"{name}/storage.conf",
        }
        run = partial(output, program("podman", "podman"), environment=os.environ | variables)
        shutil.copy(program("busybox", "busybox-static"), folder)
        (folder / "index.html").write_text("hello")
        output("tar", "-C", folder, "-cf", folder / "image.tar", "busybox", "index.html")
        run("import", "--change", SERVE, folder / "image.tar", IMAGE)
        with isolated_agent(node, folder / "agent", RAFTOS_CONTAINERS="true", **variables):
            yield run
        run("rm", "--all", "--force", "--time=0")


def test_only_an_admins_login_can_use_an_image(node):
    with node.client() as admin:
        for token in (new_token(node, "ops", "operator"), admin.access.jwt().jwt):
            with client_of_token(node, token) as client:
                for create in (
                    partial(client.tasks.submit, []),
                    partial(client.services.run, "web"),
                    partial(client.triggers.add, "web", cron="@daily"),
                ):
                    with pytest.raises(Denied):
                        create(image=IMAGE)
        for image in ("", "--privileged", "a b", "a\n"):
            with pytest.raises(InvalidInput):
                admin.tasks.submit([], image=image)


@pytest.mark.nightly
@needs_root
@pytest.mark.usefixtures("podman")
def test_task_gets_its_environment_and_returns_a_result(node):
    script = 'echo "$ONE|$LINES"; echo 7 >$RAFTOS_RESULT'
    with node.client() as client:
        task = client.tasks.submit(
            ["/busybox", "sh", "-c", script],
            image=IMAGE,
            env={"ONE": ' "a" #b ', "LINES": "c\nd"},
            needs={"memory": 64 << 20},
        )
        done = client.tasks.wait(task.id)
        assert done.result == 7, done.reason
        assert node.cli("task", "logs", task.id).stdout == ' "a" #b |c\nd\n'


@pytest.mark.nightly
@needs_root
def test_service_serves_and_leaves_nothing(node, podman):
    ran = node.cli("service", "run", "web", "--image", IMAGE, "--port", "http", "--check", "http:/")
    assert ran.exit_code == 0, ran.output
    with node.client() as client:
        wait_until("it is healthy", lambda: client.services.show("web").state == "healthy", 60)
        [task] = client.tasks.list(state="running")
        with urllib.request.urlopen(f"http://127.0.0.1:{client.tasks.show(task.id).ports['http']}/") as reply:
            assert reply.read() == b"hello"
        pid, parent = podman(
            "inspect", "--latest", "--format", "{{.State.Pid}} {{.HostConfig.CgroupParent}}"
        ).split()
        client.services.remove("web")
        client.tasks.wait(task.id)
    wait_until("its record is gone", lambda: not podman("ps", "--all", "--quiet").strip(), 60)
    assert not psutil.pid_exists(int(pid))
    wait_until("its cgroups are gone", lambda: not list(Path("/sys/fs/cgroup").glob(f"**{parent}")))


@pytest.mark.nightly
@needs_root
@pytest.mark.usefixtures("podman")
def test_demoted_admin_launches_no_container(node):
    with node.client() as admin:
        admin.access.put_user("boss", "admin", password="a long password")
        admin.machines.drain("agent")
        with (
            node.client() as other,
            client_of_token(node, other.access.login("boss", "a long password").token) as boss,
        ):
            task = boss.tasks.submit([], image=IMAGE).id
            boss.services.run("later", image=IMAGE)
            boss.triggers.add("later", image=IMAGE, cron="@yearly")
        admin.access.put_user("boss", "operator")
        admin.machines.undrain("agent")
        assert "must be an admin" in admin.tasks.wait(task).reason
        assert admin.services.show("later").state == admin.triggers.show("later").state == "suspended"


@pytest.mark.nightly
@needs_root
@pytest.mark.usefixtures("project")
def test_container_gets_its_mounts_and_stop_signal_and_keeps_its_image(node, podman):
    """The image runs as an ordinary user, and its tag is moved while the service runs."""

    def build(text):
        Path("edition").write_text(text)
        output("tar", "-cf", "image.tar", "busybox", "edition")
        podman("import", "--change", "STOPSIGNAL SIGINT", "--change", "USER 1000", "image.tar", tag)

    def editions(change):
        instances = client.services.wait(change.name, version=change.version).instances
        return [node.cli("task", "logs", each.id).stdout.split() for each in instances]

    tag = "localhost/app:latest"
    shutil.copy(program("busybox", "busybox-static"), ".")
    Path("page").write_text("input")
    show = "for file in /edition /run/key /inputs/page; do /busybox cat $file; echo; done"
    script = f"trap 'echo stopped >> /data/log; exit' INT; {show}; /busybox cat /data/log; "
    script += "/busybox sleep 999 & wait"
    options = {
        "image": tag,
        "secret_files": ["key=/run/key"],
        "inputs": ["page"],
        "access": "none",
        "drain_s": 0,
    }
    with node.client() as client:
        client.secrets.set("key", "secret")
        build("old")
        change = client.services.run(
            "app", ["/busybox", "sh", "-c", script], volumes=["data:/data"], **options
        )
        assert editions(change) == [["old", "secret", "input"]]
        build("new")
        assert editions(client.services.restart("app")) == [["old", "secret", "input", "stopped"]]
        assert editions(client.services.update("app", image=tag))[0][0] == "new"
        client.services.wait("app", version=client.services.remove("app").version)


@pytest.mark.nightly
@needs_root
@pytest.mark.usefixtures("podman")
def test_container_is_frozen_during_an_outage(node):
    script = """
        echo started; last=$(/busybox date +%s)
        while now=$(/busybox date +%s); [ $((now - last)) -lt 5 ]; do last=$now; /busybox sleep 0.1; done
    """
    with node.client() as client:
        task = client.tasks.submit(
            ["/busybox", "sh", "-c", script], image=IMAGE, on_disconnect="pause", time_limit_s=60
        ).id
        wait_until("it runs", lambda: "started" in node.cli("task", "logs", task).stdout)
        node.pause(node.members[0])
        time.sleep(10)
        node.resume(node.members[0])
        done = client.tasks.wait(task)
        assert done.state == "succeeded"
        assert done.attempt == 1


class Registry(http.server.SimpleHTTPRequestHandler):
    """Serves each directory that `podman push` wrote as a repository."""

    def translate_path(self, path):
        name, kind, digest = [*path.split("/")[2:], "", ""][:3]
        file = "manifest.json" if kind == "manifests" else digest.removeprefix("sha256:")
        return f"{self.directory}/{name}/{file}"

    def guess_type(self, path):
        return "application/vnd.oci.image.manifest.v1+json"


@pytest.mark.nightly
@needs_root
def test_node_removes_only_the_unused_images_that_it_pulled(monkeypatch):
    names = ("old", "pinned", "recent", "tagged", "running", "own", "again")
    with (
        tempfile.TemporaryDirectory() as name,
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Registry, directory=name)) as registry,
    ):
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        folder, host = Path(name), f"127.0.0.1:{registry.server_port}"
        for variable, text in {
            "CONTAINERS_CONF": SETTINGS.format(folder),
            "CONTAINERS_STORAGE_CONF": STORE.format(folder).replace("overlay", "vfs"),
            "CONTAINERS_REGISTRIES_CONF": f'[[registry]]\nlocation = "{host}"\ninsecure = true',
        }.items():
            (folder / variable).write_text(text)
            monkeypatch.setenv(variable, str(folder / variable))
        run = partial(output, program("podman", "podman"), environment=dict(os.environ))
        output("tar", "-C", folder, "-cf", folder / "image.tar", "CONTAINERS_CONF")
        for each in names:
            run("import", "--change", f"CMD {each}", folder / "image.tar", each)
            run("push", "--format=oci", "--digestfile", folder / f"{each}.digest", each, f"dir:{name}/{each}")
        run("rmi", "--all")
        run("pull", f"{host}/own")
        engine = ContainerEngine(program("podman", "podman"), "node", folder / "records")

        async def use_and_evict():
            for each in names:
                pin = f"@{(folder / 'pinned.digest').read_text()}" * (each == "pinned")
                assert (await engine.resolve(f"{host}/{each}{pin}", None, pull=True)).digests
            run("tag", f"{host}/tagged", "mine")
            run("tag", f"{host}/again", f"{host}/kept")
            for each in ("again", "old"):
                await engine.resolve(f"{host}/{each}", None, pull=True)
            run("create", "--network=host", f"{host}/running")
            for record in (folder / "records").iterdir():
                os.utime(record, (0, 0))
            await engine.resolve(f"{host}/recent", None, pull=False)
            await engine.evict_images()

        try:
            asyncio.run(use_and_evict())
            left = {each.rpartition("/")[2] for each in run("images", "--format={{.Repository}}").split()}
        finally:
            run("rm", "--all", "--force", "--time=0")
            registry.shutdown()
        assert left == {"recent", "tagged", "mine", "running", "own", "again", "kept"}
        assert len([*(folder / "records").iterdir()]) == 2
