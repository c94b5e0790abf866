"""Gives all attempts of a job one path, because programs store absolute paths in their checkpoints.

    PARENT/raftos-jobs-CLUSTER/    the root, which belongs to the daemon's user; nodes on one host share it
        TASK/                      an attempt's scratch directory, which the supervisor creates exclusively
        TASK.tokens                the claim: a link to WORK/RUN.tokens, where its renewed tokens appear

The claim's target names the node and the attempt. It is created before the directory and removed after it,
and only by that node. PARENT may be world-writable and an empty root may be replaced, so the root is checked
at each claim, and used through a descriptor until it has that claim.
"""

from __future__ import annotations

import asyncio
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import structlog

from raftos.agent.attempts import attempt_of
from raftos.agent.cleanup import remove_directory
from raftos.agent.supervisor.commands import is_own_folder
from raftos.encryption import fscrypt
from raftos.launcher.layout import TOKENS_SUFFIX

ROOT_PREFIX = "raftos-jobs-"
RELEASE_S = 5.0
"""How long an attempt waits for its predecessor's directory, which is released just after that has ended."""
POLL_S = 0.05

_log = structlog.get_logger(__name__)


def root_name(cluster_id: str) -> str:
    """Return the name of the directory that holds a cluster's job directories."""
    return ROOT_PREFIX + sha256(cluster_id.encode()).hexdigest()[:12]


class RootSettings(NamedTuple):
    parent: Path
    mode: int = 0o700
    key_id: str | None = None
    """The data key of an encrypted node."""


class JobDirectories:
    """The claims of the node whose other tasks run in `work`. Methods block, unless they are async."""

    def __init__(self, settings: RootSettings, work: Path, is_running: Callable[[str], bool]) -> None:
        self._settings = settings
        self._work = work.parent.resolve() / work.name
        self._parent = settings.parent.resolve()
        self._is_running = is_running
        self._claimed: dict[str, Path] = {}
        self._lock = threading.Lock()

    def root(self, cluster_id: str) -> Path:
        """Return the directory that holds the job directories of a cluster."""
        return self._parent / root_name(cluster_id)

    def reserve_root(self, cluster_id: str) -> None:
        """Create a cluster's root directory early, so that no task can create one of that name first."""
        # If this fails, `claim` tries again for each job, and reports the error.
        with suppress(OSError), self._prepared_root(self.root(cluster_id)):
            pass

    async def claim(self, cluster_id: str, run: str) -> Path | None:
        """Reserve the path of an attempt's scratch directory; None if it must use the node's own."""
        directory = self.root(cluster_id) / attempt_of(run).task
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + RELEASE_S
        while True:
            try:
                await asyncio.to_thread(self._claim, run, directory)
            except OSError as error:
                if not isinstance(error, FileExistsError) or clock() >= deadline_s:
                    _log.warning("a job cannot use its usual path", path=str(directory), reason=str(error))
                    return None
                await asyncio.sleep(POLL_S)
            else:
                return directory

    def release(self, runs: Iterable[str]) -> None:
        """Free the paths of ended attempts. Their files are deleted, or moved to WORK/RUN for the cleanup."""
        with self._lock:
            for run in self._claimed.keys() & runs:
                directory = self._claimed.pop(run)
                with suppress(OSError):  # Deleting a large tree would keep the next attempt waiting.
                    if is_own_folder(str(self._work)):
                        directory.rename(self._work / run)
                if os.path.lexists(directory):
                    remove_directory(str(directory))
                if not os.path.lexists(directory):
                    with suppress(OSError):  # The agent's next start tries again.
                        Path(f"{directory}{TOKENS_SUFFIX}").unlink()

    def recover(self) -> None:
        """Adopt this node's claims in the roots of all clusters, and release those of ended attempts."""
        for root in self._parent.glob(f"{ROOT_PREFIX}*"):
            with self._lock, suppress(OSError), _open_root(root) as opened:
                for claim in opened.glob(f"*{TOKENS_SUFFIX}"):
                    with suppress(OSError):  # Another node has just released it.
                        target = claim.readlink()
                        if target.parent == self._work:
                            self._claimed[target.stem] = root / claim.stem
            self.release([run for run in list(self._claimed) if not self._is_running(run)])

    def _claim(self, run: str, directory: Path) -> None:
        """Create the link that reserves `directory` for an attempt.

        Raises FileExistsError if another attempt holds the path, and OSError if the root is unusable.
        """
        with self._lock, self._prepared_root(directory.parent) as root:
            if os.path.lexists(root / directory.name):
                raise FileExistsError("an earlier attempt holds it")
            if self._is_running(run):  # Otherwise it was cancelled meanwhile, and no release would follow.
                (root / f"{directory.name}{TOKENS_SUFFIX}").symlink_to(self._work / f"{run}{TOKENS_SUFFIX}")
                self._claimed[run] = directory

    @contextmanager
    def _prepared_root(self, root: Path) -> Iterator[Path]:
        """Create a root if needed, and open it if it is private and has this node's key. Raises OSError."""
        if self._work.is_mount():  # The parent's filesystem may be smaller, or unencrypted.
            raise OSError(f"jobs stay on the filesystem at {self._work}; mount it at its parent instead")
        key_id = self._settings.key_id or fscrypt.key_id_of(self._parent)
        if fscrypt.key_id_of(root) not in {None, key_id}:
            with suppress(OSError):  # A directory's key cannot change. It stays if another node uses it.
                root.rmdir()
        with suppress(FileExistsError):
            root.mkdir(0o700)
        with _open_root(root) as opened:
            if key_id and fscrypt.key_id_of(opened) is None:
                fscrypt.encrypt(opened, key_id)
            if fscrypt.key_id_of(opened) != key_id:
                raise PermissionError(f"{root} is encrypted with another key; delete it if no node uses it")
            opened.chmod(self._settings.mode)
            yield opened


def release_all(parent: Path, work: Path) -> None:
    """Release the claims of a node whose daemon and tasks are dead. Blocks."""
    JobDirectories(RootSettings(parent), work, lambda _run: False).recover()


@contextmanager
def _open_root(root: Path) -> Iterator[Path]:
    """Yield a path that keeps naming this directory. Raises OSError if another user could change it."""
    parent = root.parent.stat()
    is_open_to_all = parent.st_mode & stat.S_IWOTH and not parent.st_mode & stat.S_ISVTX
    if is_open_to_all or parent.st_uid not in {0, os.geteuid()}:
        raise PermissionError(f"another user can rename the entries of {root.parent}")
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(descriptor)
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise PermissionError(f"another user can change {root}; delete it")
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
