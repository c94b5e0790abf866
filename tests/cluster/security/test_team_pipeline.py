"""On a default `raftos init`, a team runs the guides' recipes, and its pipeline outlives its author.

ann owns the team lab, bob is a member, and eve is not. The tests are one story, and run in order.
"""

import json
import shlex
import subprocess
import tarfile
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.gateway import RAFTOS
from tests.cluster.security.team_howto import Person
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), needs_root]
BAD_INPUT = 2
DENIED = 6
NOT_FOUND = 3
PIPELINE = """
[service.lab--db]
script = "db.sh"
volume = "data"
min-healthy = 0
drain = 0

[trigger.lab--count]
cron = "@yearly"
script = "count.sh"
args = ["{}"]
each-file = "/lab/in/*.txt"
output-to = "/lab/counts"
cpu = 0.1

[trigger.lab--nightly]
cron = "@yearly"
flow = "nightly.toml"
notify = "lab"
"""
NIGHTLY = """
[steps.check]
command = "cat gate && test $(cat gate) = open && test $LAB_KEY = hunter2"
inputs = ["raftos:///lab/gate"]
secrets = ["lab/key"]
cpu = 0.1

[steps.report]
script = "report.sh"
after = ["check"]
output-to = "/lab/reports"
cpu = 0.1
"""
FAN_OUT = """
[steps.list]
command = "test -e ~/ready && echo '[1, 2]' > $RAFTOS_RESULT"
cpu = 0.1

[steps.each]
command = ["sh", "-c", "id -u > $RAFTOS_OUTPUT/uid-$0", "{}"]
after = ["list"]
each = { result = "list" }
cpu = 0.1
"""
FILES = {
    "pipeline.toml": PIPELINE,
    "nightly.toml": NIGHTLY,
    "fan.toml": FAN_OUT,
    "db.sh": "#!/bin/sh\nid -u > $RAFTOS_VOLUME_DATA/uid\necho first\nexec sleep 1000\n",
    "count.sh": '#!/bin/sh\nwc -w < "$1" > "$RAFTOS_OUTPUT/$(basename "$1")"\n',
    "report.sh": "#!/bin/sh\necho broken\nexit 1\n",
    "uid.sh": "#!/bin/sh\nid -u | tee $RAFTOS_OUTPUT/uid\n",
    "a.txt": "one two three\n",
    "gate": "open\n",
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lab")
    admin, ann, bob, eve = (Person(folder, name) for name in ("db1", "ann", "bob", "eve"))
    port = free_port()
    with admin.daemon("raftos init", port, RAFTOS_RESOURCES="cpu=16000"):
        admin.ok("raftos user put ann --role user", "first\n")
        admin.ok("raftos team create lab --owner ann")
        admin.ok("raftos user put bob --role user --team lab", "first\n")
        admin.ok("raftos user put eve --role user", "first\n")
        for person in (ann, bob, eve):
            person.ok(f"raftos login 127.0.0.1:{port} --user {person.name}", "y\nfirst\n")
            for name, text in FILES.items():
                (person.folder / name).write_text(text)
        yield SimpleNamespace(admin=admin, ann=ann, bob=bob, eve=eve)


def shown(person, line):
    return json.loads(person.ok(f"{line} -o json"))


def fire(person, trigger):
    """Run a trigger to its end, and return its task and whether it succeeded."""
    task = person.ok(f"raftos trigger fire {trigger}")
    return task, person.run(f"raftos task wait {task}").returncode == 0


@contextmanager
def following(person, line, first_output):
    """Start a command that follows something, and yield its process once it has printed `first_output`."""
    output = person.folder / f"{line.split()[1]}.followed"
    with output.open("w") as file:
        arguments = [RAFTOS, *shlex.split(line)[1:]]
        process = subprocess.Popen(arguments, env=person.environment, stdout=file, stderr=file)
    try:
        wait_until(f"`{line}` prints", lambda: first_output in output.read_text(), 60)
        yield process
    finally:
        process.kill()
        process.wait(10)


def test_members_share_files_keys_chat_and_secrets(lab):
    lab.bob.ok("raftos fs put a.txt /lab/in/a.txt")
    lab.bob.ok("raftos fs put gate /lab/gate")
    lab.bob.ok("raftos kv put lab/stage draft")
    lab.bob.ok("raftos chat create lab")
    lab.bob.ok("raftos chat send lab hello")
    lab.bob.ok("raftos secret set lab/key", "hunter2")
    assert lab.ann.ok("raftos fs cat /lab/in/a.txt") == "one two three"
    assert lab.ann.ok("raftos kv get lab/stage") == "draft"
    assert "hello" in lab.ann.ok("raftos chat history lab")
    assert lab.ann.ok("raftos secret get lab/key") == "hunter2"


def test_job_has_the_uid_of_the_team_and_not_of_its_author(lab):
    lab.job = lab.bob.ok("raftos run uid.sh --team lab --cpu 0.1 --keep-logs --detach")
    lab.uid = lab.ann.ok(f"raftos run --attach {lab.job} --output-dir out")
    assert (lab.ann.folder / "out/uid").read_text().strip() == lab.uid
    assert lab.ann.ok(f"raftos fs ls /.jobs/lab/logs/{lab.job}")
    assert lab.admin.ok("raftos task submit --team lab --cpu 0.1 --wait -- id -u") == lab.uid
    assert lab.bob.ok("raftos run uid.sh --cpu 0.1") not in {lab.uid, "0"}
    assert lab.uid != "0"


def test_teammate_retries_a_flow_whose_driver_submits_its_last_step(lab):
    lab.flow = lab.bob.ok("raftos flow run fan.toml --team lab --detach")
    assert lab.ann.run(f"raftos flow resume {lab.flow}").returncode == 1
    lab.ann.ok("raftos task submit --team lab --cpu 0.1 --wait -- sh -c 'touch ~/ready'")
    lab.ann.ok("raftos flow retry fan --detach")
    wait_until("the flow ends", lambda: shown(lab.bob, "raftos flow show fan")["state"] != "running", 120)
    lab.bob.ok(f"raftos flow show {lab.flow} --output-dir fan")
    assert (lab.bob.folder / "fan/each/uid-2").read_text().strip() == lab.uid


def test_applied_pipeline_belongs_to_the_team(lab):
    lab.bob.ok("raftos apply -f pipeline.toml --team lab --wait")
    assert lab.ann.ok("raftos apply -f pipeline.toml --dry-run").count("unchanged") == 3
    _, has_succeeded = fire(lab.ann, "lab--count")
    assert has_succeeded
    assert lab.bob.ok("raftos fs cat /lab/counts/a.txt") == "3"
    lab.ann.ok("raftos volume export data /lab/data.tar")
    lab.ann.ok("raftos fs get /lab/data.tar data.tar")
    with tarfile.open(lab.ann.folder / "data.tar") as archive:
        [name] = [each for each in archive.getnames() if each.endswith("uid")]
        assert archive.extractfile(name).read().decode().strip() == lab.uid
    lab.ann.ok("raftos volume import copy /lab/data.tar --team lab --node db1")
    assert {each["owner"] for each in shown(lab.bob, "raftos volume ls")["items"]} == {"lab"}
    lab.ann.ok("raftos volume export --home db1 /lab/home.tar --team lab")


def test_commands_do_not_guess_the_owner(lab):
    bob = lab.bob
    (bob.folder / "other.toml").write_text('[service.lab--a]\nteam = "ops"\ncommand = "true"\n')
    assert bob.run("raftos apply -f other.toml --team lab").returncode == BAD_INPUT
    assert bob.run("raftos run uid.sh --team ''").returncode == BAD_INPUT
    assert bob.run("raftos logs uid.sh").returncode == BAD_INPUT
    own = bob.ok("raftos flow run fan.toml --detach")
    assert bob.run("raftos flow show fan").returncode == BAD_INPUT
    assert {each["id"]: each["team"] for each in shown(bob, "raftos flow ls")["items"]}[own] is None
    again = shown(bob, "raftos flow run fan.toml --team lab --reuse fan")
    assert {step["reason"] for step in again["steps"]} == {"reused"}


def test_admin_repairs_the_trigger_of_a_user(lab):
    lab.admin.ok("raftos trigger add eve--nightly --cron @yearly -- false")
    lab.admin.ok("raftos trigger chown eve--nightly eve")
    script = lab.eve.folder / "uid.sh"
    lab.admin.ok(f"raftos trigger add eve--nightly --replace --cron @yearly --cpu 0.1 --script {script}")
    _, has_succeeded = fire(lab.eve, "eve--nightly")
    assert has_succeeded


def test_removal_ends_the_followers_of_a_member(lab):
    lab.failed, has_succeeded = fire(lab.bob, "lab--nightly")
    assert not has_succeeded
    followers = {
        "raftos chat follow lab --since 0": "hello",
        "raftos kv watch lab/ --prefix --initial": "draft",
        "raftos service logs -f lab--db": "first",
    }
    with ExitStack() as stack:
        started = [stack.enter_context(following(lab.bob, *each)) for each in followers.items()]
        lab.ann.ok("raftos team remove lab bob")
        assert [process.wait(60) for process in started] == [DENIED] * len(followers)
    lab.admin.ok("raftos user rm bob --purge --yes")


def test_teammate_repairs_the_pipeline_of_a_removed_author(lab):
    ann = lab.ann
    assert "lab--nightly" in ann.ok("raftos chat history lab")
    assert "broken" in ann.ok("raftos flow logs nightly report")
    assert ann.run("raftos flow retry nightly").returncode == 1
    (ann.folder / "report.sh").write_text("#!/bin/sh\necho repaired > $RAFTOS_OUTPUT/report\n")
    assert "trigger.lab--nightly: updated" in ann.ok("raftos apply -f pipeline.toml")
    _, has_succeeded = fire(ann, "lab--nightly")
    assert has_succeeded
    assert ann.ok("raftos fs cat /lab/reports/report") == "repaired"
    ann.ok(f"raftos flow run fan.toml --team lab --reuse {lab.flow}")
    (ann.folder / "db.sh").write_text("#!/bin/sh\nexec sleep 2000\n")
    ann.ok("raftos service update lab--db --script db.sh --wait")
    ann.ok("raftos service rollback lab--db --to 1 --wait")
    assert "first" in ann.ok("raftos service logs lab--db")


def test_outsider_sees_none_of_it(lab):
    rejected = {
        "fs cat /lab/in/a.txt": DENIED,
        "fs ls /.jobs/lab": DENIED,
        "kv get lab/stage": DENIED,
        "chat history lab": DENIED,
        "secret get lab/key": DENIED,
        "service logs lab--db": DENIED,
        "trigger fire lab--nightly": DENIED,
        "run uid.sh --team lab --detach": DENIED,
        "volume export data /home/eve/data.tar": NOT_FOUND,
        f"task ls {lab.failed}": NOT_FOUND,
        f"task logs {lab.job}": NOT_FOUND,
        f"flow show {lab.flow}": NOT_FOUND,
    }
    assert {line: lab.eve.run(f"raftos {line}").returncode for line in rejected} == rejected
    for kind in ("task", "flow", "service", "trigger", "volume", "team"):
        assert "lab" not in lab.eve.ok(f"raftos {kind} ls -o json")
