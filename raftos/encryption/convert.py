"""Conversion of a stopped node to a new data key, and rotation of the operator's key.

Each directory is copied to NAME.converting, verified with the stored key and swapped with its copy in one
step. So NAME is complete at every moment, and NAME.converting can always be deleted.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import msgspec

from raftos.common.cold_record import load_record
from raftos.common.durable import make_folder, sync_folder, write_json
from raftos.config import AgentConfig, Config, load, load_agent, task_directories
from raftos.config.env import apply_overrides
from raftos.encryption import fscrypt, tree
from raftos.encryption.key_source import KeySource
from raftos.encryption.keyring import wrap
from raftos.encryption.storage import NodeStorage, ensure_encrypted, locked, outside_directories, require_own
from raftos.errors import Conflict, InvalidInput, NoSpace

CONVERTING = ".converting"
BLOCK_BYTES = 4096


class Converted(msgspec.Struct, frozen=True):
    """`changed` is false if everything was already encrypted."""

    data_dir: str
    changed: bool
    warnings: list[str]


def enable(
    config_file: Path,
    source: KeySource | None = None,
    *,
    new_data_key: bool = False,
    release_jobs: Callable[[Path], None] | None = None,
) -> Converted:
    """Encrypt a stopped node, or resume doing so. Raises RaftosError.

    `release_jobs(work)` moves the directories of its interrupted jobs into that task directory.
    """
    storage = NodeStorage.of(config_file, source)
    with storage.reporting(), ExitStack() as stack:
        _take_over(storage, stack)
        before = storage.keyring()
        if (source := storage.source or (before.source if before else None)) is None:
            raise InvalidInput("give --key-file or --key-command; `openssl rand -hex 32` generates a key")
        storage.check_layout(source)
        keys = before.unwrap(source) if before else []
        if before is None or (new_data_key and len(keys) == 1):
            keys.insert(0, os.urandom(fscrypt.KEY_BYTES))
        key_id, *_ = [fscrypt.add_key(storage.data.parent, key) for key in keys]
        config = load_agent(config_file) or load(config_file)
        outside = outside_directories(config, keys[0])
        _reject_stranded_homes(apply_overrides(config), outside)
        if release_jobs:
            release_jobs(task_directories(apply_overrides(config)).work)
        # Also if tasks are turned off now: the previous data key is about to be dropped.
        outside = outside or tuple(
            each for each in task_directories(apply_overrides(config)) if fscrypt.key_id_of(each)
        )
        former = [each for each in storage.data.parent.glob("data.was-*") if each.suffix != CONVERTING]
        if isinstance(config, Config):
            outside += _cold_directories(storage.data, former, apply_overrides(config).cold_dir)
        directories = [each for each in (storage.data, storage.private, *former, *outside) if each.exists()]
        for directory in directories:
            _prepare(directory, keys)
        pending = [each for each in directories if fscrypt.key_id_of(each) != key_id]
        finished = wrap(keys[:1], source)
        write_json(storage.keyring_file, wrap(keys, source, converting=True))
        try:
            for directory in pending:
                _convert(directory, storage)
        except BaseException:
            if before is None and not any(map(fscrypt.key_id_of, directories)):
                storage.keyring_file.unlink()  # Nothing needs it, so the node can start as it was.
            raise
        ensure_encrypted(storage.private, keys[0])
        storage.protect_credentials(config_file, config)
        if (log := storage.data.parent / "member.log").exists():
            storage.protect(log)
        write_json(storage.keyring_file, finished)
    return Converted(str(storage.data), bool(pending), storage.warnings(config_file, config))


def _reject_stranded_homes(config: Config | AgentConfig, converted: tuple[Path, ...]) -> None:
    """Raise Conflict if the homes and volumes from before a change of settings would stay in plaintext."""
    current = task_directories(config).homes
    default = task_directories(msgspec.structs.replace(config, task_dir=None, task_home_dir=None)).homes
    for homes in (current, default):
        if not homes.is_dir() or fscrypt.key_id_of(homes):
            continue
        if any(homes.resolve() == each.resolve() for each in converted):
            continue
        if any(stat.S_ISREG(status.st_mode) for _, status in tree.entries(homes)):
            remedy = f"move its contents into {current}" if converted else "turn tasks on"
            raise Conflict(f"the homes and volumes in {homes} would stay unencrypted; {remedy}, or delete it")


def _cold_directories(data: Path, former: list[Path], cold_dir: str | None) -> tuple[Path, ...]:
    """The cold tiers of the data directory and its predecessors. Raises Conflict if its own is offline."""
    found = {
        each: record.locate(cold_dir) for each in (data, *former) if (record := load_record(each / "files"))
    }
    if data in found and not found[data].is_dir():
        raise Conflict(f"the cold tier {found[data]} is missing and would not be converted; mount its disk")
    return tuple(dict.fromkeys(found.values()))


def rotate(storage: NodeStorage, new_source: KeySource) -> None:
    """Wrap the data key under another key; the node may be running. Raises RaftosError."""
    if storage.keyring() is None:
        raise Conflict(f"{storage.data} is not encrypted; run `raftos encryption enable`")
    with storage.reporting():
        require_own(storage.data)
        storage.check_layout(new_source)
        with storage.exclusively():
            before = storage.keyring()
            assert before is not None
            keys = before.unwrap(storage.source)
            write_json(storage.keyring_file, wrap(keys, new_source, converting=before.converting))


def _take_over(storage: NodeStorage, stack: ExitStack) -> None:
    """Lock out the daemon, its task supervisor and other conversions."""
    require_own(storage.data if storage.data.exists() else storage.data.parent)
    make_folder(storage.data)
    stack.enter_context(storage.exclusively())
    stack.enter_context(locked(storage.data, f"a daemon uses {storage.data}; stop it first"))
    if (lock := storage.data / "agent" / "lock").exists():
        pid = lock.read_text("ascii")
        refusal = f"the task supervisor still runs; wait for it, or end it and its tasks with `kill {pid}`"
        stack.enter_context(locked(lock, refusal))
    for path in storage.data.iterdir():
        if path.is_symlink():
            raise InvalidInput(f"{path} is a symbolic link, whose target would stay unencrypted; move it in")


def _prepare(directory: Path, keys: list[bytes]) -> None:
    """Delete what an interrupted conversion left, and check that a copy fits."""
    require_own(directory)
    key_id, *_ = [fscrypt.add_key(directory.parent, key) for key in keys]
    if fscrypt.is_locked(directory):
        raise Conflict(f"{directory} is encrypted with another data key; restore its own .keyring file")
    leftover = Path(f"{directory}{CONVERTING}")
    if os.path.lexists(leftover):
        require_own(leftover)
        sync_folder(directory.parent)  # The swap must be durable before the original is deleted.
        tree.delete(leftover)
    if fscrypt.key_id_of(directory) != key_id:
        needed = sum(status.st_size + BLOCK_BYTES for _, status in tree.entries(directory))
        if needed > (free := shutil.disk_usage(directory).free):
            raise NoSpace(f"a copy of {directory} needs {needed:,} bytes, and {free:,} are free; free some")


def _convert(directory: Path, storage: NodeStorage) -> None:
    copy = Path(f"{directory}{CONVERTING}")
    key_id = _add_stored_key(directory.parent, storage)
    copy.mkdir(0o700)
    try:
        fscrypt.encrypt(copy, key_id)
        tree.copy(directory, copy)
        # Read it back as after a reboot: from the disk, with the key from the keyring file.
        fscrypt.remove_key(directory.parent, key_id)
        _add_stored_key(directory.parent, storage)
        tree.verify(directory, copy)
    except BaseException:
        shutil.rmtree(copy, ignore_errors=True)
        raise
    tree.swap(directory, copy)
    sync_folder(directory.parent)
    tree.delete(copy)
    sync_folder(directory.parent)


def _add_stored_key(directory: Path, storage: NodeStorage) -> str:
    keyring = storage.keyring()
    assert keyring is not None
    return fscrypt.add_key(directory, keyring.unwrap()[0])
