"""Fetches a task's staged files, verified against their hashes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import IO, Any, TypeVar

from raftos.launcher.api import Api, JobError
from raftos.launcher.layout import FileTable

THREADS = 8
Item = TypeVar("Item")
Listing = dict[str, tuple[int, int] | None]
"""Maps a relative path to its size and modification time, or to None for a directory."""


def for_each(action: Callable[[Item], object], items: Iterable[Item]) -> None:
    """Apply `action` to all items, on threads if there are enough to pay for them."""
    listed = list(items)
    if len(listed) < THREADS:
        for item in listed:
            action(item)
        return
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(action, listed))


class StagedFiles:
    """Reads a folder of files that are named by their SHA-256."""

    def __init__(self, api: Api, folder: str) -> None:
        self._api = api
        self._folder = folder

    def read_json(self, sha256: str) -> Any:
        content = BytesIO()
        self._download("the job's manifest", sha256, content)
        return json.loads(content.getvalue())

    def read_json_if_any(self, name: str) -> Any:
        """Read a file that is not named by its hash; None if it does not exist."""
        content = BytesIO()
        if not self._api.download_if_any(f"{self._folder}/{name}", content):
            return None
        return json.loads(content.getvalue())

    def extract(self, table: FileTable, directory: Path) -> None:
        def extract_one(name: str) -> None:
            (sha256, is_executable) = table[name]
            target = directory / name
            (target.parent if sha256 else target).mkdir(parents=True, exist_ok=True)
            if sha256:
                with target.open("wb") as file:
                    self._download(name, sha256, file)
                target.chmod(0o755 if is_executable else 0o644)

        for_each(extract_one, table)

    def _download(self, name: str, sha256: str, file: IO[bytes]) -> None:
        try:
            found = self._api.download(f"{self._folder}/{sha256}", file)
        except JobError as error:
            raise JobError(f"cannot fetch {name}: {error}") from error
        if found != sha256:
            raise JobError(f"{name} was changed in the file store after it was staged; run the job again")


def listing_of(directory: Path) -> Listing:
    """All entries below a directory, without following links. It tolerates concurrent changes."""
    found: Listing = {}
    pending = [""]
    while pending:
        prefix = pending.pop()
        with suppress(OSError), os.scandir(directory / prefix) as entries:
            for entry in entries:
                found[prefix + entry.name] = (0, 0)  # Listed even if it cannot be inspected.
                with suppress(OSError):
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(f"{prefix}{entry.name}/")
                        found[prefix + entry.name] = None
                    else:
                        stat = entry.stat(follow_symlinks=False)
                        found[prefix + entry.name] = (stat.st_size, stat.st_mtime_ns)
    return found
