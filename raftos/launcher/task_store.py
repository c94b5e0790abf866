"""A task's folder in the file store: its newest checkpoint, the spare, and what earlier attempts have left.

A checkpoint is one file, so an interrupted upload leaves the previous one. Each attempt writes only to its
own folder, and the highest attempt wins, so one that lost its lease cannot overwrite its successor's.
The spare is the checkpoint before the newest: an earlier attempt's, or `SPARE_FILE` within one attempt.
The launcher's token cannot list folders, so it deletes every path that may exist.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import IO

from raftos.launcher import layout
from raftos.launcher.api import NO_ROOM, Api, JobError


class TaskStore:
    """All methods raise JobError, except those that delete."""

    def __init__(self, api: Api, task_folder: str, attempt: int) -> None:
        self._api = api
        self._task_folder = task_folder
        self._attempt = attempt
        self._newest: str | None = None
        self._spares: list[str] = []
        self._resumed_attempt = attempt
        self._old_outputs = [path for each in range(1, attempt) for path in self._outputs_of(each)]
        self.is_first_attempt = attempt == 1
        self.attempt_folder = f"{task_folder}/{attempt}"

    def download_newest(self, archive: Path) -> bool:
        """Download the newest checkpoint of the earlier attempts, and return whether there is one."""
        for attempt in range(self._attempt - 1, 0, -1):
            path = self._path(attempt, layout.CHECKPOINT_FILE)
            with archive.open("wb") as file:
                if not self._api.download_if_any(path, file):
                    continue
            self._newest = path
            self._resumed_attempt = attempt
            self._spares = [
                *(self._path(each, layout.CHECKPOINT_FILE) for each in range(1, attempt)),
                *(self._path(each, layout.SPARE_FILE) for each in range(1, attempt + 1)),
                *(self._path(each, layout.REJECTED_FILE) for each in range(1, self._attempt)),
            ]
            return True
        return False

    def upload(self, archive: IO[bytes], *, keep_spare: bool) -> None:
        """Store a checkpoint. Unless `keep_spare`, the newest one so far becomes the spare, if it fits."""
        path = self._path(self._attempt, layout.CHECKPOINT_FILE)
        self._make_folder()
        if not keep_spare:
            self.delete_spare()
        if self._newest == path and not keep_spare:
            spare = self._path(self._attempt, layout.SPARE_FILE)
            with suppress(JobError):  # The quota is full.
                self._api.command("files/copy", path=path, to=spare)
                self._spares.append(spare)
        self.with_room(lambda: self._api.upload(path, archive))
        if self._newest and self._newest != path:
            previous = [self._newest]
            if keep_spare:  # It has the same checkpoint, and would count as the spare.
                self._delete(previous)
            self._spares += previous
        self._newest = path

    def with_room(self, store: Callable[[], None]) -> None:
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

    def note_outputs_copied(self, checkpoint_id: str) -> None:
        """Record that a checkpoint has all of this attempt's outputs."""
        self._api.upload(self._path(self._attempt, layout.COPIED_FILE), BytesIO(checkpoint_id.encode()))

    def delete_resumed_outputs(self, checkpoint_id: str) -> None:
        """Delete the outputs of the stopped attempts that this restored checkpoint has all of."""
        for attempt in range(self._resumed_attempt, self._attempt):
            noted = BytesIO()
            with suppress(JobError):
                self._api.download_if_any(self._path(attempt, layout.COPIED_FILE), noted)
            if checkpoint_id and noted.getvalue() == checkpoint_id.encode():
                self._delete(self._outputs_of(attempt))

    def delete_own_outputs(self) -> None:
        self._delete([f"{self.attempt_folder}/{layout.OUTPUT_FOLDER}"])

    def mark(self, marker: str | None) -> None:
        """Leave a note for `task show`. Without a marker, it only says that this attempt had a checkpoint."""
        self._make_folder()
        if marker:
            self._api.command("files/mkdir", path=self._path(self._attempt, marker))

    def delete_marker(self, marker: str) -> None:
        self._delete([self._path(self._attempt, marker)])

    def _make_folder(self) -> None:
        """Create this attempt's checkpoint folder, without old versions, which would fill the disks."""
        self._api.command("files/mkdir", path=f"{self.attempt_folder}/{layout.CHECKPOINT_FOLDER}", keep_ms=0)

    def _outputs_of(self, attempt: int) -> list[str]:
        # Deleted from the end: a step's result goes first, because it says that the outputs are complete.
        return [
            f"{self._task_folder}/{attempt}/{name}" for name in (layout.OUTPUT_FOLDER, layout.RESULT_FILE)
        ]

    def _path(self, attempt: int, name: str) -> str:
        return f"{self._task_folder}/{attempt}/{layout.CHECKPOINT_FOLDER}/{name}"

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
