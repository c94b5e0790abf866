"""Checks the local links through which a download would write outside its destination."""

from __future__ import annotations

import os
from pathlib import Path

from raftos.common.textinput import warn


def check_link(path: Path, destination: Path, *, confine: bool) -> str | None:
    """If `path` is a link that leaves `destination`, warn, or with `confine` return why it is skipped."""
    if not os.path.islink(path):  # noqa: PTH114 - a Path raises if the name is too long
        return None
    target = Path(os.path.realpath(path))
    if target.is_relative_to(os.path.realpath(destination)):
        return None
    problem = f"{str(path)!r} links outside the destination, to {str(target)!r}"
    if confine:
        return problem
    warn(f"{problem}; writing there (see --confine)")
    return None
