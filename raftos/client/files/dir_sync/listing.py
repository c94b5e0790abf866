"""Lists both sides of a sync, whole or in part, and marks the entries that it must leave alone.

A **scope** is a set of names, each with everything below it. Their parents are folders on both sides.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Collection, Container, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.files.dir_sync.disks import Disk, find_disks, top_of
from raftos.client.files.dir_sync.types import Options, Side
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.client.files.local_names import LocalNames
from raftos.client.files.open_files import is_open_for_writing
from raftos.client.files.trees import Shared, Tree, is_within, lineage, path_problem, scan_local, scan_remote
from raftos.common.part_files import PART_NAME, delete_if_abandoned
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.domains.files import Attributes, Stat, Status, check_path

Scope = Collection[str] | None
"""None stands for the whole tree."""


class Listing:
    """Both trees. One without nodes does not exist."""

    def __init__(self, options: Options, local: Tree, stored: Tree, disks: dict[str, Disk]) -> None:
        self.options = options
        self.local = local
        self.stored = stored
        self.disks = disks
        """The local filesystems, by their tops. The root is always one."""
        self.unsettled: set[str] = set()
        """Local files that were written a moment ago, and that a watch leaves for later."""
        self.open: set[str] = set()
        """The local files that were found open for writing. None of them has a signature."""
        self.held: set[str] = set()
        """The local entries that stay, although the plan would remove a file in `open` with them."""
        self.originals: dict[str, str] = {}
        """The former name of each entry of a conflict copy."""
        self._stored_modes: dict[str, int] = {}
        """Those that were taken out of `stored`, because the local disk cannot keep them."""
        self._caseless = [top for top, disk in disks.items() if disk.ignores_case]
        self.local_key = LocalNames(caseless=self._caseless).key
        self._drop_unreliable_attributes()

    def _drop_unreliable_attributes(self) -> None:
        """Drop the modes on disks that ignore them, and the signatures on those whose times miss writes."""
        if all(disk.keeps_modes and disk.shows_mapped_writes for disk in self.disks.values()):
            return
        for tree in (self.local, self.stored):
            for name, entry in tree.nodes.items():
                disk = self.disk_of(name)
                mode = entry.attributes.mode
                if tree is self.stored and mode is not None and not disk.keeps_modes:
                    self._stored_modes[name] = mode
                tree.nodes[name] = msgspec.structs.replace(
                    entry,
                    attributes=entry.attributes
                    if disk.keeps_modes
                    else Attributes(None, entry.attributes.mtime_ns),
                    signature=entry.signature if disk.shows_mapped_writes else b"",
                )

    def disk_of(self, name: str) -> Disk:
        return self.disks[top_of(name, self.disks) if len(self.disks) > 1 else ""]

    def inherited_mode(self, name: str) -> int | None:
        """Return the mode for a new version of a local file that has none: that of its stored predecessor."""
        name = self.originals.get(name, name)
        former = self.stored.nodes.get(name)
        if former is None or former.is_folder:
            return None
        return self._stored_modes.get(name, former.attributes.mode)

    def check_open(self, name: str) -> bool:
        """Return whether a local file is open for writing. Its times then prove nothing. Blocks."""
        entry = self.local.nodes.get(name)
        if entry is None or entry.is_folder or entry.is_link or self.disk_of(name).is_remote:
            return False
        if not is_open_for_writing(self.local_path(name)):
            return False
        self.open.add(name)
        self.local.nodes[name] = msgspec.structs.replace(entry, signature=b"")
        return True

    def hold_open(self, replaced: Iterable[str], renamed: Collection[str]) -> bool:
        """Hold the open files among `replaced`, and the `renamed` entries that have one. Blocks.

        Returns whether there were any, so that the plan is outdated.
        """
        held = {name for name in replaced if self.check_open(name)}
        for name in self.local.files() if renamed else ():
            tops = [each for each in lineage(name) if each in renamed]
            if tops and self.check_open(name):
                held.update(tops)
        self.held |= held
        return bool(held)

    def tree_of(self, side: Side) -> Tree:
        return self.local if side == "local" else self.stored

    def path_of(self, side: Side, name: str) -> str:
        """Return an entry's full path, for messages."""
        if side == "stored":
            return self.remote_path(name)
        return os.fsencode(self.local_path(name)).decode(errors="backslashreplace")

    def local_path(self, name: str) -> Path:
        return self.options.local / name[1:]

    def remote_path(self, name: str) -> str:
        return self.options.remote.rstrip("/") + name or "/"

    def untouchable(self) -> set[str]:
        """Return the names at and below which an absent entry proves no deletion, so nothing may change."""
        direction = self.options.direction
        sources = {"up": [self.local], "down": [self.stored], "both": [self.local, self.stored]}[direction]
        names = self.unsettled | self.held
        for tree in sources:
            names |= tree.skipped.keys() | tree.vanished
        if direction == "both":
            names |= self.unlisted()
        return names

    def unlisted(self) -> set[str]:
        """Return the excluded and skipped names of both sides, about which this sync learns nothing."""
        return {name for tree in (self.local, self.stored) for name in tree.protected - tree.nodes.keys()}

    def note_unsettled(self, quiet_s: float, overdue: Container[str]) -> None:
        """Leave out the local files that were written within `quiet_s`, except the `overdue` ones."""
        now_ns = time.time_ns()
        nodes = self.local.nodes
        self.unsettled = {
            name
            for name in self.local.files()
            if 0 <= now_ns - nodes[name].mtime_ns < quiet_s * 10**9 and name not in overdue
        }

    def skip_unstorable(self) -> None:
        """Skip the local names that the cluster cannot store."""

        def problem(name: str) -> str | None:
            try:
                if name not in self.stored.nodes:
                    check_path(self.remote_path(name))
            except InvalidInput as error:
                return error.message
            return None

        self.local.skip_all(problem)

    def skip_unencodable(self) -> None:
        """Skip the stored names that this locale cannot spell, because it does not list them either."""
        encoding = sys.getfilesystemencoding()

        def problem(name: str) -> str | None:
            try:
                name.encode(encoding)
            except UnicodeEncodeError:
                return f"the locale's encoding, {encoding}, cannot represent its name; use a UTF-8 locale"
            return None

        if encoding != "utf-8":
            self.stored.skip_all(problem)

    def skip_unwritable(self, synced: Container[str]) -> None:
        """Skip the stored names that this host cannot create. Of similar names, a `synced` one stays."""
        local = self.local
        stored = self.stored
        key = self.local_key
        names = LocalNames(caseless=self._caseless)
        if names.has_limits:
            for name in sorted(stored.nodes, key=lambda name: (name not in synced, name)):
                if problem := names.reserve(name):
                    stored.skip(name, problem)
        if local.unreadable:
            unreadable = {key(name): local.skipped[name] for name in local.unreadable}
            stored.skip_all(lambda name: unreadable.get(key(name)))
        # On a system that ignores case, an excluded entry can also be in the way.
        blocked = set(map(key, local.protected - local.nodes.keys()))
        for name in [name for name in stored.nodes if blocked and is_within(key(name), blocked)]:
            stored.skip(name, "a local link, special file or excluded entry is in the way")


