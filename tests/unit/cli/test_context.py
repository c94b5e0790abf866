"""Tests of `raftos context`: connecting to a cluster that another user started."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftos.client import contexts
from raftos.security.keys import administrator
from tests.unit.cli.conftest import Raftos
from tests.unit.client.conftest import SECRET

TOKEN = f"{administrator(SECRET)}\n".encode()


def test_add_discovers_the_cluster_name_and_endpoints(
    raftos: Raftos, cluster: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "other"))
    added = raftos("context", "add", "prod", "--endpoint", cluster[0], "--token-file", "-", stdin=TOKEN)
    assert added.exit_code == 0, added.stderr
    assert raftos("kv", "put", "a", "1").exit_code == 0
    [listed] = json.loads(raftos("context", "ls", "-o", "json").stdout)["contexts"]
    endpoints = [cluster[0], *sorted(cluster[1:])]
    assert listed == {"name": "prod", "cluster": "test", "endpoints": endpoints, "current": True}


def test_add_neither_overwrites_nor_switches_contexts(raftos: Raftos, cluster: list[str]) -> None:
    given = ("--endpoint", cluster[0], "--token-file", "-")
    taken = raftos("context", "add", "test", *given, stdin=TOKEN)
    assert taken.exit_code == 4
    assert "context rm test" in taken.stderr
    assert (
        raftos("context", "add", "b", "--endpoint", cluster[0], "--token-file", "-", stdin=TOKEN).exit_code
        == 0
    )
    assert contexts.load().current == "test"
    assert raftos("context", "rm", "test").exit_code == 0
    assert sorted(contexts.load().contexts) == ["b"]
    assert raftos("context", "rm", "test").exit_code == 3


def test_add_rejects_a_wrong_token_unless_the_cluster_is_unreachable(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    wrong = tmp_path / "token"
    wrong.write_text("ab" * 32)
    add = ("context", "add", "b", "--token-file", str(wrong), "--endpoint")
    assert raftos(*add, cluster[0]).exit_code == 6
    assert "b" not in contexts.load().contexts
    assert raftos(*add, "http://127.0.0.1:9").exit_code == 0
    assert raftos("context", "add", "c", "--token-file", str(wrong)).exit_code == 2
    assert raftos("context", "add", "c", "--endpoint", cluster[0]).exit_code == 2


def test_exported_variables_work_without_a_home_directory(
    raftos: Raftos, cluster: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    exported = raftos("context", "export").stdout
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "nothing"))
    for line in exported.splitlines():
        monkeypatch.setenv(*line.split("=", 1))
    assert raftos("kv", "put", "a", "1").exit_code == 0


def test_changes_of_the_current_context_are_announced(raftos: Raftos, cluster: list[str]) -> None:
    given = ("--endpoint", cluster[0], "--token-file", "-")
    assert "No context is current" in raftos("context", "rm", "test").stderr
    assert "is now a" in raftos("context", "add", "a", *given, stdin=TOKEN).stderr
    assert "is now" not in raftos("context", "add", "b", *given, stdin=TOKEN).stderr
    assert "current" not in raftos("context", "rm", "b").stderr


@pytest.mark.parametrize("variable", ["RAFTOS_CONTEXT", "RAFTOS_ENDPOINTS", "RAFTOS_TOKEN"])
def test_overriding_variable_is_named(raftos: Raftos, dead_context: str, monkeypatch, variable: str) -> None:
    monkeypatch.setenv("RAFTOS_CONTEXT", "gone")
    assert not raftos("context", "ls").stderr
    monkeypatch.setenv(variable, "other")
    for ran in (raftos("context", "ls"), raftos("context", "use", "gone")):
        assert variable in ran.stderr
        assert ("other" in ran.stderr) == (variable != "RAFTOS_TOKEN")
    assert json.loads(raftos("context", "ls", "-o", "json").stdout)["overridden_by"] == [variable]


@pytest.mark.parametrize("command", ["fs purge /", "chat rm general"])
def test_prompt_names_the_cluster_that_is_reached(raftos: Raftos, cluster, monkeypatch, command: str) -> None:
    raftos("chat", "create", "general")
    assert "cluster 'test' at http" in raftos(*command.split(), stdin=b"n\n").stderr
    monkeypatch.setenv("RAFTOS_ENDPOINTS", cluster[1])
    assert f"cluster at {cluster[1]}:" in raftos(*command.split(), stdin=b"n\n").stderr
