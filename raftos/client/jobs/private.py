"""Finds the files that a job must not expose unless its user names them: `.env` files and `.git`."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePath, PurePosixPath

from raftos.common.wording import first_names
from raftos.errors import InvalidInput

_PRIVATE = re.compile(r"(?:.*?/)??(\.git|\.env(?:[-._~](?!(?:example|sample|template|dist)$)[^/]*)?)(?=/|$)")
"""A path up to its first private component. By convention, `.env.example` and the like hold no secret."""
MAX_NAMED = 4


def is_private(name: str) -> bool:
    return _PRIVATE.match(name) is not None


def reject_private(names: Iterable[str], named: Collection[PurePosixPath]) -> None:
    """Raise InvalidInput if a private file is among a job's `names`, and no input in `named` selects it.

    An input selects it by naming the private file or directory, or a path inside that.
    """
    found = set()
    for name in names:
        private = _PRIVATE.match(name)
        if private and not any(_selects(each, name, private[0]) for each in named):
            found.add(private[0])
    if found:
        first = min(found)
        raise InvalidInput(
            f"the job would include {first_names(sorted(found), MAX_NAMED)}, which other users may read; "
            f"add `--exclude {PurePosixPath(first).name}`, or send it on purpose with `--input {first}`"
        )


def reject_links_to_private(sources: Mapping[str, Path], named: Collection[PurePosixPath]) -> None:
    """Raise InvalidInput if an input that `named` does not have is a link to a private file."""
    for name, path in sources.items():
        if path.is_symlink() and PurePosixPath(name) not in named:
            target = os.path.relpath(path.resolve(), path.parent.resolve())
            if _PRIVATE.match(PurePath(target).as_posix()):
                raise InvalidInput(
                    f"{name} is a link to {target}, which other users could then read; "
                    f"add `--exclude {path.name}`, or send it on purpose with `--input {name}`"
                )


def _selects(given: PurePosixPath, name: str, private: str) -> bool:
    return given.is_relative_to(private) and PurePosixPath(name).is_relative_to(given)
