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
from collections.abc import Sequence
from contextlib import nullcontext, suppress

import msgspec

from raftos.client.core import Core
from raftos.client.files.conflict_names import conflict_name
from raftos.client.files.dir_sync.comparison import Comparison, version_of
from raftos.client.files.dir_sync.decision import ABSENT, FOLDER, UNSEEN, Seen, accept_destination
from raftos.client.files.dir_sync.listing import Listing, Scope, list_sides
from raftos.client.files.dir_sync.place import Place, name_of, place_of, unmounted
from raftos.client.files.dir_sync.plan import Plan, Work
from raftos.client.files.dir_sync.record import Record, is_unrecordable, locked
from raftos.client.files.dir_sync.transfers import SyncDownload, SyncUpload
from raftos.client.files.dir_sync.types import ConflictCopy, Options, Side, Skipped, Synced
from raftos.client.files.hash_cache import HashCache
from raftos.client.files.remote import RemoteFiles
from raftos.client.files.salvage import may_lack_contents, resend
from raftos.client.files.sender import Sender
from raftos.client.files.tree_copy import BATCH, parents_of
from raftos.client.files.trees import TreeEntry, batches, is_within, lineage
from raftos.client.files.upload import Progress
from raftos.common.wording import first_messages
from raftos.errors import Denied, InvalidInput, RaftosError, error_for
from raftos.rpc.cluster import MEMBERS, ShowMembers
from raftos.state.domains.files import Attributes

SHOWN_ERRORS = 10
CHANGED = "it changed in the destination since the last sync; --force overrides that, and --both keeps both"
RESTORED = "the last sync was with another cluster, or this one has been restored"

log = logging.getLogger("raftos.client.files.dir_sync")


class NeedsWholeTree(Exception):
    """A sync of some names has found no record, or another place than the recorded one."""


async def synchronize(
    files: RemoteFiles, core: Core, sender: Sender, options: Options, progress: Progress | None
) -> Synced:
    """Synchronize a local directory and a stored folder; implements `AsyncFiles.sync`."""
    # Without a record, each two-way sync would undo deletions and take edits for conflicts.
    is_recorded = options.both or not is_unrecordable(options.local)
    is_locked = is_recorded and not options.dry_run
    async with locked(options.local, core.timeout_s) if is_locked else nullcontext():
        sync = Sync(files, core, sender, options, progress, is_recorded=is_recorded)
        done = await sync.run()
        log_problems(done)
        sync.mark_reported()
    if sync.errors:
        error = combined(sync.errors)
        # The caller gets no result, so the error has to name the conflict copies.
        message = "; ".join([error.message, *map(_describe, done.conflicts)])
        raise error_for(error.code, message, error.leader)
    return done


def combined(errors: Sequence[RaftosError]) -> RaftosError:
    message = first_messages([error.message for error in errors], SHOWN_ERRORS)
    return error_for(errors[0].code, message, errors[0].leader)


