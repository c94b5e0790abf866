"""The runbooks for recovery, restore and removal with one step left out, and the recipe for daily backups.

Every run stops at a command that fails with an error message, or ends with all acknowledged data.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cluster.harness.hosts import RAFTOS, Hosts
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
GUIDES = Path(__file__).parents[3] / "docs" / "operations"
FILES = {f"/d{number}/file": os.urandom(20_000) for number in range(5)}


class Stopped(Exception):
    """A command of the runbook failed, and the operator stops there."""


def documented(page, text):
    """Return the code block of a guide that contains `text`."""
    blocks = re.findall(r"```\w+\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)
    [block] = [each for each in blocks if text in each]
    return block


def shell(hosts, script, number=0):
    """Run commands of a guide on a member's host. Raises Stopped."""
    places = {
        "/var/lib/raftos/member": hosts.directory(number),
        "/mnt": hosts.folder,
        "/tmp/backup.snapshot": hosts.directory(number) / "backup.snapshot",  # noqa: S108 - replaced
        "/usr/local/bin/raftos": RAFTOS,
        "URL": hosts.url(number),
    }
    script = re.sub("|".join(places), lambda found: shlex.quote(str(places[found[0]])), script)
    path = os.pathsep.join([str(RAFTOS.parent), os.environ["PATH"]])
    environment = hosts.environment | {"RAFTOS_ENDPOINTS": hosts.url(number), "PATH": path}
    done = subprocess.run(
        ["bash", "-c", script], env=environment, cwd=hosts.folder, capture_output=True, text=True, check=False
    )
    if done.returncode:
        assert "Traceback" not in done.stderr
        raise Stopped(done.stderr)
    return done.stdout


def follow(steps, omitted):
    """Run the steps except one, and return the error at which they stopped; empty if there was none."""
    assert omitted is None or omitted in steps
    try:
        for name, step in steps.items():
            if name != omitted:
                step()
    except Stopped as error:
        return str(error) or "an error without a message"
    return ""


def start(hosts, *numbers):
    for number in numbers:
        if number not in hosts.processes:
            hosts.start(number)


def stop(hosts):
    hosts.kill(*hosts.processes)


def start_filled(hosts, count):
    start(hosts, *range(count))
    hosts.wait_for_voters(count)
    with hosts.client() as client:
        client.files.put_many(list(FILES.items()))
        client.kv.put("key", "acknowledged")
    wait_until("the files are replicated", lambda: hosts.run("fs", "fsck").returncode == 0, 90)


def assert_all_data(hosts):
    with hosts.client() as client:
        assert client.kv.get("key").value == b"acknowledged"
        assert {path: client.files.cat(path) for path in FILES} == FILES


def assert_outcome(hosts, error, expected):
    if expected:
        assert expected in error
    else:
        assert not error
        assert_all_data(hosts)


@pytest.mark.parametrize(
    ("omitted", "expected"),
    [
        (None, ""),
        ("back up", ""),
        ("stop the chosen member", "another daemon uses the data directory"),
        ("stop the others", "members of this cluster still run: n1"),
        ("recover", "no leader"),
        ("rejoin", ""),
        ("start", "no member is listening"),
        ("restore the contents", ""),
    ],
)
def test_recovery(tmp_path, omitted, expected):
    """Two of four members are lost, so each file has a replica on n0 or n1."""

    def run(text, number=0, more=""):
        return lambda: shell(hosts, documented("disaster-recovery.md", text).strip() + more, number)

    def start_survivors():
        start(hosts, 0, 1)
        if omitted == "recover":
            wait_until("n0 responds", lambda: "n0" in hosts.run("status").stdout, 60)
        else:
            hosts.wait_for_voters(1 if omitted == "rejoin" else 2)

    with Hosts(tmp_path, 4) as hosts:
        start_filled(hosts, 4)
        shell(hosts, "raftos backup create /mnt/backup")
        hosts.kill(2, 3)
        steps = {
            "back up": run("backup create"),
            "stop the chosen member": lambda: hosts.kill(0),
            "stop the others": lambda: hosts.kill(1),
            "recover": run("raftos recover", more=" --yes main"),
            "rejoin": run("--offline", 1),
            "start": start_survivors,
            "write": lambda: shell(hosts, "raftos kv put probe 1"),
            "restore the contents": lambda: shell(hosts, "raftos backup restore /mnt/backup --contents-only"),
        }
        assert_outcome(hosts, follow(steps, omitted), expected)


