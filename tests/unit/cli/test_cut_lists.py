"""A list is whole unless it has a limit or is a table on a terminal. A cut list says so on stderr."""

import asyncio
import json

import pytest

from raftos import AsyncClient, Client
from raftos.client.machines import BlockingMachines
from raftos.client.tasks import BlockingTasks
from raftos.errors import Unavailable
from raftos.rpc.chunks import Checked
from raftos.rpc.machines import Process, Processes
from raftos_cli.common.lists import BATCH
from raftos_cli.common.output import FORMATS
from tests.unit.cli.command_tree import ALL
from tests.unit.cli.terminal import RAFTOS, Terminal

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


def count_of(ran, form):
    assert ran.exit_code == 0
    assert ran.stderr == ""
    if form != "json":
        return len(ran.stdout.splitlines()) - (form == "table")
    document = json.loads(ran.stdout)
    return len(document if isinstance(document, list) else document["items"])


@pytest.mark.parametrize("count", [120, pytest.param(2_001, marks=pytest.mark.slow)])
def test_pipe_gets_every_task(raftos, cluster, count):
    with Client() as client:
        array = client.tasks.submit(["true"], count=count)
    for form in FORMATS:
        assert count_of(raftos("task", "ls", array.id, "--state", "pending", "-o", form), form) == count
        assert count_of(raftos("task", "ls", "--state", "failed", "-o", form), form) == 0


def test_pipe_gets_every_entry_and_process(raftos, filled, monkeypatch):
    with Client() as client:
        for _ in range(60 - COUNT):
            client.ledger.transfer("mint", "lab", 1)
    processes = [Process("n1", pid, "sh", "root", 0, 0) for pid in range(60)]
    monkeypatch.setattr(
        BlockingMachines, "processes", lambda *_, sort, limit: Processes(items=processes[:limit])
    )
    for form in ("table", "json", "jsonl"):
        assert count_of(raftos("ledger", "history", "mint", "-o", form), form) == 60
        assert count_of(raftos("ps", "-o", form), form) == 60
    assert raftos("top").stdout.count(" sh\n") == 60


@pytest.mark.parametrize("form", FORMATS)
def test_list_is_printed_before_its_end_is_read(raftos, cluster, monkeypatch, form):
    def failing(*_, **__):
        yield from first * BATCH
        raise Unavailable("the next page is lost")

    with Client() as client:
        client.tasks.submit(["true"], name="early")
        first = list(client.tasks.list())
    monkeypatch.setattr(BlockingTasks, "list", failing)
    ran = raftos("task", "ls", "-o", form)
    assert ran.exit_code == 5
    assert ran.stdout.count(first[0].id) >= BATCH


def test_long_item_is_listed_whole(raftos, cluster):
    with Client() as client:
        client.tasks.submit(["echo", "{}"], items=["x" * 500])
    assert json.loads(raftos("task", "ls", "-o", "jsonl").stdout)["item"] == "x" * 500


@pytest.mark.slow
def test_table_on_a_terminal_is_shortened(cluster):
    with Client() as client:
        client.tasks.submit(["true"], count=60)
    with Terminal([*RAFTOS, "task", "ls"]) as terminal:
        terminal.wait_for("raise --limit above 50")


def test_last_messages_exclude_those_sent_meanwhile(cluster):
    with Client() as client:
        client.chat.create("room")
        client.chat.send("room", "first")

    async def read():
        async with AsyncClient() as reader:
            page = reader.chat.page

            async def page_and_post(*args, **options):
                found = await page(*args, **options)
                await reader.chat.send("room", "later")
                return found

            reader.chat.page = page_and_post
            return [each.text async for each in reader.chat.history("room", last=1)]

    assert asyncio.run(read()) == ["first"]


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
