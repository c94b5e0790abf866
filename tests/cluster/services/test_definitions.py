"""A service's export, history and resource use, and `--env-file`."""

import json
import shlex
import sys
import tomllib

import pytest

from raftos.client.options.table import options_of
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("project")]

DEFINITIONS = {
    "plain": ["-- sleep 'a \"b\"\n\x1b\x9b\u202e é'"],
    "task": [
        (
            "--singleton --cpu 1234.567 --memory 1000001B --gpu 1 --resource a.b=2 --node n9 --env A=hunter2 "
            "--secret key=K --secret-file key=k.pem --access viewer --output-limit 32MiB "
            "--time-limit 36h --stop-signal INT --stop-timeout 1001ms --stop-target main --lost-after 90s "
            "--on-disconnect pause --volume data --before 'echo a' --check 'test -e a' -- true"
        )
    ],
    "web": [
        (
            "--min 2 --max 5 --target cpu=70 --scale-down-after 0 --port http=8080 --port admin "
            "--check-host a.test --check-interval 5s --check-timeout 1s --tls --reload-signal HUP "
            "--route a.test/api --route '*.b.test' --rate-limit 9 --replace-after 0 --drain 0 "
            "--healthy-deadline 5m --max-unavailable 1 --check http:/up --spread zone "
            "--min-healthy 1s -- true"
        )
    ],
    "everywhere": [
        "--every-node --cwd /srv --resource cpu=0 --resource gpu=0 --port p --check tcp --tls -- true"
    ],
    "lab--web": ["--team lab --script app.sh"],
    "image": ["--image redis --volume cache:/data --replicas 0"],
    "script": ["--script app.sh --input static --keep-logs --replicas 3 -- -v"],
    "script-in-image": ["--image debian --input static -- ls"],
    "no-access": ["--script app.sh --access none"],
    "more-access": ["--script app.sh --access none", "--access user"],
    "former-script": ["--script app.sh --access viewer", "-- true"],
}


def ok(node, line):
    done = node.cli(*shlex.split(line))
    assert done.exit_code == 0, done.stderr
    return done.stdout


def test_definitions_cover_every_task_option():
    used = {"--label", *(word for lines in DEFINITIONS.values() for word in lines[0].split())}
    assert {f"--{option.name}" for option in options_of("service")} <= used


@pytest.mark.parametrize("name", DEFINITIONS)
def test_applying_an_export_changes_nothing(node, name):
    write({"app.sh": "", "static/page": "", "key": "hunter2"})
    ok(node, "secret set key --file key")
    if name.startswith("lab--"):
        ok(node, "team create lab")
    first, *updates = DEFINITIONS[name]
    ok(node, f"service run {name} --label never=placed {first}")
    for update in updates:
        ok(node, f"service update {name} {update}")
    write({"out.toml": (text := ok(node, f"service export {name}"))})
    assert "hunter2" not in text
    assert text.replace("\n", "").isprintable()
    assert ok(node, "apply -f out.toml") == f"service.{name}: unchanged\n"


def test_edited_export_keeps_values_and_a_copy_needs_them(node):
    ok(node, "service run old --replicas 0 --memory 200MiB --env A=1 -- true")
    text = ok(node, "service export old")
    assert tomllib.loads(text)["service"]["old"] == {
        "command": ["true"], "replicas": 0, "cpu": 0.1, "memory": "200MiB", "keep-env": ["A"],
    }  # fmt: skip
    copy = text.replace("service.old", "service.copy")
    write({"edit": text.replace("200MiB", "1GiB"), "copy": copy, "full": copy + "env = {A = 2}"})
    ok(node, "apply -f edit")
    newest = json.loads(ok(node, "service history old -o json"))["items"][0]
    assert [each["field"] for each in newest["changes"]] == ["needs.memory"]
    assert node.cli("apply", "-f", "copy").exit_code == 2
    assert node.cli("service", "show", "copy").exit_code == 3
    assert "created" in ok(node, "apply -f full")


def test_history_names_a_changed_variable_without_its_value(node):
    ok(node, "service run log --replicas 0 --env LOG=hunter1 --env SAME=hunter -- true")
    ok(node, "service update log --env LOG=hunter2 --memory 200MiB")
    with node.client() as client:
        new, old = client.services.history("log").items
    assert new.version == 2
    assert new.previous == 1
    assert old.previous is None
    assert [(each.field, each.old, each.new) for each in new.changes] == [
        ("env.LOG", "(hidden)", "(hidden)"),
        ("needs.memory", None, 200 << 20),
    ]
    assert "env.LOG, needs.memory" in (shown := ok(node, "service show log"))
    assert 'memory = "200MiB"' in shown
    assert "+ needs.memory = 209715200" in (history := ok(node, "service history log"))
    assert "hunter" not in shown + history + ok(node, "service history log -o json")
    assert [node.cli("service", verb, "none").exit_code for verb in ("history", "export")] == [3, 3]


def test_external_service_is_shown_but_not_exported(node):
    ok(node, "service register outside 127.0.0.1:9 --check none")
    assert "127.0.0.1:9" in ok(node, "service show outside")
    assert node.cli("service", "export", "outside").exit_code == 2


def test_apply_notices_a_new_image(node):
    with node.client() as client:
        client.services.apply("redis", image="redis:7", replicas=0)
        client.services.apply("redis", image="redis:8", replicas=0)
        assert client.services.show("redis").current.spec.image == "redis:8"


@pytest.mark.nightly
def test_stats_sum_the_processes_of_an_instance(node):
    program = "import os\nos.fork()\nheld = b'x' * (50 << 20)\nwhile True: pass"
    with node.client() as client:
        client.services.run("busy", [sys.executable, "-c", program], drain_s=0)

        def is_measured():
            return any(s.cpu_percent and s.memory_bytes > 100 << 20 for s in client.services.stats("busy"))

        wait_until("both processes are counted", is_measured, 60)
        shown = json.loads(ok(node, "service show busy -o json"))
        assert [each["id"] for each in shown["stats"]] == [shown["instances"][0]["id"]]
        assert "MiB" in ok(node, "service show busy")
        client.services.remove("busy")


@pytest.mark.parametrize("command", ["task submit --wait", "exec n1"])
def test_later_env_files_and_env_take_precedence(node, command):
    write({"a.env": "A=1\nB=1\nC=1", "b.env": "B=2\nC=2"})
    assert ok(node, f"{command} --env C=3 --env-file a.env --env-file b.env -- printenv A B C") == "1\n2\n3\n"


def test_env_file_of_apply_is_relative_to_its_document(node):
    common = 'command = "true"\nenv-file = ".env"\n'
    document = f'[service.e]\n{common}replicas = 0\n[trigger.e]\n{common}cron = "@yearly"'
    write({"app/.env": "A=1", "app/app.toml": document})
    assert ok(node, "apply -f app/app.toml").count("+ env.A") == 2
