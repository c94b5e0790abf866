"""Volumes, secret files, launcher tokens and outages on real nodes."""

import shutil
from pathlib import Path

import pytest
from dns import message, query

from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.cluster.services.instances import one_member
from tests.ports import free_port
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), one_member, pytest.mark.usefixtures("project")]
COUNT = ["sh", "-c", "cd $RAFTOS_VOLUME_MY_DATA; echo >> starts; echo $PWD $(wc -l < starts); exec sleep 999"]
PROBE = """
import json, os, re, sys, urllib.error, urllib.request

launcher = open(f"/proc/{os.getppid()}/environ").read()
token = re.search("RAFTOS_JOB_TOKEN=([^\\0]+)", launcher)[1]

def status(path, data=None):
    url = os.environ["RAFTOS_ENDPOINTS"].split(",")[0] + "/v1/" + path
    headers = {"Authorization": "Bearer " + token}
    request = urllib.request.Request(url, data, headers, method="PUT" if data else "GET")
    try:
        return urllib.request.urlopen(request).status
    except urllib.error.HTTPError as error:
        return error.code

paths = ("kv/get?key=key", "files/content/private", "secrets/list", "tasks/list", "status")
paths += ("files/content" + os.environ["RAFTOS_JOB_ROOT"] + "/runs/1/dump",)
found = ["RAFTOS_TOKEN" in os.environ, *map(status, paths), status("files/content/new", b"x")]
open(os.environ["RAFTOS_OUTPUT"] + "/found", "w").write(json.dumps(found))
print(open("input").read(), open("keys/key.bin", "rb").read(), oct(os.stat("keys/key.bin").st_mode))
"""


def report(client, name="db"):
    """The path of the volume and the number of starts, as an instance of the current version prints them."""
    found = []

    def has_printed():
        service = client.services.show(name)
        for each in service.instances:
            if each.state == "healthy" and each.version == service.version:
                found[:] = b"".join(piece.data for piece in client.tasks.logs(each.id)).decode().split()
        return bool(found)

    wait_until("an instance has started", has_printed, 60)
    return Path(found[0]), int(found[1])


@needs_root
def test_volume_keeps_its_data_through_a_change_of_owner_and_is_never_replaced_by_an_empty_one(
    cluster, tmp_path
):
    first, second = new_token(cluster, "first"), new_token(cluster, "second")
    with (
        isolated_agent(cluster, tmp_path / "agent"),
        client_of_token(cluster, first) as owner,
        cluster.client() as admin,
    ):
        owner.services.run("db", COUNT, volumes=["my-data"], drain_s=0)
        path, starts = report(owner)
        uid = path.stat().st_uid
        assert starts == 1
        assert path.parent.stat().st_mode & 0o777 == 0o710
        assert path.parent.stat().st_gid == uid
        admin.services.chown("db", f"token:{second.split('_')[2]}")
        assert report(admin) == (path, 2)
        assert (path / "starts").stat().st_uid != uid

        assert cluster.cli("volume", "rm", "my-data", "--yes").exit_code == 4
        assert "my-data" in cluster.cli("node", "remove", "agent", "--yes").stderr
        shutil.move(path, aside := path.with_name("aside"))
        admin.services.restart("db")
        wait_until("the alarm is raised", lambda: "SERVICE_DOWN" in cluster.cli("status").output, 90)
        assert f"restore {path}" in cluster.cli("service", "show", "db").stdout
        assert (
            'raftos_service_down{service_name="db"} 1'
            in cluster.ask(cluster.members[0], "/metrics").body.decode()
        )
        shutil.move(aside, path)
        admin.services.restart("db")
        assert report(admin) == (path, 3)

        logs = cluster.cli("service", "logs", "--previous", "db")
        assert logs.exit_code == 0
        assert [line[-1] for line in logs.stdout.splitlines()] == ["1", "2", "3"]
        assert cluster.cli("service", "logs", "--previous", "--since", "2099-01-01", "db").stdout == ""
        assert cluster.cli("service", "rm", "db").exit_code == 0
        assert "my-data" in cluster.cli("volume", "ls").stdout
        assert "Deleted" in cluster.cli("volume", "rm", "my-data", "--yes").stderr
        assert admin.volumes.list() == []
        assert not path.parent.exists()


def test_job_without_access_gets_its_files_and_no_usable_token(cluster):
    write({"probe.py": PROBE, "input": "given"})
    with cluster.client() as client:
        client.secrets.set("key", b"\0\xff")
        client.kv.put("key", "value")
        client.files.put("/private", b"x")
        options = ("--access", "none", "--secret-file", "key=keys/key.bin", "--input", "input")
        ran = cluster.cli("run", "probe.py", *options, "--output-dir", "out")
        assert ran.exit_code == 0, ran.output
        assert ran.stdout == "given b'\\x00\\xff' 0o100400\n", ran.output
        assert Path("out/found").read_text() == "[false, 403, 403, 403, 403, 403, 403, 403]"

        client.services.run("web", ["true"], access="none", secret_files=["key=key"], replicas=0)
        for script in ("probe.py", "probe.py", None, "probe.py"):
            client.services.update("web", ["changed"], script=script)
            assert client.services.show("web").current.spec.access is None
        assert "web" in cluster.cli("secret", "rm", "key").stderr


@pytest.mark.parametrize("target", ["all", "main"])
def test_cancelled_job_gets_its_signal_once_and_more_time_than_its_lease(cluster, target):
    write(
        {"slow.sh": "trap 'echo INT; sleep 6; echo done; exit' INT; echo ready; while :; do sleep 0.1; done"}
    )
    with cluster.client() as client:
        job = client.jobs.submit("slow.sh", stop_signal="SIGINT", stop_target=target, lost_after_s=1).id
        wait_until("it is ready", lambda: cluster.cli("task", "logs", job).stdout)
        client.tasks.cancel(job)
        client.tasks.wait(job)
    assert cluster.cli("task", "logs", job).stdout.split() == ["ready", "INT", "done"]


def test_dns_takes_turns_among_equally_near_instances(idle):
    idle.configure(idle.members[0], dns_listen=f"127.0.0.1:{(port := free_port())}")
    idle.start()
    idle.settle()
    with idle.client() as client:
        for address in ("127.0.0.2", "127.0.0.3"):
            client.services.register("web", address, 80, check="none")
        client.services.wait("web")
    question = message.make_query("web.service.raftos", "A")
    answers = (query.udp(question, "127.0.0.1", 5, port, one_rr_per_rrset=True) for _ in range(40))
    assert {str(each.answer[0][0]) for each in answers} == {"127.0.0.2", "127.0.0.3"}
