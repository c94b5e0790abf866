"""Stores `$RAFTOS_CHECKPOINT` while a program runs, and restores it for the task's next attempt.

A checkpoint is one file, so an interrupted upload leaves the previous one. Each attempt writes only to its
own folder, and the highest attempt wins, so one that lost its lease cannot overwrite its successor's. Earlier
attempts' files are deleted once a newer one is stored.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from pathlib import Path

from raftos.launcher import layout
from raftos.launcher.api import Api, JobError
from raftos.launcher.files import Listing, listing_of
from raftos.launcher.writers import SETTLE_S, Writers

INTERVAL_S = 60.0


class Checkpoint:
    def __init__(self, api: Api, directory: Path, task_folder: str, attempt: int) -> None:
        self._api, self._directory = api, directory
        self._archive = directory.with_suffix(".tar")
        self._task_folder, self._attempt = task_folder, attempt
        self._stored: Listing = {}
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._outdated: list[int] = []
        """The earlier attempts that may still have a checkpoint."""
        self.writers = Writers(directory)

    def start(self) -> None:
        """Restore the latest checkpoint, and store changes from now on. Raises JobError, OSError."""
        try:
            interval_s = max(0.1, min(float(os.environ.get(layout.INTERVAL_VARIABLE, INTERVAL_S)), 86_400))
        except ValueError:
            raise JobError(f"{layout.INTERVAL_VARIABLE} must be a number of seconds") from None
        self._directory.mkdir()
        for attempt in range(self._attempt - 1, 0, -1):
            with self._archive.open("wb") as file:
                found = self._api.download_if_any(self._file_of(attempt), file)
            if found:
                _unpack(self._archive, self._directory)
                self._stored = listing_of(self._directory)
                self._outdated = list(range(1, attempt + 1))
                break
        self._archive.unlink(missing_ok=True)
        threading.Thread(target=self._repeat, args=(interval_s,), daemon=True).start()

    def stop(self, *, store: bool) -> None:
        self._stopped.set()
        listing = listing_of(self._directory)
        if not (store and listing):
            return
        if doubt := self.writers.doubt():
            with self._lock:  # A periodic upload of an earlier, whole state may be in flight.
                if listing != self._stored:
                    _report(f"cannot store the checkpoint: {doubt}")
        elif not self._store(0):
            _report("cannot store the checkpoint: a process is still writing it")
        try:
            self._make_folder()
            if listing == self._stored:
                marker = f"{self._folder_of(self._attempt)}/{layout.FINAL_MARKER}"
                self._api.command("files/mkdir", path=marker)
        except JobError as error:
            _report(f"cannot record the state of the checkpoint: {error}")

    def _repeat(self, interval_s: float) -> None:
        while not self._stopped.wait(interval_s):
            while not self.writers.are_ending and not self._store(SETTLE_S):
                self._stopped.wait(SETTLE_S)

    def _store(self, settle_s: float) -> bool:
        """Returns False if the program was writing. A failure is reported, and the program continues."""
        snapshot = self._directory.with_suffix(".snapshot")
        with self._lock:
            if (listing := listing_of(self._directory)) == self._stored or not listing:
                return True
            try:
                # Hard links keep this state while the program replaces its files by renaming.
                shutil.copytree(self._directory, snapshot, symlinks=True, copy_function=os.link)
                if listing_of(self._directory) != listing:
                    return False
                time.sleep(settle_s)
                _pack(snapshot, self._archive)
                # After a kill, a half-written file no longer changes.
                if listing_of(snapshot) != listing or (settle_s and self.writers.are_ending):
                    return False
                self._upload()
                self._stored = listing
                self._delete_outdated()
            except (JobError, OSError) as error:
                if isinstance(error, OSError) and listing_of(self._directory) != listing:
                    return False
                _report(f"cannot store the checkpoint: {error}")
            finally:
                shutil.rmtree(snapshot, ignore_errors=True)
                self._archive.unlink(missing_ok=True)
        return True

    def _folder_of(self, attempt: int) -> str:
        return f"{self._task_folder}/{attempt}/{layout.CHECKPOINT_FOLDER}"

    def _file_of(self, attempt: int) -> str:
        return f"{self._folder_of(attempt)}/{layout.CHECKPOINT_FILE}"

    def _make_folder(self) -> None:
        """It retains no old versions, which would fill the disks."""
        self._api.command("files/mkdir", path=self._folder_of(self._attempt), keep_ms=0)

    def _upload(self) -> None:
        self._make_folder()
        with self._archive.open("rb", buffering=0) as file:
            self._api.upload(self._file_of(self._attempt), file)

    def _delete_outdated(self) -> None:
        """After a failure, as with members before 0.8.0, the next upload tries again."""
        while self._outdated:
            try:
                self._api.command("files/remove", path=self._file_of(self._outdated[-1]))
            except JobError as error:
                if error.code != "not_found":
                    _report(f"cannot delete the previous checkpoint: {error}")
                    return
            self._outdated.pop()


def _report(problem: str) -> None:
    sys.stderr.write(f"{layout.PROGRAM}: {problem}\n")


def _pack(directory: Path, archive: Path) -> None:
    import tarfile

    with tarfile.open(archive, "w") as tar:
        for entry in directory.iterdir():
            tar.add(entry, entry.name)


def _unpack(archive: Path, directory: Path) -> None:
    """Other users may be able to write the archive, and early versions of Python 3.11 have no tar filters."""
    import tarfile

    try:
        with tarfile.open(archive, "r:") as tar:
            for member in tar:
                target = directory / member.name
                if not Path(os.path.realpath(target)).is_relative_to(directory.resolve()):
                    raise JobError(f"the stored checkpoint has {member.name!r}, which is outside it")
                if member.isdir():
                    target.mkdir()
                elif member.issym():
                    target.symlink_to(member.linkname)
                elif content := tar.extractfile(member):
                    with target.open("xb") as file:
                        shutil.copyfileobj(content, file)
                    target.chmod(member.mode & 0o777)
                    os.utime(target, (member.mtime, member.mtime))
    except tarfile.TarError as error:
        raise JobError(f"the stored checkpoint is damaged: {error}") from error
