"""Saved files and typed values, as users write them."""

import json
from codecs import BOM_UTF8

import pytest

from raftos.client import Client, contexts
from raftos.client.options.values import parse_cores, parse_duration, parse_memory
from raftos.errors import InvalidInput
from raftos.node.directory import read_secrets
from raftos_cli.common.base import Invocation


@pytest.mark.parametrize(
    ("parse", "text", "value"),
    [
        (parse_duration, "01:30:00", 5400),
        (parse_duration, "1-00:00:01", 86_401),
        (parse_duration, "5min", 300),
        (parse_duration, "1w", 604_800),
        (parse_cores, "500m", 500),
        (parse_memory, "4G", 4 << 30),
    ],
)
def test_typed_values(parse, text, value):
    assert parse(text) == value


@pytest.mark.parametrize(
    ("line", "stdin", "cause"),
    [
        ("task submit --cpu nan -- true", b"", "cores"),
        ("task submit --cpu inf -- true", b"", "cores"),
        ("task submit --count 1000000000000 -- true", b"", "at most"),
        ("task submit --memory 512 -- true", b"", "unit"),
        ("task submit --each - -- echo {}", b"a\n" * 1500 + b"x" * 5000, "line 1501"),
        ("task submit --each - -- echo {}", b"caf\xe9", "Windows-1252"),
        ("task submit --each - -- echo {}", b"a\0b\0", "--null"),
        ("kv txn -", b'{"compare": [], "compare": [], "writes": []}', "twice"),
        ("kv txn /dev/zero", b"", "limit"),
        ("kv put a --file /dev/zero", b"", "limit"),
        ("kv put n -5", b"", "put -- before"),
        ("kv import - --format jsonl", b'{"key": "a", "value": ""}\n{"key": "b"}', "line 2"),
        ("shell", "version".encode("utf-16"), "UTF-16"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_rejected_before_any_request(raftos, line, stdin, cause):
    ran = raftos(*line.split(), stdin=stdin)
    assert ran.exit_code == 2
    assert cause in ran.stderr


def test_endpoints_can_be_comma_separated():
    run = Invocation()
    run.given["endpoints"] = ("a:1, b:1", "c:1")
    assert run.endpoints == ("a:1", "b:1", "c:1")


def test_secret_files_can_have_a_byte_order_mark(home, tmp_path, monkeypatch):
    file = tmp_path / "secret"
    file.write_bytes(BOM_UTF8 + b"ab" * 32 + b"\r\n")
    file.chmod(0o600)
    monkeypatch.setenv("RAFTOS_TOKEN_FILE", str(file))
    assert contexts.environment_token() == "ab" * 32
    assert read_secrets(file) == (b"\xab" * 32,)


def test_script_and_chat_text(raftos, cluster):
    assert raftos("shell", stdin=BOM_UTF8 + b"# note\rchat create r\rkv put a \xff\r").exit_code == 0
    assert raftos("kv", "get", "a", "--raw").stdout_bytes == b"\xff"
    text = "a\u00a0b\u3000c\u200cd\u200de"
    raftos("chat", "send", "r", "-", stdin=f"\ufeff{text}\r\n\u202e\r\n".encode())
    assert raftos("chat", "history", "r", "--from", "1h").stdout.endswith(f": {text}\n    \ufffd\n")


def test_export_round_trips(raftos, cluster, tmp_path):
    values = {"": b"x", "a": BOM_UTF8 + b"\r\n\0", "a/b": b"\xff", "../c": b""}
    with Client() as client:
        for key, value in values.items():
            client.kv.put(f"fo/{key}", value)
        for form, source, target in (("jsonl", "fo/", "all/"), ("dir", "fo/a/", "binary/")):
            for verb, prefix in (("export", source), ("import", target)):
                assert (
                    raftos("kv", verb, str(tmp_path / form), "--format", form, "--prefix", prefix).exit_code
                    == 0
                )
        assert {item.key[4:]: item.value for item in client.kv.list("all/")} == values
        assert client.kv.get("binary/b").value == b"\xff"
    for verb in ("export", "import"):
        assert "--prefix binary/" in raftos("kv", verb, str(tmp_path / "dir"), "--prefix", "binary").stderr


def test_submissions_are_checked(raftos, cluster):
    with Client() as client:
        with pytest.raises(InvalidInput, match="item 1501"):
            client.tasks.submit(["true"], items=["a"] * 1500 + ["x" * 5000])
        assert not list(client.tasks.list())
    submit = ("task", "submit", "--key", "k", "--each", "-", "--")
    name = raftos(*submit, "echo", "{}", stdin=BOM_UTF8 + b"a\r\n").stdout.strip()
    assert "different" not in raftos(*submit, "echo", "{}", stdin=b"a").stderr
    assert "different" in raftos(*submit, "echo", "{}", stdin=b"b").stderr
    assert "different" in raftos(*submit, "cat", "{}", stdin=b"a").stderr
    assert "--placeholders" in raftos(*submit, "echo", "{.}", stdin=b"a").stderr
    assert raftos("task", "show", name, "-o", "name").stdout == f"{name}\n"
    assert json.loads(raftos("task", "show", name, "-o", "jsonl").stdout)["id"] == name


def test_each_line_becomes_a_message(raftos, cluster):
    raftos("chat", "create", "log")
    assert raftos("chat", "send", "log", "-", "--lines", stdin=b"\xef\xbb\xbfone\r\n\r\ntwo").exit_code == 0
    with Client() as client:
        assert [each.text for each in client.chat.page("log").items] == ["one", "two"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [("task submit sleep 1", "`-- sleep 1`"), ("cat /a", "fs cat"), ("kv import - --format jsonl", "Consul")],
)
def test_habits_from_other_tools_get_advice(raftos, home, line, advice):
    done = raftos(*line.split(), stdin=b'[\n\t{\n\t\t"key": "a"')
    assert done.exit_code == 2, done.stderr
    assert advice in done.stderr, done.stderr
