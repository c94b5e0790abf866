"""Startup, startup errors and shutdown of a real daemon."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import msgspec
import pytest

from raftos.config import Config
from tests.unit.node.single_daemon import SECRET, command, configured, daemon, request


def refusal(directory: Path, config: Config) -> str:
    """Start a daemon that must fail, and return its one-line error message."""
    ended = subprocess.run(
        command(directory, config), capture_output=True, text=True, timeout=20, check=False
    )
    assert ended.returncode == 1
    [sentence] = ended.stderr.splitlines()
    return sentence


def test_member_serves_stops_cleanly_and_restarts(tmp_path: Path) -> None:
    """SIGTERM stops it with exit code 0, and acknowledged writes survive."""
    config = configured(tmp_path)
    with daemon(tmp_path, config) as process:
        assert request(config, "POST", "/v1/kv/put", {"key": "a", "value": "1"})[0] == 200
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 0
    with daemon(tmp_path, config):
        assert request(config, "GET", "/v1/kv/get?key=a")[1]["value"] == "1"
        status = request(config, "GET", "/v1/status")[1]
        assert [(node["name"], node["state"]) for node in status["nodes"]] == [("n1", "alive")]


def test_log_is_json_lines_without_the_secret(tmp_path: Path) -> None:
    config = configured(tmp_path, log_level="debug")
    with daemon(tmp_path, config):
        request(config, "POST", "/v1/kv/put", {"key": "a", "value": "1"})
    text = (tmp_path / "log").read_text()
    assert all("event" in json.loads(line) for line in text.splitlines())
    assert SECRET not in text


def test_repeated_key_in_the_configuration_is_logged(tmp_path: Path) -> None:
    words = command(tmp_path, configured(tmp_path, secret_file="missing"))
    file = tmp_path / "member.json"
    file.write_text('{"labels": {"a": "1"}, "labels": {"b": "2"},' + file.read_text()[1:])
    stderr = subprocess.run(words, capture_output=True, text=True, timeout=50, check=False).stderr
    assert "'labels' appears twice" in json.loads(stderr.splitlines()[0])["event"]


def test_second_daemon_cannot_use_the_same_directory_or_port(tmp_path: Path) -> None:
    """The error says which of the two is in use."""
    config = configured(tmp_path)
    with daemon(tmp_path, config):
        assert "another daemon" in refusal(tmp_path, config)
        elsewhere = msgspec.structs.replace(config, data_dir=str(tmp_path / "other"))
        assert config.api_address in refusal(tmp_path, elsewhere)
        assert not any((tmp_path / "other").iterdir())


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"api_address": "0.0.0.0:4001"}, "loopback"),
        ({"secret_file": "missing"}, "secret"),
        ({"data_dir": "/proc/none"}, "data directory"),
        ({"member_id": "m2"}, "m2"),
    ],
)
def test_invalid_configuration_fails_with_a_one_line_error(
    tmp_path: Path, change: dict[str, str], sentence: str
) -> None:
    """The message names the bad setting, and nothing is written."""
    assert sentence in refusal(tmp_path, configured(tmp_path, **change))
    assert not (tmp_path / "data").exists()


def test_foreign_data_and_damaged_journal_are_rejected_unchanged(tmp_path: Path) -> None:
    config = configured(tmp_path)
    with daemon(tmp_path, config):
        request(config, "POST", "/v1/kv/put", {"key": "a", "value": "1"})
    other = msgspec.structs.replace(config, cluster_id="c2")
    before = contents(tmp_path / "data")
    assert "c1" in refusal(tmp_path, other)
    assert contents(tmp_path / "data") == before
    segment = max((tmp_path / "data" / "journal").iterdir(), key=lambda file: file.stat().st_size)
    raw = bytearray(segment.read_bytes())
    raw[40] ^= 0xFF
    segment.write_bytes(raw)
    damaged = contents(tmp_path / "data" / "journal")
    assert "journal" in refusal(tmp_path, config)
    assert contents(tmp_path / "data" / "journal") == damaged


def contents(directory: Path) -> dict[str, bytes]:
    return {str(file): file.read_bytes() for file in directory.rglob("*") if file.is_file()}
