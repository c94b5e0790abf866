"""Finds and deletes cached files by their age. Clients use it too, so it must work on Windows."""

import time
from contextlib import suppress
from pathlib import Path

UNUSED_S = 14 * 86_400


def evict_files(directory: Path, unused_s: float = UNUSED_S) -> None:
    for file in list(directory.glob("*")):
        with suppress(FileNotFoundError):
            if is_old(file, unused_s):
                file.unlink()


def is_old(path: Path, unused_s: float = UNUSED_S) -> bool:
    return time.time() - path.stat().st_mtime > unused_s
