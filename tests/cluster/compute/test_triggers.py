"""Triggers and `raftos apply` on real daemons."""

import json
import shlex
from datetime import datetime

import pytest

from raftos.errors import Denied
from tests.cluster.harness.agents import client_of_token, new_token
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(240)
one_member = pytest.mark.parametrize("idle", [1], indirect=True)
FILE = """
[service.web]
command = ["sleep", "600"]
env = { KEY = "first-value" }
max = 3
drain = 0
min-healthy = "500ms"

[trigger.load]
script = "load.sh"
event = "files"
"""


def cli(cluster, line, code=0):
    done = cluster.cli(*shlex.split(line))
    assert done.exit_code == code, done.output
    return done.output


@pytest.fixture
def file(tmp_path):
    (tmp_path / "load.sh").write_text('echo "$RAFTOS_TRIGGER_DATA" | tee "$RAFTOS_OUTPUT/seen"')
    (tmp_path / "app.toml").write_text(FILE)
    return tmp_path / "app.toml"


@one_member
def test_bad_input_changes_nothing_and_a_trigger_fires(cluster, file):
    for options, named in {
        "--cron '61 * * * *'": "minute",
        "--cron @daily --zone Europe": "'Europe'",
        "--cron @daily --event kv": "exactly one",
        "--event tasks.ended": "itself",
        "--event kv.put": "kv.written",
        "--alarm NO_QUORUM": "prometheus",
        "--alarm DOWN --input absent": "absent",
    }.items():
        assert named in cli(cluster, f"trigger add job {options} -- true", 2)
    for line, named in {
        "retrys = 1": "'retries'",
        "retries = [1, 2]": "one value",
        "env.V = 1.10": "env.V",
        "overlap = 'no'": "trigger.load",
        "[services.x]": "[service.NAME]",
        "[trigger.x]\ncommand = 'true'\nalarm = 'UP'": "unknown alarm",
        "oops": "TOML",
    }.items():
        file.write_text(FILE + line)
        assert named in cli(cluster, f"apply -f {file}", 2)
    with cluster.client() as client:
        assert client.triggers.list() == client.services.list() == []
        cli(cluster, "trigger add job --event kv -- printenv RAFTOS_TRIGGER_DATA")
        cli(cluster, "trigger add job --event kv -- true", 4)
        client.kv.put("{} $(x)", b"")
        wait_until("it has run", lambda: "succeeded" in cli(cluster, "trigger show job"))
        assert '"key":"{} $(x)"' in cli(cluster, f"task logs {client.triggers.show('job').last.task}")
    for verb in ("pause", "fire", "resume", "rm"):
        cli(cluster, f"trigger {verb} job")
    cli(cluster, "trigger show job", 3)


@pytest.mark.nightly
@one_member
def test_apply_writes_only_what_differs(cluster, file):
    def apply(options="", code=0):
        return cli(cluster, f"apply -f {file} {options}", code)

    with cluster.client() as client, client_of_token(cluster, new_token(cluster, "other")) as other:
        assert apply("--dry-run").count("created (dry run)") == 2
        assert [*client.files.ls("/"), *client.services.list()] == []
        apply("--wait")
        client.services.scale("web", 2)
        client.services.wait("web")
        index = cluster.node(cluster.members[0])["applied_index"]
        assert [each["result"] for each in json.loads(apply("-o json"))["items"]] == ["unchanged"] * 2
        assert cluster.node(cluster.members[0])["applied_index"] == index
        with pytest.raises(Denied):
            other.services.apply("web", ["true"], dry_run=True)
        with pytest.raises(Denied):
            other.triggers.apply("load", ["true"], event="kv", dry_run=True)
        client.files.put("/new", b"x")
        wait_until("the script has run", lambda: "succeeded" in cli(cluster, "trigger show load"))
        file.write_text(FILE.replace("first", "second").replace("600", "never"))
        failed = apply("--wait", 1)
        assert "rolled back" in failed
        assert '+ env.KEY = "(hidden)"' in failed
        assert "-value" not in failed
        [run] = client.triggers.show("load").runs
        [seen] = client.jobs.fetch(run.task, file.parent / "out")
        assert '"/new"' in seen.read_text()


@pytest.mark.nightly
def test_per_second_trigger_has_no_gap_or_duplicate_over_five_leader_kills(cluster):
    with cluster.client(timeout_s=60) as client:
        triggers = client.triggers
        argv = ["sh", "-c", r"echo \"$RAFTOS_TRIGGER_TIME\" > $RAFTOS_RESULT"]
        triggers.add("tick", argv, cron="* * * * * *", overlap="allow", catch_up="all", losses=10)
        for _ in range(5):
            cluster.kill(leader := cluster.leader())
            wanted = triggers.show("tick").fired + 2
            wait_until("the new leader fires", lambda wanted=wanted: triggers.show("tick").fired >= wanted)
            cluster.start(leader)
        triggers.pause("tick")
        results = [client.tasks.wait(each.id).result for each in client.tasks.list()]
        seconds = sorted(int(datetime.fromisoformat(each).timestamp()) for each in results)
        assert seconds == list(range(seconds[0], seconds[0] + triggers.show("tick").fired))
        triggers.add("page", ["true"], alarm="DOWN")
        cluster.kill(cluster.followers()[0])
        wait_until("the alarm fires", lambda: triggers.show("page").fired > 0)
