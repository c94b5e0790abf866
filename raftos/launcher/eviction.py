"""Deletes what jobs have not used for UNUSED_S from one user's cache. It always runs as that user.

    ~/.cache/raftos/jobs/HASH/    an environment, with `builds/`: uv's cache for the project's own packages
    ~/.cache/raftos/uv/           uv's cache for libraries, whose files the environments share as hard links
    ~/.cache/raftos/files/        project files, by hash

A directory is renamed to `*.old` before it is deleted, so an interruption leaves no partial one in use.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos.launcher.unused import UNUSED_S as UNUSED_S
from raftos.launcher.unused import evict_files as evict_files
from raftos.launcher.unused import is_old

PRUNE_S = 600
DOWNLOADS = "uv"
BUILDS = "builds"
UV_LOCK = "uv.lock"
"""Locked while uv runs. Its time is that from which the age of DOWNLOADS counts."""
INTERRUPTED = "interrupted"
"""Exists once the host has gone down during an installation, which may have damaged a user's own uv cache."""


def cache_root(cache_home: str | None, home: Path) -> Path:
    return Path(cache_home or home / ".cache") / "raftos"


@contextmanager
def in_use(entry: Path) -> Iterator[None]:
    """Create an environment's directory if necessary, and keep it from being evicted."""
    while True:
        entry.mkdir(exist_ok=True)
        try:
            lock = (entry / "in-use").open("w")
        except FileNotFoundError:
            continue
        with lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            if _is_at(lock.fileno(), entry / "in-use"):  # Otherwise it was evicted just now.
                yield
                return


def _is_at(descriptor: int, path: Path) -> bool:
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


@contextmanager
def running_uv(root: Path, mode: int = fcntl.LOCK_SH) -> Iterator[None]:
    with (root / UV_LOCK).open("a") as lock:
        fcntl.flock(lock, mode)
        yield


def evict(root: Path, uv: str = "") -> None:
    """With `uv`, also delete what it cached for the builds of earlier tasks. Raises OSError."""
    import shutil

    for entry in list(root.glob("jobs/" + "[0-9a-f]" * 32)):
        with suppress(FileNotFoundError):
            _evict_environment(entry)
    # Environments keep their hard links, so this costs one more download of the libraries for a new lock.
    with suppress(BlockingIOError), running_uv(root, fcntl.LOCK_EX | fcntl.LOCK_NB):
        if is_old(root / UV_LOCK):
            _discard(root / DOWNLOADS)
            (root / UV_LOCK).touch()
        for cache in root.glob(f"jobs/*/{BUILDS}") if uv else ():
            _prune_builds(cache, uv)
    for old in [*root.glob("*.old"), *root.glob("jobs/*.old")]:
        shutil.rmtree(old, ignore_errors=True)
    evict_files(root / "files")


def discard_downloads(root: Path) -> None:
    with running_uv(root, fcntl.LOCK_EX):
        _discard(root / DOWNLOADS)


def _evict_environment(entry: Path) -> None:
    """Every task that uses it sets the time of `in-use`."""
    with (entry / "in-use").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.utime(lock.fileno())  # Its age counts from the end of a long task.
            return
        if is_old(entry / "in-use"):
            _discard(entry)


def _prune_builds(cache: Path, uv: str) -> None:
    """A build is cached by its path, which no later task has. The build backends stay."""
    if builds := [*cache.glob("*-v*/editable"), *cache.glob("*-v*/path")]:
        import shutil

        for each in (*builds, *cache.glob("interpreter-v*")):
            shutil.rmtree(each)
        command = [uv, "--quiet", "--no-config", "cache", "prune", f"--cache-dir={cache}"]
        subprocess.run(command, timeout=PRUNE_S, check=False)


def _discard(directory: Path) -> None:
    with suppress(FileNotFoundError):
        directory.rename(f"{directory}.{os.urandom(4).hex()}.old")
        descriptor = os.open(directory.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def main() -> None:
    evict(Path(sys.argv[1]), sys.argv[2])
