"""Tests of the fast path of `raftos kv get`."""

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
def test_fast_path_output_matches_the_full_cli(
    raftos: Raftos, capfdbinary: pytest.CaptureFixture[bytes], key: str, value: bytes
) -> None:
    raftos("kv", "put", key, "-", stdin=value)
    assert fast_get.try_fast_get(["kv", "get", key])
    assert capfdbinary.readouterr().out == raftos("kv", "get", key).stdout_bytes


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    "arguments", [["kv", "get", "missing"], ["kv", "get", "a", "--raw"], ["kv", "get", "--help"], ["kv"], []]
)
def test_options_and_errors_fall_back_without_output(
    raftos: Raftos, capfdbinary: pytest.CaptureFixture[bytes], arguments: list[str]
) -> None:
    raftos("kv", "put", "a", "1")
    assert not fast_get.try_fast_get(arguments)
    assert capfdbinary.readouterr() == (b"", b"")


@pytest.mark.parametrize("variable", fast_get.DISABLING_VARIABLES)
def test_unreachable_member_or_environment_override_falls_back(
    dead_context: str, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    assert dead_context
    assert not fast_get.try_fast_get(["kv", "get", "a"])
    monkeypatch.setenv(variable, "x")
    assert not fast_get.try_fast_get(["kv", "get", "a"])


def test_fast_path_avoids_slow_imports(tmp_path: Path) -> None:
    look = "import sys, raftos_cli.fast_get; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", look], capture_output=True, text=True, check=True, cwd=tmp_path
    )
    assert not {"click", "msgspec", "asyncio", "ssl", "raftos.client"} & set(done.stdout.split())
