"""A task's folder in the file store: its newest checkpoint, the spare, and what earlier attempts have left.

A checkpoint is an index and a folder of packs that is named after it. The index takes its place last, so an
interrupted upload leaves the previous checkpoint. Each attempt writes only to its own folder, and the highest
attempt wins, so one that lost its lease cannot overwrite its successor's.
The spare is the checkpoint before the newest: an earlier attempt's, or `SPARE_FILE` within one attempt.
The launcher's token cannot list folders, so it deletes every path that may exist.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import IO, NamedTuple, TypeVar

from raftos.launcher import layout
from raftos.launcher.api import NO_ROOM, Api, JobError, UnreachableError
from raftos.launcher.files import for_each

Result = TypeVar("Result")


class _Stored(NamedTuple):
    """The paths of a checkpoint. Lists of paths are deleted from the end, so no index outlives its packs."""

    packs: str
    index_file: str


class TaskStore:
    """All methods raise JobError, except those that delete."""

    def __init__(self, api: Api, task_folder: str, attempt: int) -> None:
        self._api = api
        self._task_folder = task_folder
        self._attempt = attempt
        self._newest: _Stored | None = None
        self._spares: list[str] = []
        self._abandoned: list[str] = []
        """The packs of uploads that have failed."""
        self._in_doubt: list[str] = []
        """The parts of two checkpoints, either of which may be the newest."""
        self._old_outputs = [path for each in range(1, attempt) for path in self._outputs_of(each)]
        self._has_folder = False
        self._has_next = False
        self.attempt_folder = f"{task_folder}/{attempt}"

    @property
    def has_newest(self) -> bool:
        """Whether a checkpoint is known to be stored, so that the next one can share its packs."""
        return self._newest is not None

    def download_newest(self, file: Path) -> bool:
        """Download the index of the earlier attempts' newest checkpoint, and return whether there is one."""
        for attempt in range(self._attempt - 1, 0, -1):
            names = [layout.PACKS_FOLDER, layout.NEXT_FILE, layout.REJECTED_FILE]
            if self._newest:
                names += [layout.SPARE_FILE, layout.CHECKPOINT_FILE]
            elif newest := self._download(attempt, layout.CHECKPOINT_FILE, file):
                self._newest = newest
                self._spares += self._others_beside(newest, attempt, file.with_suffix(".other"))
                continue
            self._spares += [self._path(attempt, name) for name in names]
        return self.has_newest

    def download_pack(self, number: str, file: IO[bytes]) -> None:
        """Download a pack of the newest checkpoint."""
        self._api.download(self._stored_pack(number), file)

    def upload(
        self,
        index: bytes,
        packs: Mapping[str, Path | None],
        require_wanted: Callable[[], None],
        *,
        keep_spare: bool,
    ) -> None:
        """Store a checkpoint. A pack without a local file is copied from the newest checkpoint.

        Unless `keep_spare`, that one becomes the spare. `require_wanted` aborts by raising JobError.
        """
        new = self._stored(self._attempt, layout.CHECKPOINT_FILE, hashlib.sha256(index).hexdigest())
        self._make_folder()
        self._delete(self._abandoned)
        if not keep_spare:
            self.delete_spare()
        # With this file, the next attempt finds the packs of an upload that a crash has cut.
        next_file = self._path(self._attempt, layout.NEXT_FILE)
        self._has_next = True
        version = self.with_room(lambda: self._api.upload(next_file, BytesIO(index)))
        try:
            self._upload_packs(new.packs, packs, require_wanted)
            require_wanted()
            self._commit(new, next_file, version, keep_spare=keep_spare)
        except (JobError, OSError) as error:
            if new.packs not in self._in_doubt:
                self._abandoned.append(new.packs)
            if not isinstance(error, UnreachableError):
                self._delete(self._abandoned)
            raise

    def with_room(self, store: Callable[[], Result]) -> Result:
        """Call `store`. While the quota is full, delete what gives way, and call it again."""
        for paths in filter(None, (self._spares, self._old_outputs)):
            try:
                return store()
            except JobError as error:
                if error.code != NO_ROOM:
                    raise
            self._delete(paths)
        return store()

    def delete_spare(self) -> None:
        self._delete(self._spares)

    def delete_unfinished(self) -> None:
        """Delete what only this attempt's uploads have needed."""
        self._delete(self._abandoned)
        if self._has_next and not (self._abandoned or self._in_doubt):
            self._has_next = False
            self._delete([self._path(self._attempt, layout.NEXT_FILE)])

    def mark(self, marker: str | None) -> None:
        """Leave a note for `task show`. Without a marker, it only says that this attempt had a checkpoint."""
        self._make_folder()
        if marker:
            self._api.command("files/mkdir", path=self._path(self._attempt, marker))

    def delete_marker(self, marker: str) -> None:
        self._delete([self._path(self._attempt, marker)])

    def _download(self, attempt: int, name: str, file: Path) -> _Stored | None:
        with file.open("wb") as opened:
            sha256 = self._api.download_if_any(self._path(attempt, name), opened)
        return self._stored(attempt, name, sha256) if sha256 else None

    def _others_beside(self, newest: _Stored, attempt: int, temporary: Path) -> list[str]:
        """Return the paths of the other checkpoints in the newest one's folder."""
        names = (layout.SPARE_FILE, layout.REJECTED_FILE, layout.NEXT_FILE)
        others = [self._download(attempt, name, temporary) for name in names]
        temporary.unlink()
        return [path for other in others if other for path in other if path != newest.packs]

    def _upload_packs(
        self, folder: str, packs: Mapping[str, Path | None], require_wanted: Callable[[], None]
    ) -> None:
        def send(number: str) -> None:
            require_wanted()
            if file := packs[number]:
                with file.open("rb", buffering=0) as opened:
                    self._api.upload(f"{folder}/{number}", opened)
            else:
                self._api.command("files/copy", path=self._stored_pack(number), to=f"{folder}/{number}")
            left.remove(number)

        left = set(packs)
        self.with_room(lambda: for_each(send, sorted(left)))

    def _commit(self, new: _Stored, next_file: str, version: int, *, keep_spare: bool) -> None:
        """Make an uploaded checkpoint the newest. With `version`, a delayed request cannot commit another."""
        previous = [path for path in self._newest or () if path != new.index_file]
        if self._newest and self._newest.index_file == new.index_file and not keep_spare:
            spare = self._path(self._attempt, layout.SPARE_FILE)
            keep_spare = True
            with suppress(JobError):  # The quota is full.
                self._api.command("files/copy", path=new.index_file, to=spare)
                previous.append(spare)
                keep_spare = False
        try:
            self.with_room(
                lambda: self._api.command("files/copy", path=next_file, version=version, to=new.index_file)
            )
        except JobError as error:
            if error.code != NO_ROOM:  # An earlier try may have succeeded.
                self._in_doubt += [new.packs, *previous]
                self._newest = None
            raise
        self._newest = new
        self._delete(self._in_doubt)
        if keep_spare:
            self._delete(previous)
        self._spares += previous

    def _make_folder(self) -> None:
        """Create this attempt's checkpoint folder, without old versions, which would fill the disks."""
        if not self._has_folder:
            self._api.command("files/mkdir", path=self._folder(self._attempt), keep_ms=0)
            self._has_folder = True

    def _outputs_of(self, attempt: int) -> list[str]:
        # Deleted from the end: a step's result goes first, because it says that the outputs are complete.
        return [
            f"{self._task_folder}/{attempt}/{name}" for name in (layout.OUTPUT_FOLDER, layout.RESULT_FILE)
        ]

    def _stored_pack(self, number: str) -> str:
        if self._newest is None:
            raise JobError("no checkpoint is stored")
        return f"{self._newest.packs}/{number}"

    def _stored(self, attempt: int, name: str, sha256: str) -> _Stored:
        return _Stored(layout.packs_folder(self._folder(attempt), sha256), self._path(attempt, name))

    def _folder(self, attempt: int) -> str:
        return f"{self._task_folder}/{attempt}/{layout.CHECKPOINT_FOLDER}"

    def _path(self, attempt: int, name: str) -> str:
        return f"{self._folder(attempt)}/{name}"

    def _delete(self, paths: list[str]) -> None:
        """Delete paths and take them off the list. After a failure, the rest stays for the next call."""
        while paths:
            try:
                self._api.command("files/remove", path=paths[-1], recursive=True)
            except JobError as error:
                if error.code != "not_found":
                    sys.stderr.write(f"{layout.PROGRAM}: warning: cannot delete {paths[-1]}: {error}\n")
                    return
            paths.pop()
