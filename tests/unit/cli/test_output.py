"""Tests of output formats, and of the separation of data on stdout from messages on stderr."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftos.client import contexts
from raftos_cli.common.output import Column, Output, print_table
from tests.unit.cli.conftest import Raftos


def test_piped_table_is_not_truncated_or_coloured(capsys: pytest.CaptureFixture[str]) -> None:
    print_table([Column("KEY"), Column("SIZE", number=True)], [["k" * 500, 7], ["alive", None]])
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == ["k" * 500, "7"]
    assert lines[2].split() == ["alive", "-"]
    assert "\x1b" not in "".join(lines)


def test_data_goes_to_stdout_and_messages_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    output = Output("table")
    output.data({"a": 1}, lambda: "a is 1")
    output.say("Well done.")
    assert capsys.readouterr() == ("a is 1\n", "Well done.\n")


def test_json_output_suppresses_messages(capsys: pytest.CaptureFixture[str]) -> None:
    output = Output("json")
    output.data({"a": 1}, lambda: "a is 1")
    output.say("Well done.")
    assert capsys.readouterr() == ('{"a":1}\n', "")


def test_status_json_lists_endpoints_as_unreachable(raftos: Raftos, dead_context: str) -> None:
    shown = raftos("status", "-o", "json", "--timeout", "0.3")
    value = json.loads(shown.stdout)
    assert shown.exit_code == 5
    assert set(value) == {
        "cluster",
        "leader",
        "term",
        "commit_index",
        "nodes",
        "alarms",
        "level",
        "warnings",
        "blockers",
        "member",
        "cluster_id",
        "rotation",
        "restore",
        "bad_replicas",
        "encryption_required",
    }
    assert [(node["state"], node["endpoint"]) for node in value["nodes"]] == [("unreachable", dead_context)]
    assert json.loads(shown.stderr)["error"]["code"] == "unreachable"


def test_status_table_lists_endpoints_as_unreachable(raftos: Raftos, dead_context: str) -> None:
    shown = raftos("status", "--timeout", "0.3")
    assert shown.exit_code == 5
    assert "unreachable" in shown.stdout
    assert dead_context in shown.stdout
    assert shown.stderr.startswith("Error: ")


@pytest.mark.parametrize(
    "command",
    [
        ["kv", "put", "a", "1"],
        ["kv", "get", "a"],
        ["kv", "get", "a", "--stale"],
        ["kv", "del", "a"],
        ["kv", "del", "--prefix", "a"],
        ["kv", "ls"],
        ["kv", "txn", "--put", "a=1"],
        ["node", "ls"],
        ["node", "show", "n1"],
        ["leader", "show"],
        ["leader", "transfer"],
        ["quota", "ls"],
        ["quota", "set", "kv.keys", "1"],
    ],
    ids=" ".join,
)
def test_commands_exit_5_if_no_member_is_reachable(
    raftos: Raftos, dead_context: str, command: list[str]
) -> None:
    failed = raftos(*command, "--timeout", "0.3", "-o", "json")
    assert failed.exit_code == 5, failed.stderr
    assert failed.stdout == "" or json.loads(failed.stdout)
    assert json.loads(failed.stderr)["error"]["retryable"] is True


@pytest.mark.parametrize("command", [["kv", "get", "a"], ["status"], ["token", "show"]], ids=" ".join)
def test_missing_context_suggests_dev_start(raftos: Raftos, command: list[str]) -> None:
    refused = raftos(*command)
    assert refused.exit_code == 2
    assert "raftos dev start" in refused.stderr


def test_unknown_context_error_lists_known_ones(raftos: Raftos, dead_context: str) -> None:
    refused = raftos("kv", "get", "a", "--context", "nowhere")
    assert refused.exit_code == 2
    assert "gone" in refused.stderr


def test_contexts_are_listed_shown_and_switched_without_revealing_tokens(
    raftos: Raftos, dead_context: str, home: Path
) -> None:
    contexts.put("other", contexts.Context(("http://127.0.0.1:10",), "cd" * 32, "second"))
    assert raftos("context", "use", "gone").exit_code == 0
    listed = json.loads(raftos("context", "ls", "-o", "json").stdout)
    assert listed["current"] == "gone"
    assert [each["name"] for each in listed["contexts"]] == ["gone", "other"]
    assert json.loads(raftos("context", "show", "-o", "json").stdout)["endpoints"] == [dead_context]
    assert "ab" * 32 not in raftos("context", "ls").stdout + raftos("context", "show").stdout
    assert raftos("context", "use", "nowhere").exit_code == 3
    assert (home / "contexts.json").stat().st_mode & 0o777 == 0o600


def test_token_show_uses_the_selected_context(raftos: Raftos, dead_context: str) -> None:
    contexts.put("other", contexts.Context(("http://127.0.0.1:10",), "cd" * 32, "second"))
    assert raftos("token", "show").stdout == "cd" * 32 + "\n"
    assert raftos("token", "show", "--context", "gone").stdout == "ab" * 32 + "\n"


def test_version_is_printed_as_text_and_json(raftos: Raftos) -> None:
    assert raftos("version").stdout.startswith("raftos 0.")
    assert json.loads(raftos("version", "-o", "json").stdout)["version"]


@pytest.mark.parametrize(
    ("value", "lines", "names"),
    [
        (
            {"items": [{"key": "a", "version": 1}, {"key": "b"}]},
            '{"key":"a","version":1}\n{"key":"b"}\n',
            "a\nb\n",
        ),
        (
            {"leader": "n1", "nodes": [{"id": "x", "name": "n1"}], "alarms": []},
            '{"id":"x","name":"n1"}\n',
            "n1\n",
        ),
        ([{"room": "r", "sequence": 3}], '{"room":"r","sequence":3}\n', "3\n"),
        ({"key": "a", "value": "b"}, '{"key":"a","value":"b"}\n', "a\n"),
        ({"items": []}, "", ""),
    ],
)
def test_jsonl_and_name_formats_print_one_item_per_line(
    capsys: pytest.CaptureFixture[str], value: Any, lines: str, names: str
) -> None:
    for form, expected in (("jsonl", lines), ("name", names)):
        Output(form).data(value, lambda: "a table")
        assert capsys.readouterr().out == expected
