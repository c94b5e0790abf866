"""What a member retains when it rejoins under a new id: its chunks, volumes, homes and settings.

Its chunks may be the only replicas. Every step can be repeated after a kill.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from raftos.common.durable import make_folder, sync_folder, sync_paths, write_file, write_json
from raftos.common.mounts import require_no_mount
from raftos.config import FIRST_ID_SUFFIX, Config, Voter, load, storage_id
from raftos.config.env import ADDRESSES, IDENTITY, apply_overrides
from raftos.encryption import fscrypt
from raftos.encryption.storage import require_encrypted
from raftos.errors import UNDECODABLE, StartupError

if TYPE_CHECKING:
    from raftos.rpc.cluster import Joined, Membership

CHUNKS = "files"
VOLUMES = "agent/volumes"
MEMBERSHIP = ("journal", "snapshots", "state", "agent", "restoring", "identity.json", "corrupt.json")
"""The entries of `data/` tied to one member id, in deletion order: the data, then `identity.json`."""
DAMAGED = "damaged"
"""In the data directory: the files from before each automatic repair."""
REQUEST_FILE = "rejoin"
"""Beside `member.json`: a member with seeds rejoins at its next start."""
SEAT = "seat.json"
"""Beside `member.json`: the present or future id of a member with seeds."""
FORMER_CONFIG = "member.was.json"
"""The old configuration, until the new one is saved."""
CONFIG_COPY = "member.copy.json"
"""In the data directory: the configuration at the last start."""
PURGED = (CHUNKS, DAMAGED, *MEMBERSHIP, "holders.json", "removed.json", "rotation.mark")
"""What a rejoin with `--purge` deletes. Any other entry may be a user's, and is set aside."""
CONFIG_RESTORED = "the configuration was missing, and was restored from its copy in the data directory"
_REPLACED = (*IDENTITY, *ADDRESSES, "cluster", "name", "data_dir", "secret_file")
SETTINGS_FILE = "storage.json"
"""Where version 0.4.0 stored `SETTINGS` instead."""
SETTINGS = ("cold_dir", "cold_after", "encryption_key_file", "encryption_key_command")


def _without_volumes(data: Path, names: Iterable[str]) -> list[Path]:
    """These entries of a data directory, relative to it. The volumes' parent yields its other entries."""
    volumes = data / VOLUMES
    found = list[Path]()
    for entry in map(data.joinpath, names):
        found += entry.iterdir() if entry == volumes.parent and os.path.lexists(volumes) else [entry]
    return [each.relative_to(data) for each in found if each != volumes]


def require_deletable(data: Path, names: Iterable[str]) -> None:
    """Raise OSError if deleting these entries would empty a mounted filesystem."""
    for entry in _without_volumes(data, names):
        require_no_mount(data / entry)


def delete(data: Path, names: Collection[str]) -> None:
    """Delete these entries in order, but not the volumes, which have no replicas. Raises OSError."""
    require_deletable(data, names)
    for entry in map(data.joinpath, _without_volumes(data, names)):
        _remove(entry)
    sync_folder(data)


def _remove(entry: Path) -> None:
    if entry.is_dir() and not entry.is_symlink():
        shutil.rmtree(entry)
    else:
        entry.unlink(missing_ok=True)


def set_aside(data: Path, old_id: str) -> None:
    """Move all but the chunks and volumes into `data.was-ID`, encrypted as `data` is. Raises OSError."""
    for socket in data.glob("agent/*.socket"):  # They cannot be copied to another filesystem.
        socket.unlink()
    entries = _without_volumes(
        data, sorted({each.name for each in data.iterdir()} - {CHUNKS, DAMAGED, "lost+found"})
    )
    if not entries:
        return
    names = (f"data.was-{old_id}" + (f".{number}" if number > 1 else "") for number in count(1))
    target = next(
        each for each in map(data.with_name, names) if not any((each / entry).exists() for entry in entries)
    )
    target.mkdir(mode=0o700, exist_ok=True)
    if (key_id := fscrypt.key_id_of(data)) and not any(target.iterdir()):
        fscrypt.encrypt(target, key_id)
    sync_folder(target.parent)
    for entry in entries:
        (target / entry).parent.mkdir(exist_ok=True)
        try:
            (data / entry).rename(target / entry)
        except OSError:
            require_no_mount(data / entry)
            _copy_durably(data / entry, target / entry)
            sync_folder(target)
            _remove(data / entry)
    sync_folder(target)
    sync_folder(data)


