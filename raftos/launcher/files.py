"""Moves a task's files: staged inputs, verified against their hashes, and outputs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from pathlib import Path
from typing import IO, Any, TypeVar

from raftos.launcher.api import Api, JobError
from raftos.launcher.layout import FileTable

THREADS = 8
Item = TypeVar("Item")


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

    def extract(self, table: FileTable, directory: Path) -> None:
        def extract_one(name: str) -> None:
            (sha256, is_executable), target = table[name], directory / name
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


def upload_tree(api: Api, directory: Path, folder: str, *, follow_links: bool = True) -> None:
    """A container's links must not be followed, because they would name the host's files."""

    def upload(local: Path) -> None:
        name = local.relative_to(directory)
        if not follow_links and (local.is_symlink() or directory.is_symlink()):
            raise JobError(f"the output {str(name)!r} is a link, which a container cannot store")
        try:
            with local.open("rb", buffering=0) as file:
                api.upload(f"{folder}/{name}", file)
        except JobError as error:
            raise JobError(f"cannot store {str(name)!r}: {error}") from error

    for_each(upload, _walk(directory))


def _walk(directory: Path) -> Iterator[Path]:
    for entry in directory.iterdir():
        if entry.is_file():
            yield entry
        elif entry.is_dir() and not entry.is_symlink():
            yield from _walk(entry)
        else:
            raise JobError(f"the output {entry.name!r} is not a file, a directory or a link to a file")
