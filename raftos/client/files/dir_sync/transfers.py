"""Changes one side of a sync. An entry is replaced or deleted only while it is the one that was compared."""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

from raftos.client.files.attributes import attributes_of, restore
from raftos.client.files.batch_transfers import download_many, upload_many
from raftos.client.files.dir_sync import comparison
from raftos.client.files.dir_sync.comparison import LINK, STAMP, Comparison, fingerprint_of
from raftos.client.files.dir_sync.decision import FOLDER, UNKNOWN, UNSEEN, Seen
from raftos.client.files.dir_sync.listing import Listing
from raftos.client.files.dir_sync.trash import Trash
from raftos.client.files.dir_sync.types import Side
from raftos.client.files.download import Downloaded
from raftos.client.files.hash_cache import HashCache, signature_of
from raftos.client.files.links import create_link, put_link, read_link, target_of
from raftos.client.files.local_names import is_alias
from raftos.client.files.staging import Staging
from raftos.client.files.tree_copy import BATCH, Result, TreeCopy, TreeDownload, TreeUpload, parents_of
from raftos.client.files.trees import batches, is_within, lineage
from raftos.client.files.upload import Uploaded, file_source, upload
from raftos.errors import Conflict, NotFound, RaftosError, error_for
from raftos.state.domains.files import Attributes, Expected

READABLE_BY_ALL = 0o055
"""The mode bits that a download usually gives a folder without a stored mode."""


class _RecordedCopy(TreeCopy[Result]):
    done: dict[str, Seen]
    """The new record of each name that the copy has changed."""
    side: Side

    async def _create(self, folders: Sequence[str]) -> None:
        """Create folders. Their intent stays in the record until they have their modes."""
        failures = len(self.errors)
        await super()._create(folders)  # type: ignore[safe-super]  # the next base class has it
        if len(self.errors) == failures:
            for name in folders:
                mode = self.source.nodes[name].attributes.mode
                self.done[name] = Seen(
                    FOLDER, FOLDER, changing=self.side, intended=FOLDER, intended_mode=mode
                )


