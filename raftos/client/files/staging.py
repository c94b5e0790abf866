"""Replaces local files so that each has its old or its new content, even after a power cut."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from raftos.client.files.attributes import restore
from raftos.common.durable import sync_paths
from raftos.common.part_files import new_part
from raftos.errors import InvalidInput
from raftos.state.domains.files import Attributes


class Staging:
    """Temporary files that `commit` syncs together and renames. `close` deletes the others, on any thread.

    `check` gets a temporary file and its target just before the rename, and raises Conflict to prevent it.
    `keeps_mode` says whether a target's filesystem can store a mode.
    """

    def __init__(
        self,
        check: Callable[[Path, Path], None] | None = None,
        keeps_mode: Callable[[Path], bool] = lambda _target: True,
    ) -> None:
        self._keeps_mode = keeps_mode
        self._check = check
        self._parts: dict[Path, tuple[Path, Path, Attributes | None]] = {}
        self.committed: set[Path] = set()
        """The targets that are durably in place, as `open` got them."""

    @contextmanager
    def open(self, target: Path, attributes: Attributes | None = None) -> Iterator[BinaryIO]:
        """Yield a file that will replace `target`, unless the block raises. A device is written directly."""
        if target.exists() and not target.is_file():
            if target.is_dir():
                raise InvalidInput(f"{target} is a directory; specify a file in it")
            with target.open("wb") as device:
                yield device
            self.committed.add(target)
            return
        given = target
        if attributes is not None and not self._keeps_mode(target):
            attributes = Attributes(None, attributes.mtime_ns)
        # Replace a symlink's target, not the link.
        target = Path(os.path.realpath(target)) if target.is_symlink() else target.absolute()
        part = new_part(target)
        # If a mode is to be restored, only the owner can read the temporary file until that mode is set.
        is_private = attributes is not None and attributes.mode is not None
        try:
            with open(part, "xb", opener=partial(os.open, mode=0o600 if is_private else 0o666)) as file:
                if sys.platform != "win32":
                    with suppress(FileNotFoundError, PermissionError):
                        former = target.stat()
                        if not is_private:
                            os.fchmod(file.fileno(), former.st_mode & 0o777)
                        # Keep the replaced file's owner and group, so that they can still read the new file.
                        os.fchown(file.fileno(), former.st_uid, former.st_gid)
                yield file
            self._parts[part] = given, target, attributes
        except BaseException:
            part.unlink(missing_ok=True)
            raise

    def commit(self) -> None:
        """Put the files in place durably. Blocks. After OSError or Conflict, see `committed`."""
        parts = self._parts.copy()
        replaced: dict[Path, Path] = {}
        try:
            sync_paths(parts)
            for part, (given, target, attributes) in parts.items():
                if attributes is not None:
                    restore(part, attributes)
                if self._check is not None:
                    self._check(part, given)
                part.replace(target)
                self._parts.pop(part, None)
                replaced[given] = target
        finally:
            self.close()
            sync_paths({target.parent for target in replaced.values()})
            self.committed.update(replaced)

    def close(self) -> None:
        """Delete the temporary files that were not committed."""
        with suppress(KeyError):
            while True:
                self._parts.popitem()[0].unlink(missing_ok=True)


@contextmanager
def placed(target: Path, attributes: Attributes | None = None) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically and durably replaces `target` unless the block raises."""
    with closing(Staging()) as staging:
        with staging.open(target, attributes) as file:
            yield file
        staging.commit()
