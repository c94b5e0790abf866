"""The common verbs, suggestions, the names that `raftos logs` accepts, and `raftos doctor`."""

import json

import click
import pytest

from raftos.dev import cluster as dev_cluster
from raftos.rpc.machines import Piece
from raftos_cli.common.base import Invocation
from raftos_cli.common.grammar import ALIASES
from raftos_cli.main import root
from raftos_cli.task.printer import TextPrinter


def test_every_alias_names_a_command():
    for noun, verbs in ALIASES.items():
        parent = root.get_command(click.Context(root), "ledger") if noun == "contract" else root
        assert set(verbs.values()) <= parent.get_command(click.Context(root), noun).commands.keys(), noun


@pytest.mark.parametrize(
    ("noun", "name", "arguments"),
    [("kv", "a", ["1"]), ("secret", "a", ["hunter2"]), ("policy", "a", []), ("chat", "a", []),
     ("user", "ann", ["--role", "user", "--keep"])],
)  # fmt: skip
def test_create_ls_show_and_rm(raftos, cluster, noun, name, arguments):
    assert raftos(noun, "create", name, *arguments).exit_code == 0
    assert raftos(noun, "create", name, *arguments).exit_code == 4
    assert name in raftos(noun, "list", "-o", "name").stdout.split()
    shown = raftos(noun, "show", name)
    assert shown.exit_code == 0
    assert "hunter2" not in shown.stdout
    options = ["--yes"] if noun == "chat" else []
    assert raftos(noun, "rm", name, *options).exit_code == 0
    assert raftos(noun, "show", name).exit_code == 3


@pytest.mark.parametrize(
    ("typed", "suggested"),
    [("job ls", "task ls --kind job"), ("task rm 1", "cancel"), ("squeue", "task ls"), ("log 12", "logs"),
     ("leader create", None)],
)  # fmt: skip
def test_suggestion(raftos, typed, suggested):
    error = raftos(*typed.split()).stderr
    assert f"Did you mean {suggested!r}?" in error if suggested else "Did you mean" not in error


def test_reply_to_a_missing_message_suggests_the_history(raftos, cluster):
    raftos("chat", "create", "r")
    assert "chat history" in raftos("chat", "send", "r", "hi", "--reply-to", "99").stderr


def test_tasks_have_names_and_readable_amounts(raftos, cluster):
    submitted = raftos("task", "submit", "--name", "fit", "--memory", "1GiB", "--node", "typo", "--", "true")
    assert "no node 'typo'" in submitted.stderr
    raftos("task", "submit", "--", "other")
    assert raftos("task", "ls", "--name", "fit", "-o", "name").stdout == submitted.stdout
    assert "1 core, 1.0 GiB memory" in raftos("task", "show", submitted.stdout.strip()).stdout
    for name in ("", "a\x1b[2J", "a" * 65):
        assert raftos("task", "submit", "--name", name, "--", "true").exit_code == 2


def test_ambiguous_name_lists_its_matches(raftos, cluster):
    task = raftos("task", "submit", "--name", "report", "--", "true").stdout.strip()
    raftos("trigger", "add", "report", "--cron", "@yearly", "--", "true")
    ambiguous = raftos("logs", "report")
    assert ambiguous.exit_code == 2
    assert all(text in ambiguous.stderr for text in ("trigger/report", f"task/report of admin ({task})"))
    assert "has not run yet" in raftos("logs", "trigger/report").stderr
    assert raftos("logs", "missing").exit_code == 3


def test_output_cannot_control_a_terminal(capsysbinary, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    printer = TextPrinter(Invocation())
    for data in (b"\x1b[31mred\x1b[0m\r\x1b]52;c;x\x07\x1b[2J \xc3", b"\xa9\n"):
        printer.write("1", Piece(0, "stdout", data))
    assert capsysbinary.readouterr().out.decode() == "\x1b[31mred\x1b[0m\r\ufffd]52;c;x\ufffd\ufffd[2J é\n"


def findings(raftos, *arguments):
    ran = raftos("doctor", "-o", "json", *arguments)
    items = json.loads(ran.stdout)["items"]
    assert all(each["remedy"] for each in items if each["level"] != "ok")
    assert ran.exit_code == any(each["level"] == "problem" for each in items)
    return {each["subject"]: each for each in items}


def test_doctor_works_without_a_cluster_and_writes_nothing(raftos, home):
    found = findings(raftos)
    assert found["Python"]["level"] == "ok"
    assert found["cluster"]["level"] == "problem"
    assert not home.exists()


def test_doctor_prints_no_token_for_a_dead_cluster(raftos, dead_context):
    found = findings(raftos, "--timeout", "0.2")
    assert found["cluster"]["level"] == "problem"
    assert "abab" not in json.dumps(found)


def test_dev_cluster_needs_no_passwd_entry(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1_999_999_123)
    assert dev_cluster.own_user() is None


def test_create_rejects_options_that_replace(raftos, cluster):
    assert raftos("kv", "create", "a", "1", "--expect-version", "5").exit_code == 2
    assert raftos("kv", "show", "a").exit_code == 3
    assert raftos("trigger", "create", "t", "--cron", "@yearly", "--", "true").exit_code == 0
    assert raftos("trigger", "create", "t", "--replace", "--cron", "@daily", "--", "true").exit_code == 2
    assert "@yearly" in raftos("trigger", "show", "t").stdout