async def list_sides(core: Core, options: Options, scope: Scope, mounts: set[Path]) -> Listing:
    """List both sides. Raises OSError, InvalidInput, NotFound (the source), Conflict (a file)."""
    shared: Shared = {}
    check_path(options.remote.rstrip("/") or "/")
    local, stored = await asyncio.gather(
        asyncio.to_thread(_list_local, options, scope, shared), _list_stored(core, options, scope, shared)
    )
    if not (local.nodes or stored.nodes):
        raise NotFound(f"there is neither a directory {str(options.local)!r} nor a folder {options.remote!r}")
    disks = await asyncio.to_thread(find_disks, options.local, local, mounts, may_write=options.both)
    return Listing(options, local, stored, disks)


def _list_local(options: Options, scope: Scope, shared: Shared) -> Tree:
    is_upload = options.direction == "up"
    if not (is_upload or options.local.exists()):
        return Tree()
    tree = scan_local(
        options.local, options.excludes, follow=is_upload, links=options.links, scope=scope, shared=shared
    )
    tree.protected.discard(f"/{SYNC_FOLDER}")  # The root stays anyway, and any such name slows the plan.
    # The temporary files of downloads are neither changes nor in anyone's way once their process has died.
    for name in [name for name in tree.nodes if name.endswith(".part")]:
        if PART_NAME.fullmatch(name.rpartition("/")[2]) and not tree.nodes[name].is_folder:
            del tree.nodes[name]
            if options.dry_run or not delete_if_abandoned(options.local / name[1:]):
                tree.protect(name)
    return tree


async def _list_stored(core: Core, options: Options, scope: Scope, shared: Shared) -> Tree:
    root = options.remote.rstrip("/")
    try:
        if (await core.query(Stat(root or "/"), Status)).kind != "folder":
            raise Conflict(f"{root!r} is a file; specify a folder")
    except NotFound:
        if options.direction == "down":
            raise
        return Tree()
    tree = await scan_remote(core, root, options.excludes, links=options.links, scope=scope, shared=shared)
    if not tree.nodes:
        raise NotFound(f"there is no folder {root!r}")
    if tree.vanished:
        await core.query(Stat(root or "/"), Status)  # Raises if it is gone too.
    return tree


async def scope_of(core: Core, options: Options, names: Collection[str]) -> Scope:
    """Return the smallest scope that covers these changed names."""
    root = options.remote.rstrip("/")

    async def is_shared_folder(name: str) -> bool:
        path = options.local / name[1:]
        if (name and path.is_symlink()) or not path.is_dir() or options.excludes.match(name, is_folder=True):
            return False
        with suppress(NotFound, Conflict):
            remote = root + name or "/"
            return not path_problem(remote) and (await core.query(Stat(remote), Status)).kind == "folder"
        return False

    if "" in names or not await is_shared_folder(""):
        return None
    parents = list({each for name in names for each in lineage(name.rpartition("/")[0])})
    shared = await asyncio.gather(*map(is_shared_folder, parents))
    tops = {*names, *(name for name, is_shared in zip(parents, shared, strict=True) if not is_shared)}
    return {name for name in tops if not is_within(name.rpartition("/")[0], tops)}