@pytest.mark.parametrize(
    ("omitted", "expected"),
    [
        (None, ""),
        ("extract the state", "backup.snapshot"),
        ("start an empty cluster", "member.json"),
        ("stop", "is not empty"),
        ("restore the state", "this cluster was not restored"),
        ("start", "no member is listening"),
        ("send the contents", "--contents-only"),
    ],
)
def test_restore_by_hand(tmp_path, omitted, expected):
    size = 3 if omitted is None else 1

    def start_seeds():
        start(hosts, *range(size))
        hosts.wait_for_voters(size)

    def restore_state():
        for number in range(size):
            hosts.directory(number).mkdir(exist_ok=True)
            shell(hosts, "cp backup.snapshot /tmp/backup.snapshot", number)
            shell(hosts, documented("backup.md", "member.begun"), number)

    with Hosts(tmp_path, size) as hosts:
        start_filled(hosts, size)
        shell(hosts, "raftos backup create /mnt/backup")
        stop(hosts)
        for number in range(size):
            shutil.rmtree(hosts.directory(number))
        steps = {
            "extract the state": lambda: shell(hosts, documented("backup.md", "--state-file")),
            "start an empty cluster": start_seeds,
            "stop": lambda: stop(hosts),
            "restore the state": restore_state,
            "start": start_seeds,
            "send the contents": lambda: shell(hosts, documented("backup.md", "--contents-only && rm")),
            "read": lambda: shell(hosts, "raftos fs cat /d0/file > read"),
        }
        assert_outcome(hosts, follow(steps, omitted), expected)
        assert hosts.run("backup", "verify", tmp_path / "backup").returncode == 0


@pytest.mark.parametrize("omitted", [None, "move the volume", "remove", "stop"])
def test_removal(tmp_path, omitted):
    size = 3 if omitted == "remove" else 2  # A member that stops without its removal must leave a quorum.
    with Hosts(tmp_path, size) as hosts:
        hosts.environment["RAFTOS_TASKS"] = "true"
        start_filled(hosts, size)
        (tmp_path / "kept").write_text("in the volume")
        shell(hosts, "tar cf volume.tar kept && raftos fs put volume.tar /volume.tar")
        shell(hosts, "raftos volume import data /volume.tar --node n1")
        steps = {
            "move the volume": lambda: shell(hosts, "raftos volume move data n0 --wait"),
            "remove": lambda: shell(hosts, "raftos node remove n1 --yes"),
            "stop": lambda: hosts.kill(1),
        }
        error = follow(steps, omitted)
        if omitted == "move the volume":
            assert "raftos volume move" in error
            assert (
                "raftos volume move" in hosts.run("leave", "--yes", "--data-dir", hosts.directory(1)).stderr
            )
            hosts.wait_for_voters(2)
        else:
            assert not error
        shell(hosts, "raftos volume export data /after.tar && raftos fs get /after.tar after.tar")
        assert shell(hosts, "tar xOf after.tar") == "in the volume"
        shell(hosts, "raftos volume rm data --yes")
        assert_all_data(hosts)


def test_daily_backups_set_a_maximum_age_and_a_broken_schedule_raises_the_alarm(tmp_path):
    """In place of systemd, `systemctl start` runs the commands of the documented unit."""

    def status():
        return json.loads(shell(hosts, "raftos backup status -o json"))

    commands = " && ".join(re.findall("ExecStart=(.*)", documented("backup.md", "ExecStart")))
    setup = f'systemctl() {{ [ "$1" != start ] || {{ {commands}; }}; }}\n'
    setup += documented("backup.md", "systemctl enable")
    with Hosts(tmp_path, 1) as hosts:
        start_filled(hosts, 1)
        shell(hosts, setup)
        assert status()["max_age_ms"] == 36 * 3_600_000
        shell(hosts, "raftos status --check && raftos backup status --max-age 5s")
        shell(hosts, setup)
        before = status()
        assert before["max_age_ms"] == 5_000
        (tmp_path / "backup").rename(tmp_path / "unmounted")
        with pytest.raises(Stopped, match="--new-target"):
            shell(hosts, commands)
        assert status() == before
        wait_until(
            "the alarm is raised", lambda: "BACKUP_OVERDUE" in hosts.run("status", "-o", "json").stdout
        )
        assert hosts.run("status", "--check").returncode == 1
