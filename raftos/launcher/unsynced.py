"""Markers for cached files that may not be on disk yet, so that a job need not wait for their sync.

A marker, `NAME.BOOT.RANDOM`, is durable before the first write, and is locked until a sync has removed it.
An unlocked marker of this boot only needs that sync. One of an earlier boot means that files may be empty.
"""

from __future__ import annotations

import fcntl
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos.launcher.layout import PROGRAM


@contextmanager
def marked(markers: Path, name: str, caches: list[Path]) -> Iterator[None]:
    """Mark `name` for the block, then sync `caches` on a thread, for which the process waits at its exit."""
    marker = markers / f"{name}.{_boot_id()}.{os.urandom(4).hex()}"
    with _locked(markers):
        held = marker.open("w")
        fcntl.flock(held, fcntl.LOCK_EX)

    def finish() -> None:
        with held:
            try:
                _sync_and_remove(caches, marker)
            except OSError as error:
                sys.stderr.write(f"{PROGRAM}: warning: cannot sync the installed libraries: {error}\n")

    try:
        _call(os.fsync, markers)
        yield
    finally:
        threading.Thread(target=finish).start()


def recover(markers: Path, discard: Callable[[str], None], caches: Callable[[], list[Path]]) -> None:
    """Resolve the markers of launchers that were killed or lost power. `discard` gets a marker's name."""
    if not any(markers.iterdir()):
        return
    with _locked(markers):
        for marker in list(markers.glob("*.*.*")):
            with suppress(BlockingIOError, FileNotFoundError), marker.open("r+") as held:
                fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
                name, boot, _ = marker.name.split(".", 2)
                if boot != _boot_id():
                    discard(name)
                _sync_and_remove(caches(), marker)


def _sync_and_remove(caches: list[Path], marker: Path) -> None:
    for cache in {each.stat().st_dev: each for each in caches if each.exists()}.values():
        _call(_sync_filesystem, cache)
    marker.unlink()
    _call(os.fsync, marker.parent)


def _sync_filesystem(descriptor: int) -> None:
    """Repeats `common/durable.py`, which is not in the launcher's archive."""
    try:
        import ctypes
    except ImportError:  # A Python that was built without libffi.
        os.sync()
    else:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _call(sync: Callable[[int], None], folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def _locked(markers: Path) -> Iterator[None]:
    """Excludes other launchers, which would take a marker that is being recovered for a live one."""
    with markers.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
