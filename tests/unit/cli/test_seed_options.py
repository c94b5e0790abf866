"""Tests of the options of `raftos start --seeds`, and of client access through their variables."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from raftos.client import contexts
from raftos.config import Start
from raftos.errors import InvalidInput
from raftos.security import keys
from raftos_cli import seed_options

GIVEN = dict.fromkeys(seed_options.VARIABLES) | {"seeds": "db1.x, db2.x:5001,db1.x", "secret_file": "/etc/s"}


def start_of(name: str | None = None, **changes: str) -> Start:
    raw = seed_options.start_of(Path("/data"), name, None, {**GIVEN, **changes})
    return msgspec.json.decode(raw, type=Start)


def test_name_addresses_and_ports_default_from_the_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "db1")
    start = start_of()
    assert start.seeds == ("db1.x:4001", "db2.x:5001")
    assert start.advertise == "db1.x:4001"
    assert start.name == "db1"
    assert start.listen == ":4001"
    assert start.endpoint == "https://db1.x:4001"
    assert start.peer_address == "db1.x:4002"
    assert start_of(advertise="::1", listen="[::]:7001").advertise == "[::1]:7001"


@pytest.mark.parametrize("changes", [{"secret_file": ""}, {"listen": "a:b:c"}, {"seeds": "a b"}])
def test_invalid_seed_options_are_rejected(changes: dict[str, str]) -> None:
    with pytest.raises(InvalidInput):
        start_of(**changes)


def test_secret_file_variable_gives_admin_access_unless_a_token_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = tmp_path / "secret"
    secret.write_text("ab" * 32)
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path))
    monkeypatch.setenv("RAFTOS_SECRET_FILE", str(secret))
    monkeypatch.setenv("RAFTOS_SEEDS", "a,b:5001")
    found = contexts.resolve()
    assert found.endpoints == ("https://127.0.0.1:4001", "https://a:4001", "https://b:5001")
    token = keys.read(found.token)
    assert token is not None
    assert token.id == keys.ADMINISTRATOR
    assert token.pin == keys.pin_of(found.authority)
    monkeypatch.setenv("RAFTOS_TOKEN", "given")
    assert contexts.resolve().token == "given"
