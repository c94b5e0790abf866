"""`raftos start --restore-from`: the first seed bootstraps the cluster from a backup.

It restores the state as the only voter, and the other seeds join it. Once they have, it sends the file
contents. `restore.json` exists from before the first step until after the last, so a restart resumes.
"""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import structlog

from raftos.backup.leases import reading
from raftos.backup.passphrase import read_passphrase
from raftos.backup.repository import Repository, open_target
from raftos.backup.restore import export_state
from raftos.backup.results import REVOCATIONS, periodically
from raftos.client.backup import AsyncBackup
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.client.plaintext import reject_plaintext_restore
from raftos.common.backoff import backoff
from raftos.config import Config, Restore
from raftos.encryption.key_source import SET_KEY
from raftos.errors import InvalidInput, NotReady, RaftosError, StartupError
from raftos.node import offline
from raftos.node.bootstrap.folder import Folder
from raftos.node.encryption import disk_state
from raftos.rpc.cluster import MEMBERS, ShowMembers

CALL_S = 60.0
FIRST_RETRY_S = 0.5
MAX_RETRY_S = 300.0
_NOT_JOINED = "some seeds have not joined yet"

_log = structlog.get_logger(__name__)


def restore_state(restore: Restore, folder: Folder, config: Config) -> None:
    """Fill the data directory of the member that `config` will be. Raises RaftosError."""
    repository = Repository(open_target(restore.target), read_passphrase(restore.passphrase_file))
    if restore.backup_id is None and (problem := repository.ambiguity()):
        raise InvalidInput(f"{problem}; choose one with --restore-id")
    try:
        with repository.pinned(restore.backup_id) as manifest, tempfile.TemporaryFile() as state:
            if disk_state(config) == "undeclared":  # Before the state is extracted into TMPDIR.
                reject_plaintext_restore(manifest.backup, config.name, f"{SET_KEY} on every seed")
            backup = export_state(repository, manifest.backup.id, state)
            state.flush()
            folder.begin_restore(msgspec.structs.replace(restore, backup_id=backup.id))
            restored = offline.restore(Path(f"/proc/self/fd/{state.fileno()}"), config)
    except OSError as error:
        raise StartupError(f"cannot extract the backup: {error}; check the space in TMPDIR") from error
    _log.warning("restored the state", backup=backup.id, reason=REVOCATIONS)
    if restored.warning:
        _log.warning("clients may be refused", reason=restored.warning)


def start_sending_contents(restore: Restore, folder: Folder, access: Target, seeds: int) -> None:
    """Send the contents in the background, until that succeeds or the process exits."""

    def run() -> None:
        with ExitStack() as lease:
            with suppress(InvalidInput):  # Each attempt reports an unusable target.
                lease.enter_context(reading(open_target(restore.target), restore.backup_id))
            send_until_done()

    def send_until_done() -> None:
        pauses = backoff(FIRST_RETRY_S, MAX_RETRY_S)
        while True:
            try:
                asyncio.run(_send(restore, folder, access, seeds))
                folder.end_restore()
            except (RaftosError, OSError, sqlite3.Error) as error:
                folder.restore_problem = str(error)
                _log.warning("the restore is not finished, and is retried", reason=str(error))
                time.sleep(next(pauses))
            except RuntimeError:  # No new thread can be started while the process exits.
                if threading.main_thread().is_alive():
                    raise
                return
            else:
                folder.restore_problem = None
                folder.is_restoring = False
                _log.info("the restore is finished", paused=restore.paused)
                return

    folder.is_restoring = True
    threading.Thread(target=run, name="raftos-restore", daemon=True).start()


async def _send(restore: Restore, folder: Folder, access: Target, seeds: int) -> None:
    """Restore the file contents from the backup. Raises NotReady until all seeds are voters."""
    core = Core(access, timeout_s=CALL_S, attempt_timeout_s=CALL_S)
    try:
        known = (await core.ask(MEMBERS, ShowMembers())).items
        if sum(each.role == "voter" for each in known) < seeds:
            raise NotReady(_NOT_JOINED)
        if folder.restore_problem == _NOT_JOINED:
            folder.restore_problem = None
        await AsyncBackup(core).restore_contents(
            restore.target,
            passphrase=read_passphrase(restore.passphrase_file),
            paused=restore.paused,
            plaintext=True,  # `restore_state` has checked this member against the chosen backup.
            progress=periodically(
                lambda done, total: _log.info("restoring", done_bytes=done, total_bytes=total)
            ),
        )
    finally:
        await core.close()
