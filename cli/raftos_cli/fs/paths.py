"""Normalization, glob expansion and completion of remote paths."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from raftos_cli.common.names import MAX_COMPLETIONS, from_cluster, local_paths

if TYPE_CHECKING:
    import click
    from click.shell_completion import CompletionItem

    from raftos.client import Client
    from raftos_cli.common.base import Invocation

_MAGIC = re.compile(r"[*?\[]")


def remote(text: str) -> str:
    """Normalize a remote path: `docs/` becomes `/docs`."""
    return "/" + text.strip("/") if text.strip("/") else "/"


def name_of(path: str) -> str:
    """Return the last component of a path."""
    return path.rstrip("/").rpartition("/")[2]


def matching(
    client: Client, texts: tuple[str, ...], *, with_deleted: bool = False, stale: bool = False
) -> list[str]:
    """Expand glob patterns. An existing path, or a pattern's existing leading folders, are literal.

    With `with_deleted`, a deleted file or folder that is still retained counts as existing.
    """
    found: list[str] = []
    for path in map(remote, texts):
        if not _MAGIC.search(path) or _exists(client, path, with_deleted, stale):
            found.append(path)
            continue
        parent = path.rpartition("/")[0]
        while parent and not _exists(client, parent, False, stale):
            parent = parent.rpartition("/")[0]
        found += sorted(set(_matching(client, parent, path[len(parent) + 1 :].split("/"), stale))) or [path]
    return list(dict.fromkeys(found))


def _exists(client: Client, path: str, with_deleted: bool, stale: bool) -> bool:
    """Return whether a remote path exists, or with `with_deleted`, is still retained."""
    for lookup in (client.files.status, client.files.log) if with_deleted else (client.files.status,):
        with suppress(NotFound, InvalidInput):
            # The version history lookup raises Conflict for a deleted folder, which counts as existing.
            with suppress(Conflict):
                lookup(path, stale=stale)
            return True
    return False


def _matching(client: Client, parent: str, parts: list[str], stale: bool) -> Iterator[str]:
    """Yield the remote paths below `parent` that match the components of a glob pattern."""
    part, *rest = parts
    if part == "**":
        tree = client.files.tree(parent or "/", stale=stale)
        folders = [found.path for found in tree if found.entry.kind == "folder"]
        for folder in (parent, *folders):
            yield from _matching(client, folder, rest or ["*"], stale)
        return
    try:
        entries = list(client.files.ls(parent or "/", stale=stale))
    except (NotFound, Conflict):
        return
    for entry in entries:
        if fnmatchcase(entry.name, part):
            path = f"{parent}/{entry.name}"
            if not rest:
                yield path
            elif entry.kind == "folder":
                yield from _matching(client, path, rest, stale)


def is_folder(client: Client, path: str, *, stale: bool = False) -> bool:
    """Return whether `path` is an existing folder."""
    try:
        next(iter(client.files.ls(path, stale=stale)), None)
    except (NotFound, Conflict):
        return False
    return True


def report_age(run: Invocation, client: Client, paths: Sequence[str]) -> None:
    """Say on stderr how old a stale read of `paths` is. The caller may not be allowed to read the root."""
    for path in paths and (*paths, "/"):  # An old version may belong to a deleted file.
        with suppress(NotFound, Denied):
            age_s = client.files.age_ms(path) / 1000
            (run.output.warn if run.output.as_json else run.output.say)(f"Stale read: {age_s:.1f} s old.")
            return


def warn_if_local(run: Invocation, client: Client, text: str) -> None:
    """Warn about a relative path, or one in a directory that only this host has."""
    parent = remote(text).rpartition("/")[0]
    if not text.startswith("/") or (os.path.isdir(parent) and not _may_be_folder(client, parent)):  # noqa: PTH112 - never raises
        run.warn_once(
            f"{text!r} means {remote(text)} in the cluster; for local files, use `raftos fs put` or `get`"
        )


def _may_be_folder(client: Client, path: str) -> bool:
    """Return whether a remote path is a folder; True if that cannot be checked."""
    with suppress(Denied, InvalidInput):
        return is_folder(client, path)
    return True


@from_cluster
def remote_paths(client: Client, typed: str) -> Iterator[str]:
    """Yield the remote paths that could complete `typed`."""
    folder = typed[: typed.rfind("/") + 1]
    for number, entry in enumerate(client.files.ls(remote(folder), stale=True)):
        if number == MAX_COMPLETIONS:
            return
        yield f"{folder}{entry.name}{'/' if entry.kind == 'folder' else ''}"


def transfer_paths(
    ctx: click.Context, param: click.Parameter, typed: str
) -> list[str] | list[CompletionItem[Any]]:
    """Complete an argument of `put`, `get` or `sync`. One that may be on either side is local if relative."""
    is_download = ctx.command.name == "get" or bool(ctx.params.get("down"))
    if param.nargs == -1 and ctx.params.get(param.name or ""):
        return (typed.startswith("/") and remote_paths(ctx, param, typed)) or local_paths(ctx, param, typed)
    is_remote = is_download != (param.name == "destination")
    return remote_paths(ctx, param, typed) if is_remote else local_paths(ctx, param, typed)
