"""Paths in the cluster as people type them: with or without the first `/`, with `*`, `?` and `**`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from raftos.errors import Conflict, InvalidInput, NotFound
from raftos_cli.common.names import MOST_OFFERED, from_cluster

if TYPE_CHECKING:
    from raftos.client import Client

_MAGIC = re.compile(r"[*?\[]")


def remote(text: str) -> str:
    """The path that the cluster knows: `docs/` is `/docs`."""
    return "/" + text.strip("/") if text.strip("/") else "/"


def name_of(path: str) -> str:
    """The last part of a path."""
    return path.rstrip("/").rpartition("/")[2]


def matching(client: Client, texts: tuple[str, ...], *, with_deleted: bool = False) -> list[str]:
    """Expand patterns. A path that exists as written means itself, and so do a pattern's leading folders.

    `with_deleted`: a deleted file or folder that is still kept counts as existing.
    """
    found: list[str] = []
    for path in map(remote, texts):
        if not _MAGIC.search(path) or _exists(client, path, with_deleted):
            found.append(path)
            continue
        above = path.rpartition("/")[0]
        while above and not _exists(client, above):
            above = above.rpartition("/")[0]
        found += sorted(set(_matching(client, above, path[len(above) + 1 :].split("/")))) or [path]
    return list(dict.fromkeys(found))


def _exists(client: Client, path: str, with_deleted: bool = False) -> bool:
    for look in (client.files.status, client.files.log) if with_deleted else (client.files.status,):
        with suppress(NotFound, InvalidInput):
            with suppress(Conflict):  # `log` found a deleted folder.
                look(path)
            return True
    return False


def _matching(client: Client, above: str, parts: list[str]) -> Iterator[str]:
    part, *rest = parts
    if part == "**":
        folders = [found.path for found in client.files.tree(above or "/") if found.entry.kind == "folder"]
        for folder in (above, *folders):
            yield from _matching(client, folder, rest or ["*"])
        return
    try:
        entries = list(client.files.ls(above or "/"))
    except (NotFound, Conflict):
        return
    for entry in entries:
        if fnmatchcase(entry.name, part):
            path = f"{above}/{entry.name}"
            if not rest:
                yield path
            elif entry.kind == "folder":
                yield from _matching(client, path, rest)


def is_folder(client: Client, path: str) -> bool:
    """Whether a folder is there now."""
    try:
        next(iter(client.files.ls(path)), None)
    except (NotFound, Conflict):
        return False
    return True


@from_cluster
def remote_paths(client: Client, typed: str) -> Iterator[str]:
    """The paths that begin like this, for completion."""
    folder = typed[: typed.rfind("/") + 1]
    for number, entry in enumerate(client.files.ls(remote(folder), stale=True)):
        if number == MOST_OFFERED:
            return
        yield f"{folder}{entry.name}{'/' if entry.kind == 'folder' else ''}"
