"""Keeps raftos's own state out of the trees that it uploads, because other users may read those."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from raftos.client.files.excludes import Excludes
from raftos.common.home import home
from raftos.common.textinput import WARNINGS

_OWN_ENTRIES = ("/contexts.json", "/sync")
"""What stays out even if the user names `RAFTOS_HOME` itself: the logins, and the state of syncs."""


def without_home(
    excludes: Excludes, directory: Path, *, prefix: str = "", is_upload: bool = True
) -> Excludes:
    """Also exclude `RAFTOS_HOME`, if it is in a directory whose entries' names start with `prefix`.

    An upload warns of that, unless the patterns exclude it anyway.
    """
    own = Path(os.path.realpath(home()))
    root = Path(os.path.realpath(directory))
    if not own.is_relative_to(root):
        return excludes
    names = _OWN_ENTRIES if own == root else (f"/{own.relative_to(root).as_posix()}",)
    path = directory / names[0][1:]
    if is_upload and os.path.lexists(path) and not _is_excluded(excludes, prefix + names[0]):
        logging.getLogger(WARNINGS).warning("left out %r, because it has raftos's logins", str(path))
    for name in names:
        excludes.without(prefix + name)
    return excludes


def _is_excluded(excludes: Excludes, name: str) -> bool:
    """Whether a pattern matches a folder or one of its parents."""
    return bool(name) and (
        excludes.match(name, is_folder=True) or _is_excluded(excludes, name.rpartition("/")[0])
    )
