"""On the cluster of docs/howto/team.md, bob can neither read nor change anything of ann's.

Every attempt is first made by bob, and then by ann, for whom it must succeed.
"""

import base64
import json
import shlex
import ssl
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import ClientError

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.gateway import is_listening, needs
from tests.cluster.security.team_howto import LEAVE, SHARE, SMALL, Person, Team
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), needs_root, needs("tmux")]
DENIED, NOT_FOUND = 6, 3


def outcome(client, script):
    task = client.tasks.submit(["sh", "-c", script], needs=SMALL).id
    wait_until("the task ends", lambda: client.tasks.show(task).state in {"succeeded", "failed"}, 60)
    return client.tasks.show(task).state


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with ExitStack() as stack:
        yield Team(tmp_path_factory.mktemp("team"), stack)


ALL = ("login", "jwt", "task")
COMMANDS = [
    ("kv get ann/greeting", ALL, DENIED),
    ("kv put ann/greeting changed", ALL, DENIED),
    ("fs cat /home/ann/notes.txt", ALL, DENIED),
    ("fs put notes.txt /home/ann/notes.txt", ALL, DENIED),
    ("secret get ann/api-key", ALL, DENIED),
    ("task submit --cpu 0.01 --secret ann/api-key=KEY -- env", ALL, DENIED),
    ("secret set ann/api-key --file notes.txt", ("login",), DENIED),
    ("fs cat {input}", ALL, DENIED),
    ("fs put notes.txt {input}-other", ALL, DENIED),
    ("fs cat {output}", ALL, DENIED),
    ("fs put notes.txt {output}", ALL, DENIED),
    ("task logs {job}", ALL, NOT_FOUND),
    ("task show {job}", ALL, NOT_FOUND),
    ("task cancel {queued}", ("login",), NOT_FOUND),
    ("service logs ann--db", ALL, DENIED),
    ("volume rm old --yes", ("login",), NOT_FOUND),
    ("session show {session}", ALL, NOT_FOUND),
    ("session extend {session}", ("login",), NOT_FOUND),
]


@pytest.mark.parametrize(
    ("command", "credential", "code"),
    [(line, each, code) for line, kinds, code in COMMANDS for each in kinds],
)
def test_command_line(team, command, credential, code):
    line = f"raftos {command.format(**team.names)}"
    for person, expected in ((team.bob, code), (team.ann, 0)):
        done = person.run(line, RAFTOS_TOKEN=team.tokens[person][credential])
        assert done.returncode == expected, done.stderr


@pytest.mark.parametrize("method", ["get_object", "put_object", "delete_object"])
def test_s3(team, method):
    def request(person):
        keys = json.loads(person.ok("raftos token show --s3 -o json"))
        s3 = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=f"https://127.0.0.1:{team.port}",
            aws_access_key_id=keys["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=keys["AWS_SECRET_ACCESS_KEY"],
            verify=keys["AWS_CA_BUNDLE"],
        )
        try:
            if body := getattr(s3, method)(Bucket="home", Key="ann/object").get("Body"):
                body.read()
        finally:
            s3.close()

    team.clients[team.ann].files.put("/home/ann/object", b"value")
    with pytest.raises(ClientError, match="AccessDenied"):
        request(team.bob)
    request(team.ann)


@pytest.mark.parametrize("credential", ALL)
@pytest.mark.parametrize("verb", ["put", "range", "deleterange"])
def test_etcd(team, verb, credential):
    trust = ssl.create_default_context(cadata=team.ann.ok("raftos token ca"))

    def status(person):
        request = urllib.request.Request(
            f"https://127.0.0.1:{team.etcd_port}/v3/kv/{verb}",
            json.dumps({"key": base64.b64encode(b"/ann/key").decode()}).encode(),
            {"Authorization": team.tokens[person][credential]},
        )
        try:
            response = urllib.request.urlopen(request, context=trust, timeout=30)  # noqa: S310 - loopback
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    assert is_listening(team.etcd_port)
    assert status(team.bob) == 403
    assert status(team.ann) == 200


@pytest.mark.parametrize(
    "probe",
    [
        "grep -q KEY= /proc/{pid}/environ",
        "kill -CONT {pid}",
        "cat {home}/file",
        "touch {home}/other",
        "cat {volume}/file",
        "touch {volume}/other",
        "tmux -N -S {socket} capture-pane -p",
        "tmux -N -S {socket} send-keys Enter",
    ],
)
def test_inside_a_task(team, probe):
    """Ann's JWT and task credential are kept out too."""
    script = probe.format(**team.names)
    assert outcome(team.clients[team.bob], script) == "failed"
    for credential in ("jwt", "task"):
        line = f"raftos task submit --cpu 0.01 --wait -- sh -c {shlex.quote(script)}"
        done = team.ann.run(line, RAFTOS_TOKEN=team.tokens[team.ann][credential])
        assert done.returncode in {1, 2}, done.stderr
        assert "denied" in done.stderr.lower() or "not permitted" in done.stderr
    assert outcome(team.clients[team.ann], script) == "succeeded"


def test_task_credential_reads_only_the_secret_that_its_task_names(team):
    team.clients[team.ann].secrets.set("ann/other", "value")
    for credential, expected in (("jwt", DENIED), ("task", DENIED), ("login", 0)):
        token = team.tokens[team.ann][credential]
        assert team.ann.run("raftos secret get ann/other", RAFTOS_TOKEN=token).returncode == expected


def test_alarm_names_a_node_with_a_shared_uid(team, tmp_path):
    assert json.loads(team.admin.ok("raftos status -o json"))["alarms"] == []
    token = team.admin.ok("raftos token create --role member")
    line = f"raftos join 127.0.0.1:{team.port} --learner --token {token}"
    with Person(tmp_path, "db2").daemon(line, free_port(), RAFTOS_TASK_USER="nobody"):

        def alarms():
            found = json.loads(team.admin.run("raftos status -o json").stdout)["alarms"]
            return [(each["alarm"], each["node"]) for each in found]

        wait_until("the alarm is raised", lambda: alarms() == [("SHARED_UID", "db2")], 60)
        team.admin.ok(
            "raftos node remove db2 --yes --timeout 2m"
        )  # Later uploads would wait for its replica.


def test_sharing_and_leaving(team):
    for line in SHARE.splitlines():
        team.ann.ok(line)
    assert team.bob.ok("raftos fs cat /lab/notes.txt") == "notes"
    leave_team, remove, transfer = LEAVE.splitlines()
    assert "bob could have copied the token lab--ci" in team.ann.run(leave_team).stderr
    assert team.bob.run("raftos fs cat /lab/notes.txt").returncode == DENIED
    assert "are revoked" in team.admin.run("raftos user put ann --role user", "third\n").stderr
    listed = team.admin.run(remove).stderr
    assert all(
        each in listed for each in ("service ann--db", "volume data", "secret:ann/", "files:/home/ann")
    )
    declined = team.admin.run("raftos user rm ann --purge", "n\n")
    assert declined.returncode == 1
    assert "Warning: this permanently deletes service ann--db" in declined.stderr.splitlines()
    team.admin.ok(transfer)
    assert team.bob.ok("raftos fs cat /home/ann/notes.txt") == "notes"
    wait_until(
        "bob's instance has the volume",
        lambda: outcome(team.clients[team.bob], f"cat {team.names['volume']}/file") == "succeeded",
        90,
    )
    assert Path(team.names["home"]).is_dir()
    assert "--inherit" in team.admin.run("raftos user put ann --role user", "first\n").stderr
