"""Tests of the commands that follow events, without a cluster."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from raftos_cli.common.follow import timestamp
from raftos_cli.common.output import one_line
from tests.unit.cli.conftest import Raftos

COMMANDS = [["events"], ["events", "-f"], ["kv", "watch", "a"]]


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("since", ["x", "", "1.5", "--5", "\u0661", "9" * 17])
def test_invalid_revision_is_a_usage_error(raftos: Raftos, command: list[str], since: str) -> None:
    refused = raftos(*command, "--since", since)
    assert (refused.exit_code, refused.stdout) == (2, "")
    assert "is not a revision; write a whole number, -20" in refused.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_timeout_applies_until_the_first_connection(
    raftos: Raftos, dead_context: str, command: list[str]
) -> None:
    ended = raftos(*command, "--timeout", "0.3", "-o", "json")
    assert (ended.exit_code, ended.stdout) == (5, "")
    assert json.loads(ended.stderr)["error"]["code"] == "unreachable"


def test_one_line_replaces_line_breaks_and_escapes() -> None:
    assert one_line("grüße, 世界") == "grüße, 世界"
    assert one_line("a\nb\x1b[31m\x00\u2028") == "a\ufffdb\ufffd[31m\ufffd\ufffd"


def test_timestamps_are_rfc_3339_in_utc_with_milliseconds() -> None:
    assert timestamp(1_763_700_000_007) == "2025-11-21T04:40:00.007Z"
    assert timestamp(0) == "1970-01-01T00:00:00.000Z"


def test_closed_stdout_exits_0_silently() -> None:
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
    assert talking.returncode == 0
