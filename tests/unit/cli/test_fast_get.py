"""Reading one key without loading the whole command line."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftos_cli import fast_get
from tests.unit.cli.conftest import Raftos


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("value", [b"", b"text", "two\nlines: \u00fc".encode(), b"\0\xff", b"x" * 300_000])
@pytest.mark.parametrize("key", ["a", "a b/\u00fc?&="])
def test_a_value_is_printed_as_by_the_whole_command_line(
    raftos: Raftos, capfdbinary: pytest.CaptureFixture[bytes], key: str, value: bytes
) -> None:
    """Byte for byte, whatever it is."""
    raftos("kv", "put", key, "-", stdin=value)
    assert fast_get.answered(["kv", "get", key])
    assert capfdbinary.readouterr().out == raftos("kv", "get", key).stdout_bytes


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    "arguments", [["kv", "get", "missing"], ["kv", "get", "a", "--raw"], ["kv", "get", "--help"], ["kv"], []]
)
def test_what_is_not_plain_is_left_alone(
    raftos: Raftos, capfdbinary: pytest.CaptureFixture[bytes], arguments: list[str]
) -> None:
    """Errors and options belong to the whole command line; nothing was printed yet."""
    raftos("kv", "put", "a", "1")
    assert not fast_get.answered(arguments)
    assert capfdbinary.readouterr() == (b"", b"")


@pytest.mark.parametrize("variable", fast_get.OTHERWISE_KNOWN)
def test_a_cluster_named_by_the_environment_is_left_alone(
    dead_context: str, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    """Its rules stand in `contexts.py` only. Neither does a member answer that is not there."""
    assert dead_context
    assert not fast_get.answered(["kv", "get", "a"])
    monkeypatch.setenv(variable, "x")
    assert not fast_get.answered(["kv", "get", "a"])


def test_next_to_nothing_is_loaded(tmp_path: Path) -> None:
    """Neither the client nor click: they would take most of the time."""
    look = "import sys, raftos_cli.fast_get; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", look], capture_output=True, text=True, check=True, cwd=tmp_path
    )
    assert not {"click", "msgspec", "asyncio", "ssl", "raftos.client"} & set(done.stdout.split())