def _describe(conflict: ConflictCopy) -> str:
    return f"both sides changed {conflict.path!r}; the local version is {conflict.copy!r}"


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
    _record: Record
    _cache: HashCache
    _compared: Comparison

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
        self._upload.errors = self.errors
        self._download.errors = self.errors
        self._recorded: dict[str, Seen] = {}
        self._is_restored = False
        self._saved_place: Place | None = None
        self._conflicts: list[ConflictCopy] = []
        self.unsettled: set[str] = set()
        """The local files that were left out because they are being written."""
        self.unfinished: set[str] = set()
        """The names whose planned change was not made."""

    async def run(self, scope: Scope = None, quiet_s: float = 0) -> Synced:
        """Sync a scope, without the local files written within `quiet_s`. Raises NeedsWholeTree."""
        options = self._options
        cluster = await self._core.ask(MEMBERS, ShowMembers())
        folder = options.remote.rstrip("/")
        self._record = Record(options.local, folder, cluster=cluster.cluster, cluster_id=cluster.cluster_id)
        recorded = None
        if self._is_recorded:
            await asyncio.to_thread(self._record.follow_rename, options.local, is_dry_run=options.dry_run)
            recorded = await asyncio.to_thread(self._record.read, scope)
        if recorded is None and scope is not None:
            raise NeedsWholeTree
        # A restore may rename the cluster. But one directory is often uploaded to several clusters.
        of_any_name = options.direction != "up"
        if recorded is None and self._is_recorded:
            self._is_restored = self._record.has_predecessor(of_any_name=of_any_name)
        if self._is_restored and options.both and not options.force:
            raise InvalidInput(f"{RESTORED}, so nothing was changed; add --force once to merge both sides")
        self._recorded = recorded or {}
        self._saved_place = self._record.place
        if self._is_recorded:
            self._conflicts = await asyncio.to_thread(self._unreported_conflicts)
        self._listing = await list_sides(self._core, options, scope)
        self._cache = await asyncio.to_thread(HashCache, options.local if scope is None else None)
        try:
            await self._compare(quiet_s, is_first=recorded is None)
            plan = await self._plan(scope)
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

    # Planning

    def _unreported_conflicts(self) -> list[ConflictCopy]:
        """Return the conflict copies that an interrupted sync has left. Blocks."""
        directory = self._options.local
        return [each for each in self._record.read_conflicts() if os.path.lexists(directory / each.copy)]

    async def _compare(self, quiet_s: float, *, is_first: bool) -> None:
        options = self._options
        listing = self._listing
        if options.direction != "down":
            listing.skip_unstorable()
        if options.direction != "up":
            listing.skip_unwritable(self._recorded)
        if quiet_s:
            listing.note_unsettled(quiet_s)
            self.unsettled = listing.unsettled
        is_mirror = not options.both and (options.force or (is_first and not self._is_restored))
        self._compared = compared = Comparison(listing, self._recorded)
        await compared.complete(self._core, self._cache, is_mirror=is_mirror)
        if is_mirror:
            for name in compared.stored if options.direction == "up" else compared.local:
                compared.seen[name] = accept_destination(
                    options.direction,
                    compared.seen.get(name, UNSEEN),
                    compared.local.get(name, ABSENT),
                    compared.stored.get(name, ABSENT),
                )

    async def _plan(self, scope: Scope) -> Plan:
        options = self._options
        place, replaced = await self._locate()
        former = self._record.place
        is_other_folder = bool(place and former and former.folder not in {None, place.folder})
        deletes_stored = options.both or (options.delete and not options.down)
        if scope is not None and (is_other_folder or (replaced and deletes_stored)):
            raise NeedsWholeTree
        if options.both:
            await self._check_both_sides(scope)
            self._check_replaced("local", replaced)
            self._check_replaced("stored", {""} if is_other_folder else set())
        plan = Plan(self._listing, self._compared)
        if plan.conflicts:
            if not options.dry_run:  # After a kill, the rename must not look like a deletion.
                await self._save(self._compared.seen | dict.fromkeys(plan.conflicts, UNSEEN))
            await asyncio.to_thread(self._rename_conflicts, plan.conflicts)
            plan = Plan(self._listing, self._compared)
        work = plan.works[0]
        is_one_way_deletion = options.delete and not options.both and (work.delete or plan.kept)
        if options.max_delete is not None:
            plan.limit_deletions(options.max_delete)
        elif is_one_way_deletion and await self._is_empty(work, scope):
            source = self._copy_for(work).source_path("")
            raise InvalidInput(
                f"the source {source!r} has no files, so nothing was changed; check the path, and that its "
                f"disk is mounted. To empty the destination, add --max-delete {len(work.delete + plan.kept)}"
            )
        elif deletes_stored and not options.both:
            self._check_unmounted(replaced, work)
        if place and former and (plan.over_limit or not deletes_stored):
            # The deletions that a missing disk suggests are still to be checked.
            place = msgspec.structs.replace(place, mounts=place.mounts | former.mounts)
        self._record.place = place or former
        return plan

    async def _locate(self) -> tuple[Place | None, set[str]]:
        """Return the sync's place, and the local names at which it differs from the recorded one."""
        directory = self._options.local
        if not self._listing.local.nodes:
            return None, set()
        place = await place_of(self._core, self._options, self._listing.local)
        former = self._record.place
        if former is None:
            return place, set()
        gone = await asyncio.to_thread(unmounted, former)
        replaced = {name_of(each, directory) for each in gone | (place.mounts - former.mounts)}
        # The source of an upload is often built from scratch.
        if self._options.both and place.identity != former.identity:
            replaced.add("")
        return msgspec.structs.replace(place, mounts=place.mounts | (former.mounts - gone)), replaced

    def _check_replaced(self, side: Side, tops: set[str]) -> None:
        """Raise InvalidInput if a two-way sync would take a replacement's files for changes."""
        compared = self._compared
        unlisted = self._listing.unlisted()
        is_local = side == "local"
        here = compared.local if is_local else compared.stored
        there = compared.stored if is_local else compared.local
        for top in sorted(tops):
            for name, seen in compared.seen.items():
                if not (seen.is_common_file and name.startswith(f"{top}/") and name in there):
                    continue
                is_changed = here.get(name, ABSENT) not in {seen.local, seen.stored, there[name]}
                if is_changed and not is_within(name, unlisted):
                    path = (self._upload if is_local else self._download).source_path(top)
                    raise InvalidInput(
                        f"{path!r} has been replaced since the last sync, and has other files, so nothing "
                        "was changed; check the path, and that its disk is mounted. Add --force once to "
                        "merge both sides"
                    )

    def _check_unmounted(self, replaced: set[str], work: Work) -> None:
        """Raise InvalidInput if an upload would delete the files of a disk that is no longer at its path."""
        for top in sorted(replaced):
            if any(name.startswith(f"{top}/") for name in work.delete):
                raise InvalidInput(
                    f"{self._upload.source_path(top)!r} is on another disk than at the last sync, so nothing "
                    "was changed; check that its disk is mounted. To delete anyway, add "
                    f"--max-delete {len(work.delete)}"
                )

    async def _is_empty(self, work: Work, scope: Scope) -> bool:
        """Whether the source of some work has no files."""
        if not all(entry.is_folder for entry in work.source.nodes.values()):
            return False
        return scope is None or not await asyncio.to_thread(self._record.has_file_outside, scope)

    async def _check_both_sides(self, scope: Scope) -> None:
        """Raise InvalidInput if a side has lost all its files. With `force`, forget the record instead."""
        listing = self._listing
        seen = self._compared.seen
        if self._options.force:
            seen.update(dict.fromkeys(seen, UNSEEN))
        for work, path in (
            (Work("stored", listing.local, listing.stored, str), str(self._options.local)),
            (Work("local", listing.stored, listing.local, str), self._options.remote),
        ):
            exists = bool(work.source.nodes)
            at_risk = work.target.nodes if exists else seen
            if any(seen.get(name, UNSEEN).is_common_file for name in at_risk) and await self._is_empty(
                work, scope
            ):
                raise InvalidInput(
                    f"{path!r} had files at the last sync and is now {'empty' if exists else 'missing'}, so "
                    "nothing was changed; check the path, and that its disk is mounted. Add --force once to "
                    "copy the files back, or delete them on the other side too"
                )
            if not exists:
                seen.update(dict.fromkeys(seen, UNSEEN))

    def _rename_conflicts(self, names: Sequence[str]) -> None:
        """Give the local entries the names of conflict copies, which then count as new. Blocks."""
        listing = self._listing
        planned = {name: _conflict_copy(name) for name in sorted(names)}
        if not self._options.dry_run:
            self._record.write_conflicts([*self._conflicts, *planned.values()])
        copies: dict[str, str] = {}
        for name, conflict in planned.items():
            if is_within(name, copies):
                continue
            if name in listing.local.protected:  # Under another name, a pattern may no longer exclude them.
                listing.local.skip(
                    name, "both sides changed it, and it has excluded or skipped entries; move it away"
                )
                continue
            copy = f"/{conflict.copy}"
            try:
                if not self._options.dry_run:
                    listing.local_path(name).rename(listing.local_path(copy))
            except OSError as error:
                listing.local.skip(name, f"both sides changed it, and it cannot be renamed: {error.strerror}")
            else:
                copies[name] = copy
                self._conflicts.append(conflict)
        for name in list(listing.local.nodes):
            for top in copies.keys() & lineage(name):
                moved = copies[top] + name.removeprefix(top)
                listing.local.nodes[moved] = listing.local.nodes.pop(name)
                self._compared.local[moved] = self._compared.local.pop(name)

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
            skipped += [Skipped(source_path(name), why) for name, why in work.source.skipped.items()]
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
        reason = f"{RESTORED}; --force overrides that" if self._is_restored else CHANGED
        skipped += [Skipped(destination.source_path(name), reason) for name in plan.kept]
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
        self._upload.begin(self._cache, is_forced=is_forced)
        self._download.begin(self._compared, is_forced=is_forced)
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
            await self._save(done)
        if is_side_missing:
            with suppress(OSError, RaftosError):  # The next sync records it.
                self._record.place = await place_of(self._core, options, self._listing.local)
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
        )

    def _intentions(self, plan: Plan) -> dict[str, Seen]:
        """Return the record as it is before any change, with the changes that are about to be made."""
        compared = self._compared
        nodes = self._listing.local.nodes
        record = compared.seen | dict.fromkeys(plan.forgotten, UNSEEN) | plan.spared
        changing_mode = {*plan.up.update, *plan.down.update}
        for name in plan.same:
            mode = record.get(name, UNSEEN).mode if name in changing_mode else nodes[name].attributes.mode
            record[name] = Seen(compared.local[name], compared.stored[name], mode)
        for work in plan.works:
            source = compared.local if work.side == "stored" else compared.stored
            modes = {name: work.source.nodes[name].attributes.mode for name in work.send}
            if self._options.both:
                modes |= work.new_target_modes(compared.seen)
            for name in (*work.send, *work.delete):
                record[name] = msgspec.structs.replace(
                    record.get(name, UNSEEN),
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

    async def _save(self, entries: dict[str, Seen]) -> None:
        changes = {name: seen for name, seen in entries.items() if seen != self._recorded.get(name, UNSEEN)}
        if (changes or self._record.place != self._saved_place) and self._is_recorded:
            await asyncio.to_thread(self._record.write, changes)
            self._saved_place = self._record.place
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
        on_both_sides = {*plan.same, *self._upload.done, *self._download.done}
        return [
            name for name in sorted(outdated & on_both_sides) if name in source and source[name].is_folder
        ]


def _conflict_copy(name: str) -> ConflictCopy:
    folder, _, base = name.rpartition("/")
    copy = f"{folder}/{conflict_name(base)}"
    return ConflictCopy(name[1:], copy[1:])


def _count_files(nodes: dict[str, TreeEntry], names: Sequence[str]) -> int:
    return len(_files_among(nodes, names))


def _files_among(nodes: dict[str, TreeEntry], names: Sequence[str]) -> set[str]:
    return {name for name in names if not nodes[name].is_folder}
