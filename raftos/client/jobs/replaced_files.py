"""Keeps the local files that a download of outputs replaces, because the user may have edited them."""

from __future__ import annotations

import filecmp
from contextlib import suppress
from pathlib import Path

from raftos.client.files.dir_sync.trash import Trash, home_trash
from raftos.client.files.hash_cache import make_cache_folder
from raftos.common.textinput import warn
from raftos.errors import Conflict


class ReplacedFiles:
    """The files that one download replaces in a directory. They go to the trash of one-way syncs."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        self._trash = Trash({"": home_trash()})

    def keep(self, new: Path, target: Path) -> None:
        """Keep `target`, unless it equals the file `new`. Blocks. After Conflict, `target` must stay."""
        replaced = target.resolve()  # A download writes through a link.
        if not replaced.exists() or _are_equal(new, replaced):
            return
        name = "/" + replaced.relative_to(self._directory).as_posix()
        try:
            make_cache_folder()
            self._trash.keep(name, replaced)
        except OSError as error:
            cause = error.__cause__ or error  # The trash's own message names an option of `fs sync`.
            raise Conflict(
                f"{target} was not replaced, because it cannot be kept in {home_trash()} ({cause}); "
                "move it away, or choose another directory"
            ) from error

    def close(self) -> None:
        """Say where the kept files are."""
        for directory in self._trash.close(prunes=False):
            warn(f"the local files that were replaced are in {directory}")


def _are_equal(one: Path, other: Path) -> bool:
    with suppress(OSError):  # An unreadable file can still be kept.
        return filecmp.cmp(one, other, shallow=False)
    return False
