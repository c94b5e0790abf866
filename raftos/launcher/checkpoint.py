"""Stores `$RAFTOS_CHECKPOINT` while a program runs and when it ends, and restores it for the next attempt.

Outputs that resume are copied after the checkpoint, so they may be ahead of it but never behind.
`archive` is imported late, because tarfile would slow the start of every job.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from pathlib import Path
from urllib.parse import quote

from raftos.launcher import layout
from raftos.launcher.api import JobError
from raftos.launcher.ending import SETTLE_S, Ending
from raftos.launcher.files import Listing, listing_of
from raftos.launcher.task_store import TaskStore

INTERVAL_S = 60.0
MAX_MARKER_CHARACTERS = 200
"""Below the file store's limit for a name."""


class BusyError(JobError):
    """A file changed while the directory was copied."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a process is still writing {name!r}")
        self.name = name


class Checkpoint:
    def __init__(self, store: TaskStore, directory: Path, output: Path, *, resumes_outputs: bool) -> None:
        self._store = store
        self._directory = directory
        self._output = output
        self.resumes_outputs = resumes_outputs
        self._archive = directory.with_suffix(".tar")
        self._stored: Listing = {}
        self._stored_outputs: Listing | None = None
        """None until this attempt stores a copy, so that one that only logs its failure leaves the spare."""
        self._has_started = False
        self._are_outputs_missing = False
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self.ending = Ending(directory)

    def start(self) -> None:
        """Restore the latest checkpoint, and store changes from now on. Raises JobError, OSError."""
        try:
            interval_s = max(0.1, min(float(os.environ.get(layout.INTERVAL_VARIABLE, INTERVAL_S)), 86_400))
        except ValueError:
            raise JobError(f"{layout.INTERVAL_VARIABLE} must be a number of seconds") from None
        self._directory.mkdir()
        self._has_started = True
        if self._store.download_newest(self._archive):
            self._restore()
        self._archive.unlink(missing_ok=True)
        threading.Thread(target=self._repeat, args=(interval_s,), daemon=True).start()

    def stop(self, *, store: bool) -> None:
        """End the periodic copies, wait for one that is in flight, and optionally store a last one."""
        self._stopped.set()
        with self._lock:
            if store:
                self.store_last()

    @property
    def is_empty(self) -> bool:
        return not (self._has_started and listing_of(self._directory))

    def store_last(self, *, omit_outputs: bool = False) -> bool:
        """After `stop`, store what the program has left, if the rule allows. Returns whether it is stored."""
        if self.is_empty:
            return True
        with_outputs = self.resumes_outputs and not omit_outputs
        has_changed = listing_of(self._directory) != self._stored
        has_new_outputs = with_outputs and self._stored_outputs not in (None, listing_of(self._output))
        problem = self.ending.doubt()
        if not problem and (has_changed or has_new_outputs):
            try:
                self._copy(is_periodic=False, with_outputs=with_outputs)
            except (JobError, OSError) as error:
                problem = str(error)
        if problem and has_changed:
            _report(f"cannot store the checkpoint{' with the outputs' if with_outputs else ''}: {problem}")
            self._mark(None)
            return False
        self._mark(layout.FINAL_MARKER)
        return True

    def _restore(self) -> None:
        from raftos.launcher import archive

        self._are_outputs_missing = archive.unpack(self._archive, self._directory, self._output)
        self._stored = listing_of(self._directory)
        if self._are_outputs_missing:
            _report(f"warning: {layout.OUTPUTS_MISSING}")
            self._store.mark(layout.MISSING_MARKER)

    def _repeat(self, interval_s: float) -> None:
        while not self._stopped.wait(interval_s):
            try:
                self._copy_when_at_rest(interval_s)
            except (JobError, OSError) as error:
                _report(f"cannot store the checkpoint: {error}")

    def _copy_when_at_rest(self, interval_s: float) -> None:
        warn_s = time.monotonic() + interval_s
        has_warned = False
        while not self._is_ending():
            try:
                with self._lock:
                    if not self._is_ending() and listing_of(self._directory) != self._stored:
                        self._copy(is_periodic=True, with_outputs=self.resumes_outputs)
                break
            except BusyError as busy:
                if not has_warned and time.monotonic() >= warn_s:
                    has_warned = True
                    _report(f"warning: {layout.BUSY_FILE.format(busy.name)}")
                    name = quote(os.fsencode(busy.name), safe="")[:MAX_MARKER_CHARACTERS]
                    self._mark(f"{layout.BUSY_MARKER}/{name}")
            self._stopped.wait(SETTLE_S)
        if has_warned and not self._is_ending():
            self._store.delete_marker(layout.BUSY_MARKER)

    def _is_ending(self) -> bool:
        return self.ending.has_begun or self._stopped.is_set()

    def _copy(self, *, is_periodic: bool, with_outputs: bool) -> None:
        """Pack and upload the directory, unless it is empty. Raises BusyError, JobError, OSError."""
        from raftos.launcher import archive

        listing = listing_of(self._directory)
        if not listing:
            return
        snapshot = self._directory.with_suffix(".snapshot")
        try:
            try:
                # Hard links keep this state while the program replaces its files by renaming.
                shutil.copytree(self._directory, snapshot, symlinks=True, copy_function=os.link)
            finally:
                _require_unchanged(self._directory, listing)
            if is_periodic:
                self._stopped.wait(SETTLE_S)
                _require_unchanged(snapshot, listing)
            try:
                archive.pack(snapshot, self._archive)
            finally:
                _require_unchanged(snapshot, listing)
            if is_periodic and self._is_ending():  # After a kill, a half-written file no longer changes.
                return
            outputs = listing_of(self._output)
            are_missing = self._are_outputs_missing or (not with_outputs and any(outputs.values()))
            archive.append_outputs(
                self._archive,
                self._output if with_outputs else None,
                self._directory,
                are_missing=are_missing,
            )
            self._store.upload(self._archive, keep_spare=listing == self._stored)
            self._stored = listing
            self._stored_outputs = outputs
        finally:
            shutil.rmtree(snapshot, ignore_errors=True)
            self._archive.unlink(missing_ok=True)

    def _mark(self, marker: str | None) -> None:
        try:
            self._store.mark(marker)
        except JobError as error:
            _report(f"cannot record the state of the checkpoint: {error}")


def _require_unchanged(directory: Path, listing: Listing) -> None:
    changed = {name for name, _ in listing_of(directory).items() ^ listing.items()}
    if changed:
        raise BusyError(min(changed))


def _report(problem: str) -> None:
    sys.stderr.write(f"{layout.PROGRAM}: {problem}\n")
