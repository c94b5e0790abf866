"""Runs one sync in any direction: list, compare, plan, record the intent, change, and record the result.

Nothing is deleted until every file that is not obstructed has been transferred. The record has each intended
change before it is made, so the sync after a kill can tell it from a user's change. Likewise, a conflict
copy is recorded from before it is made until it has been reported.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
from collections.abc import Container, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from itertools import chain
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.files.dir_sync import trust
from raftos.client.files.dir_sync.comparison import Comparison, version_of
from raftos.client.files.dir_sync.conflicts import name_copies, rename_to_copies
from raftos.client.files.dir_sync.decision import ABSENT, FOLDER, UNSEEN, Seen, accept_destination
from raftos.client.files.dir_sync.disks import mounts_around
from raftos.client.files.dir_sync.listing import Listing, Scope, list_sides
from raftos.client.files.dir_sync.marker import is_marked, mark
from raftos.client.files.dir_sync.place import (
    Place,
    Site,
    recorded_tops,
    with_disks,
    with_history,
)
from raftos.client.files.dir_sync.plan import Plan, Work
from raftos.client.files.dir_sync.record import Record, is_unrecordable, locked
from raftos.client.files.dir_sync.transfers import SyncDownload, SyncUpload
from raftos.client.files.dir_sync.trash import Trash, home_trash
from raftos.client.files.dir_sync.trust import Cause, Doubt
from raftos.client.files.dir_sync.types import ConflictCopy, Options, Skipped, Synced
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.client.files.hash_cache import HashCache
from raftos.client.files.remote import RemoteFiles
from raftos.client.files.salvage import may_lack_contents, resend
from raftos.client.files.sender import Sender
from raftos.client.files.tree_copy import BATCH, parents_of
from raftos.client.files.trees import TreeEntry, batches
from raftos.client.files.upload import Progress
from raftos.common.wording import first_messages
from raftos.errors import Conflict, Denied, RaftosError, error_for
from raftos.rpc.cluster import MEMBERS, ShowMembers
from raftos.state.domains.files import Attributes
from raftos.state.domains.inodes import LocatedInode, LookupInode

SHOWN_ERRORS = 10
CHANGED = "it changed in the destination since the last sync; --force overrides that, and --both keeps both"
OPEN = "a program has it open for writing, so it was neither replaced nor deleted; close it, and sync again"

log = logging.getLogger("raftos.client.files.dir_sync")


class NeedsWholeTree(Exception):
    """A sync of some names has found no record, or another place than the recorded one."""


async def synchronize(
    files: RemoteFiles, core: Core, sender: Sender, options: Options, progress: Progress | None
) -> Synced:
    """Synchronize a local directory and a stored folder; implements `AsyncFiles.sync`."""
    # Without a record, each two-way sync would undo deletions and take edits for conflicts.
    is_recorded = options.both or not is_unrecordable(options.local, options.remote.rstrip("/"))
    is_locked = is_recorded and not options.dry_run
    async with locked(options.local, core.timeout_s) if is_locked else nullcontext():
        sync = Sync(files, core, sender, options, progress, is_recorded=is_recorded)
        done = await sync.run()
        log_problems(done)
        sync.mark_reported()
    if sync.errors:
        error = combined(sync.errors)
        # The caller gets no result, so the error has to name the conflict copies and the trash.
        message = "; ".join(
            [error.message, *map(_describe, done.conflicts), *map(describe_trash, done.trash)]
        )
        raise error_for(error.code, message, error.leader)
    return done


def combined(errors: Sequence[RaftosError]) -> RaftosError:
    message = first_messages([error.message for error in errors], SHOWN_ERRORS)
    return error_for(errors[0].code, message, errors[0].leader)


def _describe(conflict: ConflictCopy) -> str:
    return f"both sides changed {conflict.path!r}; the local version is {conflict.copy!r}"


def describe_trash(directory: str) -> str:
    return f"the local files that were replaced or deleted are in {directory}"


def log_problems(done: Synced) -> None:
    if not done.recorded:
        log.warning("RAFTOS_HOME is not writable, so the sync cannot notice changes in the destination")
    for each in (*done.skipped, *(Skipped(path, "it has vanished") for path in done.vanished)):
        log.warning("the sync skipped %r: %s", each.path, each.reason)
    for conflict in done.conflicts:
        log.warning("%s", _describe(conflict), extra={"conflict": conflict})
    if done.over_limit:
        log.warning("the sync skipped deletions (%d) because of `max_delete`", done.over_limit)


class Sync:
    """One run. The caller holds the directory's lock, reports `errors`, and then calls `mark_reported`."""

    _listing: Listing
    """Both sides. It follows the renames and deletions that this run makes."""
    _record: Record
    """Its `place` is the recorded one until all checks have passed, and then the present one."""
    _site: Site
    _cache: HashCache
    _compared: Comparison
    """Its `seen` is what the plan is made from: `_recorded`, without intents and what is distrusted."""

    def __init__(
        self,
        files: RemoteFiles,
        core: Core,
        sender: Sender,
        options: Options,
        progress: Progress | None,
        *,
        is_recorded: bool = True,
    ) -> None:
        self._is_recorded = is_recorded
        self._core = core
        self._sender = sender
        self._options = options
        places = (files, core, sender, options.local, options.remote, progress)
        self._upload = SyncUpload(*places, links=options.links)
        self._download = SyncDownload(*places, links=options.links)
        self.errors: list[RaftosError] = []
        """The failures of both transfers. After the first, nothing is deleted."""
        self._upload.errors = self.errors
        self._download.errors = self.errors
        self._recorded: dict[str, Seen] = {}
        """The scope's entries, exactly as the record's file has them. Only `_save` changes them."""
        self._saved_place: Place | None = None
        """Likewise for the place."""
        self._history: int | None = None
        """The cluster's, from before the listing."""
        self._lost: Cause | None = None
        """Why there is no usable record, although this is not the first sync."""
        self._forgotten: dict[str, Cause] = {}
        """The entries that have lost their record in this run, because a side is not the recorded one."""
        self._conflicts: list[ConflictCopy] = []
        """The copies that exist and are not yet reported. The record has each before it is made."""
        self._locks = AsyncExitStack()
        self._has_inner_lock = False
        """Whether `_locks` holds the marker's lock, without which nothing is written there."""
        self.unfinished: set[str] = set()
        """The names whose planned change was not made."""

    @property
    def listing(self) -> Listing:
        """What `run` has found."""
        return self._listing

    async def run(self, scope: Scope = None, quiet_s: float = 0, overdue: Container[str] = ()) -> Synced:
        """Sync a scope, without the local files written within `quiet_s`, except the `overdue` ones.

        Raises NeedsWholeTree.
        """
        options = self._options
        async with self._locks:
            await self._lock_marker()
            is_first, place = await self._survey(scope)
            if quiet_s:
                self._listing.note_unsettled(quiet_s, overdue)
            self._cache = HashCache(options.local if scope is None else None)
            try:
                place = await self._compare(scope, place, is_first=is_first)
                plan = await self._plan()
                place = await self._check(plan, scope, place)
                # Up to here, neither side has changed.
                self._record.place = await self._mark(place) or self._record.place
                if plan.conflicts:
                    await self._rename_conflicts(plan.conflicts)
                    plan = await self._plan()
                if options.max_delete is not None:
                    plan.limit_deletions(options.max_delete)
                result = self._summarize(plan)
                if options.dry_run:
                    changes = tuple(each for work in plan.works for each in work.changes())
                    return msgspec.structs.replace(result, changes=changes)
                return await self._apply(plan, result, is_whole=scope is None)
            finally:
                await asyncio.to_thread(self._cache.save)

    def mark_reported(self) -> None:
        """Keep later syncs from reporting the conflicts of this one again."""
        if self._is_recorded and not self._options.dry_run:
            self._record.forget_conflicts()

    async def _lock_marker(self) -> None:
        options = self._options
        if self._is_recorded and not (options.dry_run or self._has_inner_lock) and is_marked(options.local):
            await self._locks.enter_async_context(locked(options.local, self._core.timeout_s, is_inside=True))
            self._has_inner_lock = True

    # Looking

    async def _survey(self, scope: Scope) -> tuple[bool, Place | None]:
        """List both sides, and read the record. Return whether this is a first sync, and the place."""
        options = self._options
        mounts = await asyncio.to_thread(mounts_around, options.local)
        cluster = await self._core.ask(MEMBERS, ShowMembers())
        self._history = cluster.history
        folder = options.remote.rstrip("/")
        self._record = Record(options.local, folder, cluster=cluster.cluster, cluster_id=cluster.cluster_id)
        self._site = Site(options.local, self._record.name, mounts)
        self._listing = await list_sides(self._core, options, scope, mounts)
        has_record = self._is_recorded and await asyncio.to_thread(self._read_record, scope)
        if scope is not None and (self._lost is not None or not has_record):
            raise NeedsWholeTree
        former = self._record.place
        place = (
            await self._locate(is_marked=bool(former and former.is_marked))
            if self._listing.local.nodes
            else None
        )
        if mounts != await asyncio.to_thread(mounts_around, options.local):
            raise Conflict(f"a disk was mounted or unmounted at {str(options.local)!r}; run the sync again")
        return not has_record and self._lost is None, place

    def _read_record(self, scope: Scope) -> bool:
        """Return whether there is one. Blocks."""
        options = self._options
        record = self._record
        record.find(is_dry_run=options.dry_run)
        recorded = record.read(scope, self._listing)
        self._recorded = recorded or {}
        self._saved_place = record.place
        if record.place is not None:
            record.place = with_history(record.place, self._history, record.written_ms())
        self._conflicts = [
            each for each in record.read_conflicts() if os.path.lexists(options.local / each.copy)
        ]
        # A restore may rename the cluster. But one directory is often uploaded to several clusters.
        if recorded is None and record.has_predecessor(of_any_name=options.direction != "up"):
            self._lost = Cause.HISTORY
        elif (recorded is None or options.both) and record.is_elsewhere():
            self._lost = Cause.COPY
        elif recorded is None and not options.both and record.was_inside():  # A merge needs no record.
            self._lost = Cause.RECORD
        return recorded is not None

    async def _locate(self, *, is_marked: bool) -> Place:
        """Return the present place of the directory, which exists, and of the folder."""
        former = self._record.place
        inode = (await self._core.query(LookupInode(self._listing.remote_path("")), LocatedInode)).inode
        return await asyncio.to_thread(
            self._site.locate,
            {*self._listing.disks, *(recorded_tops(former) if former else ())},
            is_marked=is_marked,
            folder=None if inode is None else inode.number,
            history=former.history if former and self._history is None else self._history,
        )

    # Deciding

    async def _compare(self, scope: Scope, place: Place | None, *, is_first: bool) -> Place | None:
        """Fingerprint both sides, and decide which differences count. Return the completed place."""
        options = self._options
        listing = self._listing
        trust.require_first_sync(listing, self._lost)
        listing.skip_unencodable()
        if options.direction != "down":
            listing.skip_unstorable()
        if options.direction != "up":
            listing.skip_unwritable(self._recorded)
        doubts, place = self._find_doubts(scope, place)
        is_mirror = not options.both and (options.force or is_first)
        self._compared = compared = await asyncio.to_thread(Comparison, listing, self._recorded, self._cache)
        await compared.complete(self._core, is_mirror=is_mirror)
        if options.both and not options.force:
            trust.require_files(compared, has_other_files=await self._has_other_files(scope))
        self._forgotten = trust.distrust(compared, self._recorded, doubts)
        if is_mirror:
            for name in compared.stored if options.direction == "up" else compared.local:
                compared.seen[name] = accept_destination(
                    options.direction,
                    compared.seen.get(name, UNSEEN),
                    compared.local.get(name, ABSENT),
                    compared.stored.get(name, ABSENT),
                )
        return place

    def _find_doubts(self, scope: Scope, place: Place | None) -> tuple[list[Doubt], Place | None]:
        """Return what is not as recorded, and the place with the disks that have left."""
        former = self._record.place
        if former is None:
            return [], place
        if place is None:
            return trust.find_doubts(former, place, self._history), None
        former = with_disks(former, place)
        doubts = trust.find_doubts(former, place, self._history)
        if scope is None:
            doubts += trust.find_emptied_disks(self._listing, self._recorded, place)
        elif doubts:
            raise NeedsWholeTree
        return doubts, msgspec.structs.replace(
            place, unconfirmed=trust.unconfirmed_disks(former, place, doubts)
        )

    async def _has_other_files(self, scope: Scope) -> bool:
        """Whether both sides had a file outside the scope."""
        return scope is not None and await asyncio.to_thread(self._record.has_file_outside, scope)

    async def _plan(self) -> Plan:
        """Return the changes to make, which remove no local file that is open for writing."""
        while True:
            plan = Plan(self._listing, self._compared)
            replaced = [*plan.down.send, *plan.down.delete]
            if not await asyncio.to_thread(self._listing.hold_open, replaced, set(plan.conflicts)):
                return plan

    async def _check(self, plan: Plan, scope: Scope, place: Place | None) -> Place | None:
        """Reject a plan that rests on a missing source or a lost history. Return the place to record."""
        options = self._options
        if options.delete and not options.both and options.max_delete is None:
            trust.require_source(
                self._listing,
                plan,
                place.unconfirmed if place else (),
                has_other_files=await self._has_other_files(scope),
            )
        if plan.down.send or plan.down.delete or plan.conflicts:  # The client waits through a recovery.
            history = (await self._core.ask(MEMBERS, ShowMembers())).history
            if history != self._history and None not in {history, self._history}:
                raise Conflict("the cluster was recovered during the sync; run the sync again")
        deletes_stored = options.both or (options.delete and not options.down)
        is_within_limit = options.max_delete is None or len(plan.up.delete) <= options.max_delete
        if place and scope is None and deletes_stored and is_within_limit:
            return msgspec.structs.replace(place, unconfirmed={})
        return place

    # Preparing

    async def _mark(self, place: Place | None) -> Place | None:
        """Mark the disks of a two-way sync, and move its record inside. Return the place with their ids."""
        options = self._options
        if options.dry_run or not options.both:
            return place
        try:
            if place is None:
                mode = self._listing.stored.nodes[""].attributes.mode
                options.local.mkdir(
                    0o777 if mode is None else mode | stat.S_IRWXU, parents=True, exist_ok=True
                )
            await asyncio.to_thread(mark, options.local)
            await self._lock_marker()
            await asyncio.to_thread(self._record.move_inside)
        except OSError as error:
            raise RaftosError(
                f"cannot record a two-way sync in {options.local / SYNC_FOLDER}: {error.strerror}; "
                "a one-way sync writes nothing there"
            ) from error
        if place and place.is_marked and place.generations.keys() == place.disks.keys() - {""}:
            return place
        for top in self._listing.disks:
            with suppress(OSError):  # A read-only disk keeps the id that it has without a marker.
                await asyncio.to_thread(mark, self._listing.local_path(top))
        return await self._locate(is_marked=True)

    async def _rename_conflicts(self, names: Sequence[str]) -> None:
        planned = name_copies(names)
        if not self._options.dry_run:  # After a kill, the rename must not look like a deletion.
            await self._save(self._compared.seen | dict.fromkeys(names, UNSEEN))
            await asyncio.to_thread(self._record.write_conflicts, [*self._conflicts, *planned])
        self._conflicts += await asyncio.to_thread(rename_to_copies, self._compared, planned)

    def _copy_for(self, work: Work) -> SyncUpload | SyncDownload:
        return self._upload if work.side == "stored" else self._download

    def _summarize(self, plan: Plan) -> Synced:
        """Return the result that the plan has if all of it succeeds, without the bytes."""
        listing = self._listing
        options = self._options
        skipped = []
        vanished: list[str] = []
        for work in plan.works:
            source_path = self._copy_for(work).source_path
            skipped += [Skipped(source_path(name), why) for name, why in work.source.omissions().items()]
            vanished += map(source_path, sorted(work.source.vanished & work.target.nodes.keys()))
        if options.delete and options.direction == "up":
            skipped += [
                Skipped(listing.remote_path(name), why) for name, why in listing.stored.skipped.items()
            ]
        if options.delete and options.direction == "down":
            unreadable = sorted(listing.local.unreadable - listing.stored.skipped.keys())
            skipped += [
                Skipped(self._upload.source_path(name), listing.local.skipped[name]) for name in unreadable
            ]
        destination = self._upload if options.down else self._download
        for name in plan.kept:
            cause = self._forgotten.get(name, self._lost)
            reason = CHANGED if cause is None else f"{cause.value}; --force overrides that"
            skipped.append(Skipped(destination.source_path(name), reason))
        skipped += [Skipped(self._upload.source_path(name), OPEN) for name in sorted(listing.held)]
        received = _count_files(listing.stored.nodes, plan.down.send)
        return Synced(
            sent=_count_files(listing.local.nodes, plan.up.send) + received,
            received=received,
            same=_count_files(listing.local.nodes, plan.same),
            deleted=sum(_count_files(work.target.nodes, work.delete) for work in plan.works),
            sent_bytes=0,
            skipped=tuple(skipped),
            newer=plan.newer,
            updated=sum(_count_files(work.target.nodes, work.update) for work in plan.works),
            vanished=tuple(vanished),
            over_limit=plan.over_limit,
            conflicts=tuple(self._conflicts),
            recorded=self._is_recorded,
        )

    # Applying a plan

    async def _apply(self, plan: Plan, result: Synced, *, is_whole: bool) -> Synced:
        options = self._options
        is_forced = options.force and not options.both
        is_side_missing = not (self._listing.local.nodes and self._listing.stored.nodes)
        trash = Trash(self._trash_folders())
        self._upload.begin(self._listing, self._cache, is_forced=is_forced)
        self._download.begin(self._compared, trash if options.trash else None, is_forced=is_forced)
        for work in plan.works:
            self._copy_for(work).source = work.source
            self._copy_for(work).target = work.target
        if plan.up.send:
            await self._sender.prepare(self._listing.remote_path(""))
        uploads = _files_among(plan.up.source.nodes, plan.up.send)
        downloads = _files_among(plan.down.source.nodes, plan.down.send)
        deletions = {name for work in plan.works for name in _files_among(work.target.nodes, work.delete)}
        await self._save(self._intentions(plan))
        try:
            repaired, sent_bytes = await self._repair(plan) if is_whole else (0, 0)
            sent_bytes += await self._change(plan)
        finally:
            done = self._upload.done | self._download.done
            trashed = await asyncio.to_thread(trash.close, prunes=is_whole)
            await self._save(done)
        if is_side_missing:
            with suppress(OSError, RaftosError):  # The next sync records it.
                place = self._record.place
                self._record.place = await self._locate(is_marked=bool(place and place.is_marked))
            await self._save({})
        self.unfinished |= {name for work in plan.works for name in (*work.send, *work.delete)} - done.keys()
        vanished = [
            each.source_path(name) for each in (self._upload, self._download) for name in each.vanished
        ]
        return msgspec.structs.replace(
            result,
            sent=result.sent + repaired - len(self.unfinished & (uploads | downloads)),
            received=len(downloads - self.unfinished),
            deleted=len(deletions - self.unfinished),
            same=result.same - repaired,
            sent_bytes=sent_bytes,
            vanished=(*result.vanished, *vanished),
            trash=trashed,
        )

    def _trash_folders(self) -> dict[str, Path]:
        """Return each disk's trash. A one-way sync adds none to its destination, which may be a web root."""
        folders = {"": home_trash()}
        for top in self._listing.disks:
            directory = self._listing.local_path(top)
            if is_marked(directory):
                folders[top] = directory / SYNC_FOLDER / "trash"
        return folders

    def _intentions(self, plan: Plan) -> dict[str, Seen]:
        """Return the updates to the record before any change, with the changes that are about to be made."""
        compared = self._compared
        nodes = self._listing.local.nodes
        record = {name: seen for name, seen in compared.seen.items() if seen is not self._recorded.get(name)}
        record |= dict.fromkeys(plan.forgotten, UNSEEN) | plan.spared
        changing_mode = {*plan.up.update, *plan.down.update}
        for name in plan.same:
            seen = compared.seen.get(name, UNSEEN)
            mode = seen.mode if name in changing_mode else nodes[name].attributes.mode
            is_downloaded = seen.is_downloaded and not self._is_forced_upload
            equal = Seen(compared.local[name], compared.stored[name], mode, is_downloaded=is_downloaded)
            if equal != seen:
                record[name] = equal
        for work in plan.works:
            source = compared.local if work.side == "stored" else compared.stored
            modes = {name: work.source.nodes[name].attributes.mode for name in work.send}
            if self._options.both:
                modes |= work.new_target_modes(compared.seen)
            for name in (*work.send, *work.delete):
                record[name] = msgspec.structs.replace(
                    record.get(name, compared.seen.get(name, UNSEEN)),
                    is_downloaded=work.side == "local",
                    changing=work.side,
                    intended=source.get(name, ABSENT),
                    intended_mode=modes.get(name),
                    replaced=version_of(work.target.nodes.get(name)),
                )
        for name in self._read_only_parents(plan):
            mode = self._listing.stored.nodes[name].attributes.mode or nodes[name].attributes.mode
            record[name] = Seen(FOLDER, FOLDER, changing="local", intended=FOLDER, intended_mode=mode)
        return record

    def _read_only_parents(self, plan: Plan) -> list[str]:
        """Return the local directories that are writable only while the sync changes their entries."""
        parents = {*parents_of([*plan.down.send, *plan.down.delete])}.intersection(plan.same)
        modes = {
            name: self._listing.local.nodes[name].attributes.mode for name in parents - {*plan.up.update}
        }
        return [name for name, mode in modes.items() if mode is not None and not mode & stat.S_IWUSR]

    @property
    def _is_forced_upload(self) -> bool:
        """Whether the run makes the folder a copy of the directory, so that nothing counts as downloaded."""
        return self._options.force and self._options.direction == "up"

    async def _save(self, entries: dict[str, Seen]) -> None:
        """Write the entries that differ from the record, and the place."""
        changes = {}
        for name, seen in entries.items():
            recorded = self._recorded.get(name, UNSEEN)
            stays_downloaded = recorded.is_downloaded and seen != UNSEEN and not self._is_forced_upload
            entry = msgspec.structs.replace(seen, is_downloaded=True) if stays_downloaded else seen
            if entry != recorded:
                changes[name] = entry
        record = self._record
        if not self._is_recorded or not (changes or record.place != self._saved_place):
            return
        if changes and record.place and record.place.generations:
            record.place = await asyncio.to_thread(self._site.advance, record.place)
        await asyncio.to_thread(record.write, changes)
        self._saved_place = record.place
        self._recorded |= changes

    async def _repair(self, plan: Plan) -> tuple[int, int]:
        """Resend the lost contents of equal files. Returns their count and bytes."""
        listing = self._listing
        repaired = 0
        sent_bytes = 0
        if self._options.down or not (self._options.force or await may_lack_contents(self._core)):
            return repaired, sent_bytes
        nodes = listing.local.nodes
        names = [name for name in plan.same if not (nodes[name].is_folder or nodes[name].is_link)]
        with suppress(Denied):  # A policy denies access to chunks.
            for batch in batches(names, BATCH):
                copies = {listing.remote_path(name): listing.local_path(name) for name in batch}
                count, size_bytes = await resend(self._core, self._sender, copies)
                repaired += count
                sent_bytes += size_bytes
        return repaired, sent_bytes

    async def _change(self, plan: Plan) -> int:
        """Make the planned changes, and return the bytes transferred."""
        if self._options.both:
            self._share_folder_modes(plan)
            await self._keep_new_modes(plan.up, self._download)
            await self._keep_new_modes(plan.down, self._upload)
        obstructed = {work: work.obstructed(work.delete) for work in plan.works}
        sent_bytes = 0
        for work in plan.works:
            sent_bytes += await self._send(work, [name for name in work.send if name not in obstructed[work]])
        for work in plan.works:
            if work.delete and not self.errors:
                await self._copy_for(work).delete(work.delete)
                sent_bytes += 0 if self.errors else await self._send(work, sorted(obstructed[work]))
        for work in plan.works:
            await self._set_attributes(plan, work)
        return sent_bytes

    async def _send(self, work: Work, names: Sequence[str]) -> int:
        if work.side == "stored":
            return sum(each.sent_bytes for each in await self._upload.copy(names))
        return sum(each.size_bytes for each in await self._download.copy(names))

    def _share_folder_modes(self, plan: Plan) -> None:
        """Give each folder one mode and no time in both trees: each side's changes set its folders' times."""
        listing = self._listing
        from_stored = {*plan.down.update, *plan.down.send} - {""}
        for name in {*listing.local.folders(), *listing.stored.folders()}:
            entries = [tree.nodes.get(name) for tree in (listing.local, listing.stored)]
            modes = [each.attributes.mode for each in entries if each is not None and each.is_folder]
            mode = modes[-1] if name in from_stored else modes[0]
            for tree in (listing.local, listing.stored):
                if name in tree.nodes and tree.nodes[name].is_folder:
                    tree.nodes[name] = TreeEntry(True, Attributes(mode))

    async def _keep_new_modes(self, work: Work, reverse: SyncUpload | SyncDownload) -> None:
        """Give an edited file the mode that the other side has set, which its transfer would undo."""
        modes = work.new_target_modes(self._compared.seen)
        await reverse.set_modes(modes)
        if self.errors:
            self.unfinished |= modes.keys()
            work.drop(set(modes))
            return
        for name, mode in modes.items():
            entry = work.source.nodes[name]
            attributes = msgspec.structs.replace(entry.attributes, mode=mode)
            work.source.nodes[name] = msgspec.structs.replace(entry, attributes=attributes)

    async def _set_attributes(self, plan: Plan, work: Work) -> None:
        """Give the destination the source's modes and times, and record the modes."""
        copy = self._copy_for(work)
        source = work.source.nodes
        files = [name for name in work.update if not source[name].is_folder]
        folders = self._folders_to_set(plan, work)
        await copy.set_attributes(files, folders)
        if self.errors:
            return  # It is unknown which were set, so the next sync must compare them again.
        compared = self._compared
        for name in files:
            copy.done[name] = Seen(compared.local[name], compared.stored[name], source[name].attributes.mode)
        for name in folders:
            mode = source[name].attributes.mode
            if name in copy.done or mode is not None:
                copy.done[name] = Seen(FOLDER, FOLDER, mode)

    def _folders_to_set(self, plan: Plan, work: Work) -> list[str]:
        """Return the source's folders that exist in the destination, and need their attributes set there."""
        source = work.source.nodes
        new_or_different = {*work.update, *self._copy_for(work).done}
        outdated = new_or_different
        if work.side != "stored":
            # Adding or deleting an entry changes the time of a local directory.
            outdated = new_or_different | {*parents_of([*work.send, *work.delete])}
        on_both_sides = outdated.intersection(chain(plan.same, self._upload.done, self._download.done))
        return [name for name in sorted(on_both_sides) if name in source and source[name].is_folder]


def _count_files(nodes: dict[str, TreeEntry], names: Sequence[str]) -> int:
    return sum(not nodes[name].is_folder for name in names)


def _files_among(nodes: dict[str, TreeEntry], names: Sequence[str]) -> set[str]:
    return {name for name in names if not nodes[name].is_folder}
