"""Tests of the commands that follow events, without a cluster."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from raftos import Client
from raftos.client.kv import AsyncKv
from raftos.state import events
from raftos.state.domains.kv import Put
from raftos_cli.common.follow import timestamp
from raftos_cli.common.output import Output, one_line
from tests.unit.cli.conftest import Raftos

COMMANDS = [["events"], ["events", "-f"], ["kv", "watch", "a"]]


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("since", ["x", "1.5", "--5", "\u0661", "9" * 17])
def test_invalid_revision_is_a_usage_error(raftos: Raftos, command: list[str], since: str) -> None:
    refused = raftos(*command, "--since", since)
    assert refused.exit_code == 2
    assert refused.stdout == ""
    assert "is not a revision; write a whole number, -20" in refused.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_timeout_applies_until_the_first_connection(
    raftos: Raftos, dead_context: str, command: list[str]
) -> None:
    ended = raftos(*command, "--timeout", "0.3", "-o", "json")
    assert ended.exit_code == 5
    assert ended.stdout == ""
    assert json.loads(ended.stderr)["error"]["code"] == "unreachable"


def test_one_line_replaces_line_breaks_and_escapes() -> None:
    assert one_line("grüße, 世界") == "grüße, 世界"
    assert one_line("a\nb\x1b[31m\x00\u2028") == "a\ufffdb\ufffd[31m\ufffd\ufffd"


def test_timestamps_are_rfc_3339_in_utc_with_milliseconds() -> None:
    assert timestamp(1_763_700_000_007) == "2025-11-21T04:40:00.007Z"
    assert timestamp(0) == "1970-01-01T00:00:00.000Z"


def test_new_command_exits_141_silently_after_stdout_is_closed() -> None:
    program = (
        "import click; from raftos_cli.main import root\n"
        "@root.command()\n"
        "def chatter():\n"
        "    while True: click.echo('x' * 10_000)\n"
        "root.main(['chatter'])\n"
    )
    talking = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert talking.stdout
    talking.stdout.readline()
    talking.stdout.close()
    talking.stdout = None
    assert talking.communicate(timeout=20)[1] == ""
    assert talking.returncode == 141


def calling(on_value):
    """Return a replacement for `Output.lines`."""

    def lines(_output, values, _texts):
        for value in values:
            on_value(value)

    return lines


@pytest.mark.slow
def test_initial_watch_delivers_the_differences_after_a_compaction(raftos, cluster, monkeypatch) -> None:
    monkeypatch.setattr(events, "KEEP_REVISIONS", 10)
    lines = []

    def line(value):
        lines.append((value["kind"], value["key"], value.get("value")))
        if lines[-1] == ("put", "k/same", "1"):  # The listing has ended, and the watch has not begun.
            client.kv.delete("k/gone")
            client.kv.put("k/changed", "2")
            for _ in range(2 * events.SWEEP_INDEXES):
                client.kv.put("other", "")
        elif value["kind"] == "delete":
            client.kv.put("k/last", "3")
        elif value["key"] == "k/last":
            raise KeyboardInterrupt

    with Client() as client, monkeypatch.context() as patch:
        for key in ("k/changed", "k/gone", "k/same"):
            client.kv.put(key, "1")
        patch.setattr(Output, "lines", calling(line))
        assert raftos("kv", "watch", "k/", "--prefix", "--initial").exit_code == 130
    assert lines[3:] == [("put", "k/changed", "2"), ("delete", "k/gone", None), ("put", "k/last", "3")]
    assert raftos("kv", "watch", "k/", "--initial", "--since", "1").exit_code == 2
    compacted = raftos("kv", "watch", "k/same", "--since", "0")
    assert compacted.exit_code == 1
    assert "--initial" in compacted.stderr
    everything, recent = (raftos("events", "--since", since) for since in ("0", "1h"))
    assert everything.exit_code == 0
    assert everything.stderr == ""
    assert "k/last" in everything.stdout
    assert recent.stdout == everything.stdout
    assert "may be missing" in recent.stderr


@pytest.mark.slow
def test_initial_watch_lists_every_page_and_no_neighbour_of_a_key(raftos, cluster, monkeypatch) -> None:
    def line(value):
        keys.append(value["key"])
        if value["key"] == "k/0":
            client.kv.put("k/", "last")
        elif value["key"] == "k/":
            raise KeyboardInterrupt

    async def page_then_write(kv, *arguments, **options):
        found = await page(kv, *arguments, **options)
        if found.cursor:  # The second page has this write, and so do the events.
            await kv.put("k/999", "2")
        return found

    keys = []
    page = AsyncKv.page
    monkeypatch.setattr(AsyncKv, "page", page_then_write)
    monkeypatch.setattr(Output, "lines", calling(line))
    with Client() as client:
        client.batch([Put(f"k/{number}", b"1") for number in range(1100)])
        raftos("kv", "watch", "k/", "--prefix", "--initial")
        assert len(keys) == len(set(keys)) == 1101
        keys.clear()
        raftos("kv", "watch", "k/", "--initial")
        assert keys == ["k/"]
