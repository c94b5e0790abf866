"""A list that is cut says so on stderr, in every output format."""

import json

import pytest

from raftos import Client
from raftos.client.machines import BlockingMachines
from raftos.rpc.chunks import Checked
from raftos.rpc.machines import Process, Processes
from raftos_cli.common.output import FORMATS
from tests.unit.cli.command_tree import ALL

COUNT = 3
ARGUMENTS = {
    ("chat", "history"): ["room"],
    ("chat", "search"): ["hello"],
    ("kv", "ls"): ["key"],
    ("ledger", "history"): ["mint"],
    ("ps",): [],
    ("task", "ls"): [],
}
"""With these arguments, each command that has `--limit` finds COUNT items."""
LIMITED = [path for path, command in ALL.items() if any("--limit" in each.opts for each in command.params)]


@pytest.fixture
def filled(cluster, monkeypatch):
    with Client() as client:
        client.chat.create("room")
        client.ledger.open("mint", floor=-100)
        client.ledger.open("lab")
        client.tasks.submit(["true"], count=COUNT)
        for number in range(COUNT):
            client.chat.send("room", "hello")
            client.kv.put(f"key{number}", "value")
        while len(list(client.ledger.history("mint"))) < COUNT:
            client.ledger.transfer("mint", "lab", 1)
    # These members have no agents.
    processes = [Process("n1", pid, "sh", "root", 0, 0) for pid in range(COUNT)]
    monkeypatch.setattr(
        BlockingMachines, "processes", lambda *_, sort, limit: Processes(items=processes[:limit])
    )


def test_every_command_with_a_limit_warns_exactly_if_it_cuts_its_list(raftos, filled):
    assert sorted(LIMITED) == sorted(ARGUMENTS)
    for path, arguments in ARGUMENTS.items():
        for form in FORMATS:
            command = (*path, *arguments, "-o", form, "--limit")
            cut = raftos(*command, str(COUNT - 1))
            assert cut.exit_code == 0, command
            assert "not shown" in cut.stderr, command
            assert raftos(*command, str(COUNT)).stderr == "", command
            if form == "jsonl":
                assert len(cut.stdout.splitlines()) == COUNT - 1, command
                assert list(json.loads(cut.stderr)) == ["warning"], command


def test_default_limit_warns_of_the_rest_of_an_array(raftos, cluster):
    with Client() as client:
        array = client.tasks.submit(["true"], count=150)
    listed = raftos("task", "ls", array.id, "--state", "pending", "-o", "jsonl")
    assert len(listed.stdout.splitlines()) == 50
    assert "--limit" in json.loads(listed.stderr)["warning"]


def test_doctor_warns_of_work_that_it_does_not_name(raftos, cluster, monkeypatch):
    monkeypatch.setattr("raftos.state.domains.tasks.waits.is_blocked", lambda _: True)
    with Client() as client:
        for number in range(6):
            assert "not shown" not in raftos("doctor", "-o", "json").stderr
            client.tasks.submit(["true"], name=f"work-{number}")
    assert "task ls --state pending" in raftos("doctor", "-o", "json").stderr


def test_fsck_warns_of_lost_versions_that_it_does_not_list(raftos, cluster, monkeypatch):
    found = Checked(clean=False, files=1, chunks=1, few_copies=0, missing=1, damaged=0, lost_versions=1)
    monkeypatch.setattr("raftos.client.files.BlockingFiles.fsck", lambda *_, deep: found)
    assert "only 0 of 1 lost versions" in raftos("fs", "fsck", "-o", "json").stderr
