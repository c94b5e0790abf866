"""Jobs, triggers and services of the previous release go on through a rolling upgrade, and are shown."""

from pathlib import Path

import pytest

from raftos import Client
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.compat.test_rolling_upgrade import under_load
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("project"),
]

ISOLATED = {"RAFTOS_TASK_USER": "nobody", "RAFTOS_TASK_UID_BASE": "200000"}
FILES = {
    "slow.sh": 'until [ -e "$1" ]; do sleep 0.2; done; echo done > $RAFTOS_OUTPUT/$RAFTOS_TASK_INDEX',
    "serve.sh": "exec sleep 900",
    "first.sh": "echo '[1, 2]' > $RAFTOS_RESULT",
    "copy.sh": "cp $1 $RAFTOS_OUTPUT",
    "nightly.toml": """
[steps.first]
script = "first.sh"
args = ["--all"]

[steps.second]
after = ["first"]
each = { result = "first" }
command = ["echo", "{}"]
""",
    "work.toml": """
[service.web]
script = "serve.sh"
args = ["8080"]
input = ["first.sh"]
cpu = 0.1

[trigger.nightly]
cron = "@yearly"
flow = "nightly.toml"

[trigger.copies]
cron = "@yearly"
script = "copy.sh"
args = ["{}"]
each-file = "/in/*"
output-to = "/out"
""",
}


def test_work_goes_on_and_is_shown_with_its_scripts(tmp_path_factory, home_in_memory):
    def cli(release, *arguments):
        return release.cli(*arguments, home=home_in_memory)

    def fire(name):
        done = client.tasks.wait(client.triggers.fire(name).id, timeout_s=120)
        assert done.state == "succeeded", done.reason

    def instances():
        return [each.id for each in client.services.show("web").instances]

    old = build(PREVIOUS, tmp_path_factory.mktemp("release"))
    write(FILES)
    work = Path("work.toml").absolute()
    gate = Path("gate").absolute()
    try:
        cli(old, "dev", "start", "--detach")
        old.cli("dev", "add", "--agent", home=home_in_memory, variables=ISOLATED)
        with Client(timeout_s=60) as client:
            client.files.put("/in/a", b"a")
            cli(old, "apply", "-f", work, "--wait")
            options = ("--count", 2, "--cpu", 0.1, "--node", "n1", "--output-to", "/slow", "--detach")
            array = cli(old, "run", Path("slow.sh").absolute(), *options, "--", gate).strip()
            wait_until("the array runs", lambda: client.tasks.show(array).states == {"running": 2})
            before = instances()

            with under_load(old, home_in_memory):
                for number in (1, 2, 3):
                    assert client.jobs.run("first.sh").result == [1, 2]
                    client.triggers.apply("new", flow="nightly.toml", cron="@yearly", priority=number)
                    fire("copies")
                    cli(CURRENT, "dev", "restart", number)
                wait_until("the new level is enabled", lambda: client.status().level == LEVEL)
                for name in ("nightly", "copies", "new"):
                    fire(name)

            assert "./slow.sh" in cli(CURRENT, "task", "ls", array)
            assert f"./slow.sh {gate}" in cli(CURRENT, "task", "show", array)
            assert "./first.sh --all" in cli(CURRENT, "trigger", "show", "nightly")
            assert "./copy.sh '{}'" in cli(CURRENT, "trigger", "show", "copies")
            assert "/in/*" in cli(CURRENT, "trigger", "show", "copies")
            assert "./serve.sh 8080" in cli(CURRENT, "service", "show", "web")
            assert "service.web: unchanged" in cli(CURRENT, "apply", "-f", work)
            assert instances() == before
            gate.touch()
            assert client.tasks.wait(array, timeout_s=60).state == "succeeded"
            assert client.files.cat("/slow/1") == b"done\n"
            assert client.files.cat("/out/a") == b"a"

            # The released client updates a service that has a typed job, and fetches a typed job's outputs.
            cli(CURRENT, "service", "update", "web", "--script", Path("serve.sh").absolute(), "--input", "")
            cli(old, "service", "update", "web", "--script", Path("slow.sh").absolute(), "--", "never")
            assert client.services.show("web").current.command[-2:] == ("./slow.sh", "never")
            job = client.jobs.run("slow.sh", [str(gate)], where={"node": "n1"})
            fetch = "import raftos, sys; raftos.Client().jobs.fetch(*sys.argv[1:])"
            old.run("python", "-c", fetch, job.id, Path("fetched").absolute(), home=home_in_memory)
            assert Path("fetched/0").read_text() == "done\n"
    finally:
        CURRENT.cli("dev", "stop", home=home_in_memory, check=False)
