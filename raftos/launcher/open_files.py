"""Finds the files that the launcher's descendants have open for writing, without stopping any process."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.descendants import Descendant

UNKNOWN = "."
"""Stands for the files of a process that cannot be inspected, such as a setuid program."""


class OpenFiles(NamedTuple):
    """Paths relative to a directory."""

    appended: set[str]
    """Open only for appending, as logs are."""
    overwritten: set[str]

    @property
    def names(self) -> set[str]:
        return self.appended | self.overwritten


def open_for_writing(processes: Iterable[Descendant], directory: Path) -> OpenFiles:
    prefix = f"{os.path.realpath(directory)}/"
    appended = set()
    overwritten = set()
    for pid in (each.pid for each in processes if each.is_alive):
        try:
            for name, flags in _descriptors(pid, prefix):
                if flags & os.O_ACCMODE == os.O_RDONLY:
                    continue
                if flags & os.O_APPEND:
                    appended.add(name)
                else:
                    overwritten.add(name)
        except (FileNotFoundError, ProcessLookupError):  # It has exited.
            continue
        except OSError:
            overwritten.add(UNKNOWN)
    return OpenFiles(appended - overwritten, overwritten)


def _descriptors(pid: int, prefix: str) -> Iterable[tuple[str, int]]:
    """Yield the relative path and the flags of each file below `prefix` that a process has open."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed.
            path = str(link.readlink())
            if path.startswith(prefix):
                fields = Path(f"/proc/{pid}/fdinfo/{link.name}").read_bytes().split()
                yield path.removeprefix(prefix), int(fields[fields.index(b"flags:") + 1], 8)