class SyncUpload(_RecordedCopy[Uploaded], TreeUpload):
    """Changes the stored folder."""

    side = "stored"

    def begin(self, listing: Listing, cache: HashCache, *, is_forced: bool) -> None:
        self._listing = listing
        self._cache = cache
        self._is_forced = is_forced
        self.done = {}

    def _condition(self, name: str) -> Expected:
        if self._is_forced:
            return None
        return self.target.nodes[name].condition if name in self.target.nodes else 0

    async def _create(self, folders: Sequence[str]) -> None:
        """Also store the modes of private folders, so that no other host gets their files without them."""
        await super()._create(folders)
        modes = {name: self.source.nodes[name].attributes.mode for name in folders}
        private = [name for name, mode in modes.items() if mode is not None and READABLE_BY_ALL & ~mode]
        for batch in batches(private, BATCH):
            await asyncio.gather(*(self._update(name, 0, Attributes(modes[name])) for name in batch))

    async def _transfer(self, names: Sequence[str]) -> list[Uploaded | RaftosError]:
        by_path = {self.remote_path(name): name for name in names}

        async def put(path: str, file: Path) -> Uploaded:
            name = by_path[path]
            self._listing.check_open(name)
            entry = self.source.nodes[name]
            if entry.attributes.mode is None:
                uploaded = await self._put_with_inherited_mode(name)
            else:
                uploaded = await self._files.put(
                    path, file, expect_version=self._condition(name), preserve=True
                )
            self._cache.put(entry.signature, uploaded.sha256)
            self.done[name] = Seen(uploaded.sha256, uploaded.sha256, entry.attributes.mode)
            return uploaded

        items = [(path, self.local_path(name)) for path, name in by_path.items()]
        return await upload_many(items, put, lambda file: file.stat().st_size, self._report)

    async def _put_with_inherited_mode(self, name: str) -> Uploaded:
        """Upload a file from a disk without modes, so that a script stays executable, and a key private."""
        with self.local_path(name).open("rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            source = file_source(file, status.st_size)
            source.close = file.close
            source.attributes = Attributes(self._listing.inherited_mode(name), attributes_of(status).mtime_ns)
            path = self.remote_path(name)
            return await upload(self.core, self.sender, path, source, expect_version=self._condition(name))

    async def _transfer_link(self, name: str) -> Uploaded:
        target = target_of(self.local_path(name))
        mtime_ns = self.source.nodes[name].attributes.mtime_ns
        path = self.remote_path(name)
        uploaded = await put_link(self.core, self.sender, path, target, mtime_ns, self._condition(name))
        self.done[name] = Seen(LINK + uploaded.sha256, LINK + uploaded.sha256)
        return uploaded

    async def delete(self, names: Sequence[str]) -> None:
        """Delete entries one by one, so that files written since the listing survive."""
        nodes = self.target.nodes
        deleted = set(names)
        for batch in batches([name for name in names if not nodes[name].is_folder], BATCH):
            await asyncio.gather(*map(self._delete_one, batch))
        for name in sorted((name for name in names if nodes[name].is_folder), reverse=True):
            if not self.errors:
                await self._delete_one(name)
        # A folder that only a file's path created is removed with its last file, even if it is to stay.
        parents = {"", *(each for name in names for each in lineage(name))}
        filled = {name.rpartition("/")[0] for name in nodes if name and name not in deleted}
        emptied = parents - filled - deleted
        await self._create([name for name in self.source.folders() if name in emptied])
        for name in emptied | (deleted & self.done.keys()):
            nodes.pop(name, None)

    async def set_modes(self, modes: Mapping[str, int]) -> None:
        nodes = self.target.nodes
        for batch in batches(list(modes), BATCH):
            await asyncio.gather(
                *(self._update(name, nodes[name].condition, Attributes(modes[name])) for name in batch)
            )

    def _note_failed_update(self, error: RaftosError) -> None:
        if not isinstance(error, NotFound):  # The next sync sees that another client has deleted the entry.
            super()._note_failed_update(error)

    async def _delete_one(self, name: str) -> None:
        path = self.remote_path(name)
        try:
            with suppress(NotFound):
                await self._files.rm(path, expect_version=self.target.nodes[name].condition)
        except RaftosError as error:
            self.errors.append(error_for(error.code, f"{path!r}: {error.message}", error.leader))
        else:
            self.done[name] = UNSEEN


class SyncDownload(_RecordedCopy[Downloaded], TreeDownload):
    """Changes the local directory."""

    side = "local"

    def begin(self, compared: Comparison, trash: Trash | None, *, is_forced: bool) -> None:
        self._compared = compared
        self._trash = trash
        self._is_forced = is_forced
        self._aliases: set[str] = set()
        """The stored folders whose local path leads to a directory of another name."""
        self.done = {}

    def _release(self, name: str) -> None:
        """Prepare to replace or delete a local file or link. Blocks; raises Conflict, OSError."""
        path = self.local_path(name)
        self._require_no_alias(name)
        if self._compared.listing.check_open(name):
            raise Conflict(f"{str(path)!r} was opened for writing during the sync, and was kept")
        self._require_unchanged(name)
        if self._trash is not None and (path.is_symlink() or path.is_file()):
            self._trash.keep(name, path)

    def _require_no_alias(self, name: str) -> None:
        """Raise Conflict if the filesystem takes a new name, or its folder's, for that of another entry."""
        path = self.local_path(name)
        if is_within(name, self._aliases) or (name and name not in self.target.nodes and is_alias(path)):
            self._aliases.add(name)
            raise Conflict(
                f"this filesystem does not distinguish {str(path)!r} from a name that differs only in case "
                "or Unicode form; rename one of them"
            )

    def _create_one(self, name: str) -> None:
        self._require_no_alias(name)
        super()._create_one(name)

    def _require_unchanged(self, name: str) -> None:
        """Raise Conflict unless a local entry is absent, or the one that was compared. Blocks."""
        path = self.local_path(name)
        if self._is_forced or not os.path.lexists(path):
            return
        if not self._is_as_compared(name, path):
            raise Conflict(f"{str(path)!r} changed during the sync, and was kept; run the sync again")

    def _is_as_compared(self, name: str, path: Path) -> bool:
        entry = self.target.nodes.get(name)
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):  # No file can replace it.
            return True
        if entry is None or entry.is_folder or entry.is_link != stat.S_ISLNK(status.st_mode):
            return False
        if entry.is_link:
            return sha256(target_of(path)).hexdigest() == entry.sha256
        if entry.signature and entry.signature == signature_of(name, status, time.time_ns()):
            return True
        compared = self._compared.local[name]
        if not compared.startswith(STAMP) and comparison.sha256_of(path) != compared:
            return False
        # Look again, because reading takes time.
        status = path.lstat()
        return status.st_size == entry.size_bytes and status.st_mtime_ns == entry.mtime_ns

    async def _transfer(self, names: Sequence[str]) -> list[Downloaded | RaftosError]:
        by_path = {self.local_path(name): name for name in names}
        digests: dict[str, str] = {}
        modes: dict[str, int | None] = {}

        def check(part: Path, path: Path) -> None:
            name = by_path[path]
            modes[name] = attributes_of(part.stat()).mode
            if not self.source.nodes[name].sha256:  # Once it is in place, the user may edit it.
                digests[name] = comparison.sha256_of(part)
            self._release(name)

        def keeps_mode(path: Path) -> bool:
            return self._compared.listing.disk_of(by_path[path]).keeps_modes

        items = [(self.remote_path(name), path) for path, name in by_path.items()]
        outcomes = await download_many(
            self.core, items, self._report, preserve=True, new_staging=partial(Staging, check, keeps_mode)
        )
        for name, outcome in zip(names, outcomes, strict=True):
            if isinstance(outcome, Downloaded):
                listed = self.source.nodes[name]
                stored = fingerprint_of(listed) if outcome.version == listed.version else UNKNOWN
                local = outcome.sha256 or digests.get(name) or UNKNOWN
                self.done[name] = Seen(local, outcome.sha256 or stored, modes.get(name))
        return outcomes

    async def _transfer_link(self, name: str) -> Downloaded:
        entry = self.source.nodes[name]
        path = self.remote_path(name)
        target = await read_link(self.core, path, entry.version)

        def replace() -> None:
            self._release(name)
            create_link(self.local_path(name), target, entry.attributes.mtime_ns)

        await asyncio.to_thread(replace)
        fingerprint = LINK + sha256(target).hexdigest()
        self.done[name] = Seen(fingerprint, fingerprint)
        return Downloaded(path, entry.version, entry.size_bytes, entry.sha256)

    async def set_modes(self, modes: Mapping[str, int]) -> None:
        await self._each(list(modes), lambda name: restore(self.local_path(name), Attributes(modes[name])))

    def _remove_link(self, name: str) -> None:
        self._release(name)
        self.local_path(name).unlink(missing_ok=True)

    async def delete(self, names: Sequence[str]) -> None:
        """Delete entries one by one, so that files written since the listing survive."""

        def delete(name: str) -> None:
            if self.target.nodes[name].is_folder:
                with suppress(FileNotFoundError):
                    self.local_path(name).rmdir()
            else:
                self._release(name)
                self.local_path(name).unlink(missing_ok=True)
            self.done[name] = UNSEEN

        await self._each(parents_of(names), self._make_writable)
        await self._each(sorted(names, reverse=True), delete)
        for name in self.done.keys() & names:
            del self.target.nodes[name]
