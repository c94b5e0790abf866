"""Synchronizes a local directory and a stored folder: compare, then copy and delete the differences.

Nothing is deleted until every file that is not obstructed has been transferred.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path
from typing import Literal

import msgspec

from raftos.client.files.attributes import is_outdated
from raftos.client.files.excludes import Excludes
from raftos.client.files.salvage import has_contents, resend
from raftos.client.files.tree_copy import BATCH, TreeDownload, TreeUpload
from raftos.client.files.trees import batches, is_within
from raftos.errors import Denied, error_for

HASHED_AT_ONCE = 64
HASHED_AT_ONCE_BYTES = 2**20
"""Smaller files share one job of the thread pool."""
SHOWN_ERRORS = 10

Action = Literal["create", "send", "update", "delete"]


class Skipped(msgspec.Struct, frozen=True):
    """An entry that the destination cannot store, by its path in the source."""

    path: str
    reason: str


class Change(msgspec.Struct, frozen=True):
    """A planned change. `path` is relative, and a folder's ends in `/`. `update` sets only attributes."""

    action: Action
    path: str


class Synced(msgspec.Struct, frozen=True):
    """Counts of sent, unchanged and deleted files, the bytes transferred, and skipped entries.

    `updated` counts the unchanged files that got another mode or time. Only a dry run lists `changes`.
    `attributes_kept` is false if the cluster needs an upgrade to store some modes or times.
    """

    sent: int
    same: int
    deleted: int
    sent_bytes: int
    skipped: tuple[Skipped, ...] = ()
    updated: int = 0
    changes: tuple[Change, ...] = ()
    attributes_kept: bool = True


async def synchronize(
    copy: TreeUpload | TreeDownload, excludes: Excludes, *, delete: bool, dry_run: bool
) -> Synced:
    """Synchronize a local directory and a stored folder; implements `AsyncFiles.sync`."""
    await copy.scan_source(excludes)
    await copy.scan_target(excludes)
    plan = _Plan(copy, await _equal_files(copy), delete=delete)
    return plan.preview() if dry_run else await plan.apply()


class _Plan:
    def __init__(self, copy: TreeUpload | TreeDownload, same: set[str], *, delete: bool) -> None:
        source, target = copy.source, copy.target
        self._copy, self._same = copy, same
        self._missing: list[str] = []
        self._outdated: list[str] = []
        for name, node in source.nodes.items():
            if not (target.has(name, node) if node.is_folder else name in same):
                self._missing.append(name)
            elif copy.can_update and is_outdated(target.nodes[name].attributes, node.attributes):
                self._outdated.append(name)
        self._extra = [
            name
            for name, node in target.nodes.items()
            if delete
            and not (source.has(name, node) or name in target.protected or is_within(name, source.skipped))
        ]
        self._result = Synced(
            sent=len(source.files()) - len(same),
            same=len(same),
            deleted=sum(not target.nodes[name].is_folder for name in self._extra),
            sent_bytes=0,
            skipped=tuple(Skipped(copy.source_path(name), why) for name, why in source.skipped.items()),
            updated=len(same.intersection(self._outdated)),
            attributes_kept=copy.can_update,
        )

    def preview(self) -> Synced:
        source, target = self._copy.source.nodes, self._copy.target.nodes

        def change(action: Action, name: str) -> Change:
            if (target if action == "delete" else source)[name].is_folder:
                return Change("create" if action == "send" else action, f"{name[1:] or '.'}/")
            return Change(action, name[1:])

        groups: dict[Action, list[str]] = {
            "delete": self._extra,
            "send": self._missing,
            "update": self._outdated,
        }
        changes = tuple(change(action, name) for action, names in groups.items() for name in sorted(names))
        return msgspec.structs.replace(self._result, changes=changes)

    async def apply(self) -> Synced:
        copy, result = self._copy, self._result
        repaired, sent_bytes = await self._prepare(copy) if isinstance(copy, TreeUpload) else (0, 0)
        obstacles = set(map(copy.key, self._extra))
        blocked = {name for name in self._missing if is_within(copy.key(name), obstacles)}
        sent_bytes += await self._transfer([name for name in self._missing if name not in blocked])
        if self._extra and not copy.errors:
            await copy.delete(self._extra)
            sent_bytes += await self._transfer(sorted(blocked))
        await copy.finish([name for name in self._outdated if name in self._same])
        if errors := copy.errors:
            more = f"; and {len(errors) - SHOWN_ERRORS} more" if len(errors) > SHOWN_ERRORS else ""
            message = "; ".join(each.message for each in errors[:SHOWN_ERRORS]) + more
            raise error_for(errors[0].code, message, errors[0].leader)
        return msgspec.structs.replace(
            result, sent=result.sent + repaired, same=result.same - repaired, sent_bytes=sent_bytes
        )

    async def _transfer(self, names: Sequence[str]) -> int:
        if isinstance(self._copy, TreeUpload):
            return sum(each.sent_bytes for each in await self._copy.copy(names))
        return sum(each.size_bytes for each in await self._copy.copy(names))

    async def _prepare(self, copy: TreeUpload) -> tuple[int, int]:
        """Create the root, and resend the lost contents of equal files. Returns their count and bytes."""
        if not copy.target.nodes:
            await copy.mkdir("")
        repaired = sent_bytes = 0
        with suppress(Denied):  # A policy denies access to chunks.
            for batch in batches(sorted(self._same), BATCH):
                copies = {copy.remote_path(name): copy.local_path(name) for name in batch}
                count, size_bytes = await resend(copy.core, copy.sender, copies)
                repaired, sent_bytes = repaired + count, sent_bytes + size_bytes
        return repaired, sent_bytes


async def _equal_files(copy: TreeUpload | TreeDownload) -> set[str]:
    """The files with the same contents on both sides."""
    source, target = copy.source.nodes, copy.target.nodes
    stored = target if isinstance(copy, TreeUpload) else source
    equal, small, large = set[str](), list[str](), list[str]()
    for name in copy.source.files():
        if not copy.target.has(name, source[name]) or source[name].size_bytes != target[name].size_bytes:
            continue
        if stored[name].sha256:
            (small if stored[name].size_bytes < HASHED_AT_ONCE_BYTES else large).append(name)
        elif await has_contents(copy.core, copy.remote_path(name), copy.local_path(name)):
            equal.add(name)

    def compare(names: Sequence[str]) -> list[str]:
        return [name for name in names if _sha256_of(copy.local_path(name)) == stored[name].sha256]

    for batch in batches(small, HASHED_AT_ONCE):
        equal.update(await asyncio.to_thread(compare, batch))
    for batch in batches(large, os.cpu_count() or 1):
        equal.update(*await asyncio.gather(*(asyncio.to_thread(compare, [name]) for name in batch)))
    return equal


def _sha256_of(file: Path) -> str:
    """Empty if the file is unreadable: its transfer reports that."""
    with suppress(OSError), file.open("rb", buffering=0) as opened:
        return file_digest(opened, "sha256").hexdigest()
    return ""
