"""Keeps a sync running: it follows local and cluster events, and syncs the names that they mention.

Events only say where to look, so a lost one delays a change and cannot corrupt it. The whole tree is compared
at the start, at intervals, and whenever events may have been lost.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from importlib.util import find_spec
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.files.dir_sync.engine import NeedsWholeTree, Sync, combined, log, log_problems
from raftos.client.files.dir_sync.listing import Listing, scope_of
from raftos.client.files.dir_sync.local_events import local_events
from raftos.client.files.dir_sync.record import locked
from raftos.client.files.dir_sync.types import LocalEvent, Options, Skipped, Synced
from raftos.client.files.trees import lineage
from raftos.client.following import AsyncFollowing
from raftos.common.backoff import backoff
from raftos.common.part_files import PART_NAME
from raftos.common.portable import IS_LINUX, uptime_s
from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RaftosError, Unauthorized, needs_extra

QUIET_S = 1.0
"""A local file is left alone until it has not changed for this long, because it may be half written."""
BUSY_S = 20.0
"""A file that keeps changing is sent after this long anyway, and an open one is read again this often."""
POLL_S = 10.0
"""How often the whole tree is compared while some edits have no events."""
IDLE_FACTOR = 10
"""Work that repeats waits at least this multiple of its own duration, however large the tree is."""
TICK_S = 0.05
RESCAN_S = 300.0
"""Bounds the delay of a change without an event, as through a hard link outside the directory."""
PAUSE_S = 5.0
"""A tick that takes this long means that the host slept, or that the process was stopped."""
MAX_NAMES = 2_000
"""Beyond this, one listing is cheaper than a lookup of each name, and the kernel may have dropped events."""
MAX_RETRY_S = 30.0
WHOLE_TREE = ""


class Watch:
    """One `AsyncFiles.sync_watch`. `new_sync` makes a run with the given options."""

    def __init__(self, core: Core, options: Options, new_sync: Callable[[Options], Sync]) -> None:
        if not (IS_LINUX or options.down) and find_spec("watchfiles") is None:
            raise InvalidInput(f"watching a directory {needs_extra('watch')}")
        self._core = core
        self._options = options
        self._new_sync = new_sync
        self._root = options.remote.rstrip("/")
        self._due: dict[str, float] = {}
        """The changed names, each with the time from which it may be synced. A run takes its names out."""
        self._changing_since: dict[str, float] = {}
        """When each name was first postponed. It is due BUSY_S later at the latest."""
        self._failed: set[str] = set()
        """Retried apart from later changes, whose deletions a lasting failure would block."""
        self._retry_at = math.inf
        """Finite exactly while `_failed` has names."""
        self._pauses = backoff(QUIET_S, MAX_RETRY_S)
        self._open: set[str] = set()
        """The files that were open for writing. They may change, or be closed, without an event."""
        self._recheck_at = math.inf
        """Finite while `_open` has names."""
        self._reported: set[Skipped] = set()
        """What was skipped since the last run of the whole tree, and so is no news."""
        self._blind: dict[str, str] = {}
        """Why some edits have no events, by the source of that finding. While it has any, the watch polls."""
        self._rescan_at = math.inf
        """When the whole tree is due. Infinite until such a run has succeeded."""
        self._directory_id: tuple[int, int] | None = None
        """As at the last run of the whole tree. While it differs, no run is of less."""
        self._has_synced = False
        """Before that, an error about a missing or wrong side ends the watch. Later ones are retried."""

    async def results(self) -> AsyncGenerator[Synced]:
        """Yield the result of the first run, and of each later one that has something to report."""
        async with locked(self._options.local, self._core.timeout_s):
            followers = [asyncio.create_task(self._follow_cluster(each)) for each in self._subscriptions()]
            if not self._options.down:
                followers.append(asyncio.create_task(self._follow_directory()))
            try:
                names: Collection[str] = {WHOLE_TREE}
                while True:
                    is_first = not self._has_synced
                    sync = self._new_sync(self._options)
                    done = await self._run(sync, names)
                    if done is not None and (is_first or self._is_news(done)):
                        self._reported.update(done.skipped)
                        log_problems(done)
                        yield done
                        sync.mark_reported()
                    names = await self._next_names(followers)
            finally:
                for each in followers:
                    each.cancel()
                await asyncio.gather(*followers, return_exceptions=True)

    async def _next_names(self, followers: Sequence[asyncio.Task[None]]) -> set[str]:
        """Wait until names are due, and return them. Raises the error that has ended a follower."""
        while True:
            before_s = uptime_s()
            ended, _ = await asyncio.wait(followers, timeout=TICK_S, return_when=asyncio.FIRST_COMPLETED)
            for each in ended:
                each.result()
            now_s = uptime_s()
            if now_s - before_s > PAUSE_S or now_s >= self._rescan_at:
                self._rescan_at = math.inf
                self._note(WHOLE_TREE)
            names = {name for name, due_s in self._due.items() if due_s <= now_s}
            if names:
                self._due = {name: due_s for name, due_s in self._due.items() if name not in names}
                return names
            if self._open and now_s >= self._recheck_at:
                names = self._open
                self._open = set()
                self._recheck_at = math.inf
                return names
            if now_s >= self._retry_at:
                names = self._failed
                self._failed = set()
                self._retry_at = math.inf
                return names

    async def _run(self, sync: Sync, names: Collection[str]) -> Synced | None:
        """Sync these names, and schedule what remains. Raises only the errors that need the user."""
        began_s = uptime_s()
        waited = {name: self._changing_since.pop(name) for name in names if name in self._changing_since}
        overdue = {name for name, since_s in waited.items() if since_s + BUSY_S <= began_s}
        try:
            is_whole = len(names) > MAX_NAMES or _identity(self._options.local) != self._directory_id
            scope = None if is_whole else await scope_of(self._core, self._options, names)
            directory_id = _identity(self._options.local)
            done = await sync.run(scope, QUIET_S, overdue)
        except NeedsWholeTree:
            self._note(WHOLE_TREE)
            return None
        except (InvalidInput, Unauthorized, Denied):
            raise
        except (RaftosError, OSError) as error:
            if isinstance(error, NotFound | Conflict | OSError) and not self._has_synced:
                raise
            self._retry(names, error)
            return None
        self._has_synced = True
        if self._options.both:  # Another merge would undo deletions.
            self._options = msgspec.structs.replace(self._options, force=False)
        idle_s = IDLE_FACTOR * (uptime_s() - began_s)
        if scope is None:
            self._directory_id = directory_id
            self._schedule_rescan(sync.listing, idle_s)
        for name in sync.listing.unsettled:
            if name in waited:
                self._changing_since[name] = waited[name]
            self._note(name, QUIET_S / 4)
        self._schedule_recheck(names, sync.listing.open, idle_s)
        if sync.errors:
            self._retry(sync.unfinished or names, combined(sync.errors))
            return done
        if not self._failed:
            self._pauses = backoff(QUIET_S, MAX_RETRY_S)
        return done

    def _schedule_rescan(self, listing: Listing, idle_s: float) -> None:
        self._reported.clear()
        remote = [disk.kind for disk in listing.disks.values() if disk.is_remote]
        if remote and not self._options.down:
            self._start_polling("disks", f"edits by other hosts have no events on {remote[0]}")
        else:
            self._blind.pop("disks", None)
        self._rescan_at = uptime_s() + (min(RESCAN_S, max(POLL_S, idle_s)) if self._blind else RESCAN_S)

    def _schedule_recheck(self, names: Collection[str], found_open: set[str], idle_s: float) -> None:
        self._open.difference_update(names)
        if not self._open:
            self._recheck_at = uptime_s() + min(RESCAN_S, max(BUSY_S, idle_s))
        self._open |= found_open
        for name in found_open - self._changing_since.keys():  # As in `_note_event`.
            self._due.pop(name, None)

    def _start_polling(self, source: str, reason: str) -> None:
        if self._blind.get(source) != reason:
            log.error("cannot watch %r, so it is polled: %s", str(self._options.local), reason)
            self._blind[source] = reason

    def _is_news(self, done: Synced) -> bool:
        is_skipped = not self._reported.issuperset(done.skipped)
        return any(
            (done.sent, done.deleted, done.updated, is_skipped, done.conflicts, done.over_limit, done.trash)
        )

    def _retry(self, names: Collection[str], error: Exception) -> None:
        log.error("the sync will be retried: %s", error)
        if not self._failed:
            self._retry_at = uptime_s() + next(self._pauses)
        self._failed.update(names)

    def _note(self, name: str, delay_s: float = 0) -> None:
        """Schedule a changed name, unless it is inside an excluded folder."""
        parents = lineage(name.rpartition("/")[0])
        if any(self._options.excludes.match(each, is_folder=True) for each in parents):
            return
        now_s = uptime_s()
        if delay_s:
            self._changing_since.setdefault(name, now_s)
        latest_s = self._changing_since.get(name, now_s) + BUSY_S
        self._due[name] = min(max(self._due.get(name, 0), now_s + delay_s), latest_s)

    # Events

    def _subscriptions(self) -> list[Wanted]:
        if self._options.direction == "up":
            return []
        # A prefix would hide moves into the folder, and moves and deletions of the folders above it.
        return [
            Wanted(topics=("files.written", "files.made", "inodes.changed"), prefix=f"{self._root}/"),
            Wanted(topics=("files.moved", "files.removed")),
        ]

    async def _follow_cluster(self, wanted: Wanted) -> None:
        for pause_s in backoff(QUIET_S, MAX_RETRY_S):
            try:
                source = EventSource(self._core, wanted, lambda event: event)
                async with AsyncFollowing(self._core, source) as events:
                    self._note(WHOLE_TREE)  # The stream has nothing from before it was connected.
                    async for event in events:
                        self._note_event(event)
            except (InvalidInput, Unauthorized, Denied):
                raise
            except RaftosError:  # Such as compacted events. A sync reports an outage.
                await asyncio.sleep(pause_s)
            else:
                raise InvalidInput("the client is closed")

    def _note_event(self, event: Event) -> None:
        for path in filter(None, (event.fields.get("path"), event.fields.get("to"))):
            if path.startswith(f"{self._root}/"):
                name = path.removeprefix(self._root)
                if name in self._open:  # Or each upload of a mapped file would cause the next.
                    continue
                if not (event.type == "inodes.changed" and self._is_directory(name)):
                    self._note(name)
            elif f"{self._root}/".startswith(f"{path}/"):
                self._note(WHOLE_TREE)

    async def _follow_directory(self) -> None:
        """Follow the directory's events, again whenever it has been replaced, as by a mount."""
        for pause_s in backoff(TICK_S, MAX_RETRY_S):
            try:
                await self._follow_current_directory()
            except FileNotFoundError:  # A sync creates the directory, or reports it.
                await asyncio.sleep(min(pause_s, QUIET_S))
            except (OSError, RuntimeError) as error:  # Such as the kernel's limit on watches.
                self._start_polling("events", getattr(error, "strerror", None) or str(error))
                self._note(WHOLE_TREE)
                await asyncio.sleep(RESCAN_S)

    async def _follow_current_directory(self) -> None:
        directory = self._options.local.resolve(strict=True)
        identity = _identity(directory)
        async with aclosing(local_events(directory, self._options.excludes)) as groups:
            async for events in groups:
                self._blind.pop("events", None)
                for event in events:
                    self._note_local(event)
                if _identity(self._options.local) != identity:
                    self._note(WHOLE_TREE, QUIET_S)
                    return

    def _note_local(self, event: LocalEvent) -> None:
        if event.name == WHOLE_TREE:
            self._note(WHOLE_TREE)
        elif not (
            PART_NAME.fullmatch(event.name.rpartition("/")[2])
            or (event.is_modified and self._is_directory(event.name))
        ):
            self._note(event.name, QUIET_S)

    def _is_directory(self, name: str) -> bool:
        # A directory's mode and time wait for a rescan, or each change in it would list all of it.
        return os.path.isdir(self._options.local / name[1:])  # noqa: PTH112 - never raises


def _identity(directory: Path) -> tuple[int, int] | None:
    """Return what changes when a directory is replaced, or its disk is unmounted. None if it is missing."""
    with suppress(OSError):
        status = directory.stat()
        return status.st_dev, status.st_ino
    return None
