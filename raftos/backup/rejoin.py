"""What a member retains when it rejoins under a new id: its chunks, and the settings that locate them.

Its chunks may be the only replicas. Every step can be repeated after a kill.
"""

from __future__ import annotations

import shutil
from itertools import count
from pathlib import Path

import msgspec

from raftos.common.durable import sync_folder, write_json
from raftos.config import Config, load
from raftos.encryption import fscrypt
from raftos.errors import UNDECODABLE, StartupError

CHUNKS = "files"
REQUEST_FILE = "rejoin"
"""Beside `member.json`: a member with seeds rejoins at its next start."""
SETTINGS_FILE = "storage.json"
SETTINGS = ("cold_dir", "cold_after", "encryption_key_file", "encryption_key_command")


def set_aside(data: Path, old_id: str) -> None:
    """Move all but the chunks into `data.was-ID`, which is encrypted as `data` is. Raises OSError."""
    entries = sorted(each for each in data.iterdir() if each.name not in {CHUNKS, "lost+found"})
    if not entries:
        return
    names = (f"data.was-{old_id}" + (f".{number}" if number > 1 else "") for number in count(1))
    target = next(
        each
        for each in map(data.with_name, names)
        if not any((each / entry.name).exists() for entry in entries)
    )
    target.mkdir(mode=0o700, exist_ok=True)
    if (key_id := fscrypt.key_id_of(data)) and not any(target.iterdir()):
        fscrypt.encrypt(target, key_id)
    sync_folder(target.parent)
    for entry in entries:
        shutil.move(entry, target / entry.name)
    sync_folder(target)
    sync_folder(data)


def drop_config(config_file: Path) -> None:
    """Delete a member's configuration, and store its storage settings. Raises OSError, StartupError."""
    if config_file.exists():
        config = load(config_file)
        write_json(config_file.with_name(SETTINGS_FILE), {name: getattr(config, name) for name in SETTINGS})
        config_file.unlink()


def with_storage_settings(config: Config, folder: Path) -> Config:
    """A new configuration with the settings that `drop_config` stored. Raises StartupError."""
    file = folder / SETTINGS_FILE
    try:
        stored = msgspec.json.decode(file.read_bytes(), type=dict[str, str | None])
        return msgspec.structs.replace(config, **{name: stored[name] for name in SETTINGS})
    except FileNotFoundError:
        return config
    except (OSError, KeyError, *UNDECODABLE) as error:
        raise StartupError(f"cannot read {file}: {error}; repair or remove it") from error
