"""Tests of the notice and the early failure when a command waits for an unavailable cluster."""

from __future__ import annotations

import sys
from importlib import import_module
from threading import Event

import pytest

from raftos import Client
from raftos.client.kv import BlockingKv
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Unavailable, Unreachable
from raftos_cli.common import wait_notice
from raftos_cli.common.base import Invocation
from tests.unit.cli.conftest import Raftos


def test_stopped_cluster_fails_fast_unless_a_timeout_is_given(raftos: Raftos, dead_context: str) -> None:
    refused = raftos("kv", "get", "a")
    assert refused.exit_code == 5
    assert f"listening at {dead_context}" in refused.stderr
    assert "retrying" not in refused.stderr
    waited = raftos("kv", "get", "a", "--timeout", "1500ms")
    assert waited.exit_code == 5
    assert "No member is running yet; retrying for" in waited.stderr


@pytest.mark.parametrize("verb", [["put", "a", "1"], ["get", "a"]], ids=" ".join)
def test_notice_is_printed_only_while_waiting_for_a_leader(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, verb: list[str]
) -> None:
    assert raftos("kv", "put", "a", "0").stderr == ""
    for name in ("n1", "n2"):
        memory_cluster.cut(name)
    waited = raftos("kv", *verb, "--timeout", "2")
    assert waited.exit_code == 5
    assert "yet; retrying for 1 s more" in waited.stderr


@pytest.fixture
def import_source(tmp_path, monkeypatch):
    def load(source):
        (tmp_path / "written_by_a_test.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return import_module("written_by_a_test")

    yield load
    sys.modules.pop("written_by_a_test", None)


def test_probe_waits_for_the_end_of_an_import(raftos, dead_context, import_source, monkeypatch):
    """The probe imports modules too, which crashes Python 3.11 in the middle of another import."""
    monkeypatch.setattr(wait_notice, "PROBE_AFTER_S", 9.0)  # On a busy host, it would fire before the import.

    def command():
        with Invocation(None).client() as client:
            import_source("import signal; signal.raise_signal(signal.SIGALRM)")
            client.kv.get("a")

    with pytest.raises(Unreachable, match="no member is listening"):
        command()
    assert "written_by_a_test" in sys.modules


def test_command_that_runs_within_an_import_is_probed(raftos, dead_context, import_source, capsys):
    module = import_source("from raftos_cli.main import root; code = root.run(['kv', 'get', 'a'])")
    assert module.code == 5
    assert "no member is listening" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("is_moving", [True, False])
def test_transfer_that_delays_the_probe_counts_as_a_response(
    raftos: Raftos, file_cluster: list[str], monkeypatch: pytest.MonkeyPatch, is_moving: bool
) -> None:
    monkeypatch.setattr(wait_notice, "STALLED_S", 0.2)
    are_stalled = wait_notice._are_stalled
    checked = Event()

    def time_out(_client):
        raise Unavailable("timed out")

    def check_transfers(before):
        if is_moving:
            client.files.cat("/large")
        checked.set()
        return are_stalled(before)

    def slow_put(*_arguments, **_options):
        assert checked.wait(30)
        sys.exit(0)

    with Client() as client:
        client.files.put("/large", bytes(1 << 20))
        client.files.cat("/large")
        monkeypatch.setattr(Client, "status", time_out)
        monkeypatch.setattr(wait_notice, "_are_stalled", check_transfers)
        monkeypatch.setattr(BlockingKv, "put", slow_put)
        waited = raftos("kv", "put", "a", "1")
    assert waited.exit_code == 0
    assert ("has not responded" in waited.stderr) != is_moving
