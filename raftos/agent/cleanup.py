"""Removes the working directories of finished tasks."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from raftos.agent.certificates import TLS_SUFFIX
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.trees import remove_tree
from raftos.common.mounts import require_no_mount
from raftos.launcher.layout import TOKENS_SUFFIX

TMP_SUFFIX = ".tmp"
_SUFFIXES = (TLS_SUFFIX, TMP_SUFFIX, TOKENS_SUFFIX)

_log = structlog.get_logger(__name__)


def remove_finished(work: Path, runs: Iterable[str]) -> None:
    """Remove the scratch, temporary, certificate and token directories of these attempts."""
    for run in runs:
        for left in (f"{work}/{run}{suffix}" for suffix in (*_SUFFIXES, "")):
            if os.access(left, os.F_OK):
                remove_directory(left)


def remove_leftovers(work: Path, is_running: Callable[[str], bool]) -> None:
    """Remove the directories of all tasks that no longer run.

    Nothing is removed unless this user owns `work`: its parent may be world-writable, so another user could
    have made it a symlink to any directory.
    """
    with suppress(FileNotFoundError):
        if not is_own_folder(str(work)):
            _log.error("cannot run tasks: another user owns the task directory", folder=str(work))
            return
        for folder in work.iterdir():
            if not is_running(folder.stem if folder.suffix in _SUFFIXES else folder.name):
                remove_directory(str(folder))


def remove_directory(folder: str) -> None:
    """Remove a task's directory, or log why that is impossible."""
    with suppress(OSError):  # Most are empty, and need no search for mounts.
        Path(folder).rmdir()
        return
    try:
        require_no_mount(folder)
        shutil.rmtree(folder, ignore_errors=True)
        with suppress(FileNotFoundError):
            if is_own_folder(folder):  # Without root, the contents of read-only directories remain.
                Path(folder).chmod(0o700)
                remove_tree(Path(folder))
    except OSError as error:
        _log.warning("a task's directory is not deleted", folder=folder, reason=str(error))
    except RecursionError:
        _log.warning("a task's directory is nested too deeply; remove it with `rm -r`", folder=folder)
