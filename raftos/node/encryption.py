"""A daemon's encryption at rest: the state of its data directory, and what it writes outside of it."""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import structlog

from raftos.config import AgentConfig, Config
from raftos.encryption import fscrypt
from raftos.encryption.storage import (
    NodeStorage,
    ensure_encrypted,
    is_declared_plaintext,
    locked,
    outside_directories,
    require_own,
    will_encrypt,
)
from raftos.errors import StartupError
from raftos.state.domains.members import DiskState

_log = structlog.get_logger(__name__)


@contextmanager
def protected(file: Path, config: Config | AgentConfig, key: bytes | None) -> Iterator[None]:
    """Keep credentials, temporary files and task directories encrypted during the block.

    `key` is the data key; without one, nothing is done. Raises RaftosError.
    """
    with ExitStack() as stack:
        if key is not None:
            storage = NodeStorage.of(file)
            with storage.reporting():
                storage.protect_credentials(file, config)
                _redirect_sqlite_temporaries(storage.private)
                for directory in outside_directories(config, key):
                    ensure_encrypted(directory, key, 0o711)
                    require_own(directory)
                    # systemd-tmpfiles skips a locked directory. A deleted one would come back unencrypted.
                    # The lock is shared with the supervisor.
                    refusal = f"another daemon uses {directory}; stop it first"
                    stack.enter_context(locked(directory, refusal, fcntl.LOCK_SH))
            for warning in storage.warnings(file, config):
                _log.warning("encryption is incomplete", reason=warning)
        yield


def protect_cold(data: Path, key: bytes | None, directory: Path) -> None:
    """Make the cold directory as private as the data directory. Raises StartupError, OSError."""
    if key is not None:
        ensure_encrypted(directory, key)
    elif fscrypt.key_id_of(data) and not fscrypt.key_id_of(directory):
        raise StartupError(f"{data} is encrypted by another tool, and {directory} is not; encrypt it too")


def _redirect_sqlite_temporaries(directory: Path) -> None:
    """Make SQLite write its temporary files to `directory`.

    SQLite may have read the variable at import. The pragma holds for the whole process.
    """
    os.environ["SQLITE_TMPDIR"] = str(directory)
    quoted = str(directory).replace("'", "''")
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(f"PRAGMA temp_store_directory = '{quoted}'")


def disk_state(config: Config) -> DiskState:
    """Return whether a member's unlocked data directory is encrypted, or may be plaintext."""
    data = Path(config.data_dir)
    if will_encrypt(data):
        return "encrypted"
    return "plaintext" if config.plaintext or is_declared_plaintext(data) else "undeclared"