def _copy_durably(source: Path, target: Path) -> None:
    """Copy a file, a link or a tree, so that a power cut after the original's deletion loses nothing."""
    copies = [target]
    if source.is_dir() and not source.is_symlink():
        shutil.copytree(source, target, symlinks=True)
        copies += target.rglob("*")
    else:
        shutil.copy2(source, target, follow_symlinks=False)
    sync_paths([each for each in copies if not each.is_symlink()])
    sync_folder(target.parent)


def keep_damaged(data: Path, names: Iterable[str], label: str) -> None:
    """Rename these entries in order into `damaged/LABEL`, but not the volumes. Raises OSError."""
    for entry in _without_volumes(data, [name for name in names if (data / name).exists()]):
        target = data / DAMAGED / label / entry
        make_folder(target.parent)
        (data / entry).rename(target)
        sync_folder(target.parent)
        sync_folder((data / entry).parent)


def keep_storage_id(config: Config, data: Path) -> None:
    """Let the next member id find this one's task directories. Raises OSError, StartupError."""
    if not (first_id := Path(f"{data}{FIRST_ID_SUFFIX}")).exists():
        write_file(first_id, storage_id(config).encode())


def update_seat(config_file: Path, member_id: str) -> None:
    """Record a new id for the next start with seeds, if the member has had one. Raises OSError."""
    if (seat := config_file.with_name(SEAT)).exists():
        write_json(seat, {"id": member_id})


def restore_config(config_file: Path) -> bool:
    """Put a lost configuration back from its copy in `data/`. Returns whether it did."""
    data = config_file.with_name("data")
    with suppress(OSError, StartupError):  # The caller reports the missing file.
        signs = (config_file, config_file.with_name(FORMER_CONFIG), data / "removed.json")
        if not any(map(os.path.lexists, signs)):
            config = apply_overrides(load(data / CONFIG_COPY))
            if config.auto_repair and config.member_id.encode() in (data / "identity.json").read_bytes():
                write_file(config_file, (data / CONFIG_COPY).read_bytes(), among_user_files=True)
                return True
    return False


def drop_config(config_file: Path, data: Path) -> None:
    """Move a configuration aside; `data` is the next data directory. Raises OSError, StartupError."""
    if config_file.exists():
        keep_storage_id(load(config_file), data)
        (data / CONFIG_COPY).unlink(missing_ok=True)
        config_file.replace(config_file.with_name(FORMER_CONFIG))
        sync_folder(config_file.parent)


def peers_of(membership: Membership, own_id: str) -> tuple[Voter, ...]:
    """The setting `voters` of a member that has just joined."""
    return tuple(
        Voter(each.id, each.name, each.peer_address, each.endpoint)
        for each in membership.items
        if each.role != "none" and each.peer_address and each.id != own_id
    )


def accept_join(
    joined: Joined, own_id: str, name: str, data: Path, *, is_settled: bool = False
) -> tuple[Voter, ...]:
    """Check the response to any join or rejoin, and return the setting `voters`. Raises StartupError.

    The senders enforce encryption only once the cluster requires it. `is_settled` says that the member's
    settings have a key or `plaintext`, which its data directory does not show.
    """
    if joined.encrypted and not is_settled:
        require_encrypted(data, name)
    return peers_of(joined, own_id)


def with_former_settings(config: Config, folder: Path) -> Config:
    """The identity of a new configuration, with the settings from `drop_config`. Raises StartupError."""
    if (folder / FORMER_CONFIG).exists():
        former = load(folder / FORMER_CONFIG)
        new = {name: getattr(config, name) for name in _REPLACED}
        # A member that is reached as before also listens as before, perhaps on one interface only.
        if former.effective_endpoint == config.advertised_endpoint:
            del new["api_address"]
        if former.effective_peer_address == config.advertised_peer_address:
            del new["peer_address"]
        return msgspec.structs.replace(former, **new)
    file = folder / SETTINGS_FILE
    try:
        stored = msgspec.json.decode(file.read_bytes(), type=dict[str, str | None])
        return msgspec.structs.replace(config, **{name: stored[name] for name in SETTINGS})
    except FileNotFoundError:
        return config
    except (OSError, KeyError, *UNDECODABLE) as error:
        raise StartupError(f"cannot read {file}: {error}; repair or remove it") from error
