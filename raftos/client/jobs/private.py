"""Finds the files that a job must not expose unless its user names them: `.env` files and `.git`."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from raftos.common.wording import first_names
from raftos.errors import InvalidInput

_PRIVATE = re.compile(r"(?:.*?/)??(\.git|\.env(?:\.(?!(?:example|sample|template|dist)$)[^/]+)?)(?=/|$)")
"""A path up to its first private component. By convention, `.env.example` and the like hold no secret."""
MAX_NAMED = 4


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


def _selects(given: PurePosixPath, name: str, private: str) -> bool:
    return given.is_relative_to(private) and PurePosixPath(name).is_relative_to(given)
