"""Key sources and the keyring; tests/cluster/disks/test_encryption.py has what needs a filesystem."""

import base64

import pytest

from raftos.config.env import read_overrides
from raftos.encryption import key_source
from raftos.encryption.key_source import KeySource
from raftos.encryption.keyring import wrap
from raftos.encryption.storage import NodeStorage
from raftos.errors import StartupError

KEY = bytes(range(32))


@pytest.mark.parametrize(
    "content", [KEY.hex().encode(), f"{KEY.hex().upper()}\r\n".encode("utf-16"), base64.encodebytes(KEY)]
)
def test_key_file_formats(tmp_path, content):
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_bytes(content)
    assert KeySource(file=str(file)).read() == KEY
    file.chmod(0o644)
    with pytest.raises(StartupError, match="chmod 600"):
        KeySource(file=str(file)).read()


@pytest.mark.parametrize(
    ("command", "cause"), [("echo hunter2", "32 bytes"), ("exit 3", "code 3"), ("yes hunter2", "more than")]
)
def test_bad_key_command_is_explained_without_quoting_it(command, cause):
    with pytest.raises(StartupError, match=cause) as raised:
        KeySource(command=command).read()
    assert "hunter2" not in raised.value.message


def test_key_command_has_a_deadline(monkeypatch):
    monkeypatch.setattr(key_source, "COMMAND_TIMEOUT_S", 0.05)
    with pytest.raises(StartupError, match="did not finish"):
        KeySource(command="sleep 600").read()


def test_only_the_right_key_unwraps():
    keys = [b"a" * 64, b"b" * 64]
    keyring = wrap(keys, KeySource(command=f"echo {KEY.hex()}"))
    assert keyring.unwrap() == keys
    with pytest.raises(StartupError, match="wrong key"):
        keyring.unwrap(KeySource(command=f"echo {'0' * 64}"))


def test_settings_come_from_the_environment():
    assert read_overrides({"RAFTOS_ENCRYPTION_KEY_FILE": "/key"}) == {"encryption_key_file": "/key"}


@pytest.mark.parametrize("name", ["RAFTOS_ENCRYPTION_KEY_FILE", "RAFTOS_ENCRYPTION_KEY_COMMAND"])
def test_empty_key_variable_creates_no_plaintext_node(tmp_path, monkeypatch, name):
    monkeypatch.setenv(name, "")
    with pytest.raises(StartupError, match="is empty"):
        NodeStorage(tmp_path / "data").unlock()


def test_empty_key_file_variable_does_not_stop_an_existing_node(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_ENCRYPTION_KEY_FILE", "")
    (tmp_path / "data/journal").mkdir(parents=True)
    assert NodeStorage(tmp_path / "data").unlock() is None
