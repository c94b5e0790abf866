"""Failures, flows and projects of a second user's triggers, on the cluster of docs/howto/team.md."""

import json

import pytest

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.team import public_installation
from tests.cluster.security.team_howto import INIT, SET_UP, Person
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs_root]
FLOW = """
[steps.split]
command = "echo '[1, 2]' > $RAFTOS_RESULT"
[steps.work]
after = ["split"]
each = { result = "split" }
script = "work.sh"
args = ["{}"]
secrets = ["ann/key=KEY"]
"""


@pytest.fixture(scope="module")
def people(tmp_path_factory):
    """The member has one core."""
    folder, port = tmp_path_factory.mktemp("team"), free_port()
    admin, ann, bob = (Person(folder, name) for name in ("db1", "ann", "bob"))
    with public_installation() as public:
        variables = {"RAFTOS_RESOURCES": "cpu=1000", "RAFTOS_TASK_ENV": f"PATH={public}:/usr/bin:/bin"}
        with admin.daemon(INIT, port, **variables):
            for line in SET_UP.splitlines():
                admin.ok(line, "first\n")
            for person in (ann, bob):
                person.ok(f"raftos login 127.0.0.1:{port} --user {person.name}", "y\nfirst\n")
            yield admin, ann, bob


def show(person, name):
    return json.loads(person.ok(f"raftos trigger show {name} -o json"))


def fire(person, name, state):
    person.ok(f"raftos trigger fire {name}")
    wait_until("the run ends", lambda: show(person, name)["last"]["state"] not in {"pending", "running"}, 90)
    assert show(person, name)["last"]["state"] == state, person.run(f"raftos trigger logs {name}")


def test_failure_of_a_project_notifies_its_owner_until_the_next_success(people):
    admin, ann, bob = people
    for person in (ann, bob):
        person.ok(
            f"raftos trigger add {person.name}--page --alarm TRIGGER_FAILED -- printenv RAFTOS_TRIGGER_DATA"
        )
    (ann.folder / "app").mkdir()
    (ann.folder / "app/main.py").write_text("import lib; print('code', lib.CODE); raise SystemExit(lib.CODE)")
    (ann.folder / "app/lib.py").write_text("CODE = 3")
    add = "raftos trigger add ann--app --cron @yearly --project app -m main --replace"
    ann.ok(add)
    assert ann.run("raftos trigger logs ann--app").returncode == 3
    fire(ann, "ann--app", "failed")
    wait_until(
        "ann is notified", lambda: '"trigger":"ann--app"' in ann.run("raftos trigger logs ann--page").stdout
    )
    assert "TRIGGER_FAILED" in admin.run("raftos status").stderr
    assert "failing" in ann.ok("raftos trigger ls")
    assert "3" in show(ann, "ann--app")["last"]["reason"]
    assert show(bob, "bob--page")["fired"] == 0
    assert bob.run("raftos trigger logs ann--app").returncode == 6
    (ann.folder / "app/lib.py").write_text("CODE = 0")
    ann.ok(add)
    fire(ann, "ann--app", "succeeded")
    assert [ann.ok(f"raftos trigger logs ann--app {flag}") for flag in ("", "--failed")] == [
        "code 0",
        "code 3",
    ]
    wait_until("the alarm clears", lambda: "TRIGGER_FAILED" not in admin.run("raftos status").stderr)


def test_replace_unblocks_a_schedule_whose_run_cannot_start(people):
    _, ann, _ = people
    add = "raftos trigger add ann--typo --cron '*/2 * * * * *' --replace"
    ann.ok(f"{add} --label disk=typo -- true")
    wait_until("the run is stuck", lambda: "stuck" in show(ann, "ann--typo")["warning"], 60)
    assert "disk=typo" in show(ann, "ann--typo")["last"]["reason"]
    ann.ok(f"{add} -- true")
    wait_until("a run succeeds", lambda: show(ann, "ann--typo")["succeeded_ms"])
    assert not show(ann, "ann--typo")["failing"]
    ann.ok("raftos trigger rm ann--typo")


def test_flow_runs_with_secrets_and_reports_its_steps(people):
    admin, ann, _ = people
    assert '"cli":"yes"' in "".join(admin.ok("raftos node show db1 -o json").split())
    ann.ok("raftos secret set ann/key", "value\n")
    (ann.folder / "flow.toml").write_text(FLOW)
    add = "raftos trigger add ann--flow --cron @yearly --flow flow.toml --replace"

    def run(script, state, options=""):
        (ann.folder / "work.sh").write_text(script)
        ann.ok(f"{add} {options}")
        fire(ann, "ann--flow", state)
        return json.loads(ann.ok("raftos flow ls -o json"))["items"][0]["id"]

    assert ann.run(add).returncode == 2
    assert ann.run(f"{add} -- true").returncode == 2
    first = run('echo "$1 ${#KEY} $RAFTOS_TRIGGER_CAUSE"', "succeeded")
    assert "2 5 manual" in ann.ok(f"raftos flow logs {first} work")
    revision = show(ann, "ann--flow")["revision"]
    ann.ok(add)
    assert show(ann, "ann--flow")["revision"] == revision

    second = run("echo broken >&2; [ $RAFTOS_TASK_ATTEMPT = 2 ]", "failed")
    assert "broken" in ann.ok("raftos trigger logs ann--flow")
    ann.ok(f"raftos flow retry {second}")
    run("[ $RAFTOS_TASK_ATTEMPT = 2 ]", "succeeded", "--retries 1")
    last = run("sleep 600", "failed", "--time-limit 15s")
    wait_until("its steps are cancelled", lambda: "cancelled" in ann.ok(f"raftos flow show {last}"))
    assert len(ann.ok("raftos flow ls -o name").split()) == 4
