"""Stores `$RAFTOS_CHECKPOINT` while a program runs and when it ends, and restores it for the next attempt.

Outputs that resume are copied after the checkpoint, so they may be ahead of it but never behind.
Changed outputs alone cause a copy too, which keeps the spare and gives way to that of a changed checkpoint.
`archive` is imported late, because tarfile would slow the start of every job.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import FileIO
from pathlib import Path
from urllib.parse import quote

from raftos.launcher import descendants, layout
from raftos.launcher.api import JobError
from raftos.launcher.ending import SETTLE_S, Ending
from raftos.launcher.files import Listing, listing_of
from raftos.launcher.open_files import open_for_writing
from raftos.launcher.task_store import TaskStore

INTERVAL_S = 60.0
MAX_MARKER_CHARACTERS = 200
"""Below the file store's limit for a name."""
OUTPUT_LOOKS = 20
"""At most this often per interval, changed outputs are checked for being at rest."""
NEEDS_CHECKPOINT = (
    "outputs resume only with a checkpoint; if the job needs none, start it with "
    '`touch "$RAFTOS_CHECKPOINT/started"`, and write each output under another name and rename it'
)


class BusyError(JobError):
    """A file changed while the directory was copied."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a process is still writing {name!r}")
        self.name = name


class _AbortableFile(FileIO):
    """A file whose upload `check` can abort by raising JobError."""

    def __init__(self, path: Path, check: Callable[[], None] | None) -> None:
        super().__init__(path)
        self._check = check

    def read(self, size: int | None = -1, /) -> bytes:
        if self._check:
            self._check()
        return super().read(size)


class Checkpoint:
    def __init__(self, store: TaskStore, directory: Path, output: Path, *, resumes_outputs: bool) -> None:
        self._store = store
        self._directory = directory
        self._output = output
        self.resumes_outputs = resumes_outputs
        self._archive = directory.with_suffix(".tar")
        self._stored: Listing = {}
        self._stored_outputs: Listing = {}
        self._stored_id = ""
        self._has_advanced = False
        """Whether this attempt has stored a changed checkpoint."""
        self._path = os.path.realpath(directory)
        self._inputs_ns = 0
        self._interval_s = INTERVAL_S
        self._due_s = 0.0
        self._has_started = False
        self._are_outputs_missing = False
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self.ending = Ending(directory, output if resumes_outputs else None)

    def start(self, inputs_ns: int) -> int:
        """Restore the latest checkpoint, and store changes from now on. Raises JobError, OSError.

        Returns the time that the inputs had when that checkpoint was written, or else `inputs_ns`.
        """
        try:
            interval_s = max(0.1, min(float(os.environ.get(layout.INTERVAL_VARIABLE, INTERVAL_S)), 86_400))
        except ValueError:
            raise JobError(f"{layout.INTERVAL_VARIABLE} must be a number of seconds") from None
        self._interval_s = interval_s
        self._inputs_ns = inputs_ns
        self._directory.mkdir()
        self._has_started = True
        if self._store.download_newest(self._archive):
            self._restore()
        elif self.resumes_outputs and not self._store.is_first_attempt:
            _report(f"warning: nothing is restored: {NEEDS_CHECKPOINT}")
        self._archive.unlink(missing_ok=True)
        threading.Thread(target=self._repeat, daemon=True).start()
        return self._inputs_ns

    def stop(self, *, store: bool) -> None:
        """End the periodic copies, wait for one that is in flight, and optionally store a last one."""
        self._stopped.set()
        self._due_s = 0.0
        with self._lock:
            if store:
                self.store_last()

    @property
    def is_empty(self) -> bool:
        return not (self._has_started and listing_of(self._directory))

    @property
    def id_with_outputs(self) -> str | None:
        """The id of the stored checkpoint, if that has the outputs as they are now."""
        if self._stored_outputs and self._stored_outputs == listing_of(self._output):
            return self._stored_id or None
        return None

    def store_last(self, *, omit_outputs: bool = False) -> bool:
        """After `stop`, store what the program has left, if the rule allows. Returns whether it is stored."""
        if self.is_empty:
            if self._has_started and self.resumes_outputs and listing_of(self._output):
                _report(f"warning: {NEEDS_CHECKPOINT}")
            return True
        with_outputs = self.resumes_outputs and not omit_outputs
        has_changed = listing_of(self._directory) != self._stored
        has_new_outputs = with_outputs and self._stored_outputs != listing_of(self._output)
        problem = self.ending.doubt()
        if has_new_outputs and not (has_changed or self._has_advanced or self.ending.are_outputs_whole()):
            problem = "the job was killed, and may have been writing them; handle the stop signal, and exit"
        if not problem and (has_changed or has_new_outputs):
            try:
                self._copy(is_periodic=False, with_outputs=with_outputs)
            except (JobError, OSError) as error:
                problem = str(error)
        if problem and has_changed:
            _report(f"cannot store the checkpoint{' with the outputs' if with_outputs else ''}: {problem}")
            self._mark(None)
            return False
        if problem and has_new_outputs:
            _report(f"cannot store the latest outputs: {problem}")
        self._mark(layout.FINAL_MARKER)
        return True

    def _restore(self) -> None:
        from raftos.launcher import archive

        self._are_outputs_missing = archive.unpack(self._archive, self._directory, self._output)
        header = archive.read_header(self._archive)
        if header.mode:
            archive.restore_mode(self._directory, header.mode)
        if header.modified_ns:
            os.utime(self._directory, ns=(header.modified_ns, header.modified_ns))
        self._inputs_ns = header.inputs_ns or self._inputs_ns
        self._stored = listing_of(self._directory)
        self._stored_outputs = listing_of(self._output)
        self._stored_id = header.id
        if self._stored_outputs:
            self._store.delete_resumed_outputs(header.id)
        if header.path != self._path:
            self._path = ""
            _report(f"warning: {layout.PATH_CHANGED}")
            self._mark(layout.MOVED_MARKER)
        if self._are_outputs_missing:
            _report(f"warning: {layout.OUTPUTS_MISSING}")
            self._store.mark(layout.MISSING_MARKER)

    def _repeat(self) -> None:
        self._postpone()
        while not self._stopped.wait(max(0.0, self._due_s - time.monotonic())):
            previous_id = self._stored_id
            try:
                self._copy_when_at_rest()
            except (JobError, OSError) as error:
                _report(f"cannot store the checkpoint: {error}")
            self._postpone()
            if self.resumes_outputs and self._stored and self._stored_id == previous_id:
                try:
                    self._copy_outputs_when_at_rest()
                except (JobError, OSError) as error:
                    _report(f"cannot store the latest outputs: {error}")

    def _postpone(self) -> None:
        self._due_s = time.monotonic() + self._interval_s

    def _copy_outputs_when_at_rest(self) -> None:
        """Copy changed outputs, if they come to rest before the checkpoint changes or its copy is due."""
        while listing_of(self._directory) == self._stored:
            outputs = listing_of(self._output)
            if outputs == self._stored_outputs or self._stopped.wait(SETTLE_S):
                return
            is_open = bool(open_for_writing(descendants.find(), self._output).names)
            if self.ending.is_stopping or self._is_ending():  # A writer may have been killed.
                return
            if not is_open and listing_of(self._output) == outputs:
                with self._lock, suppress(BusyError):
                    if not self._is_ending():
                        self._copy(is_periodic=True, with_outputs=True, resting=outputs)
                return
            pause_s = self._interval_s / OUTPUT_LOOKS
            if time.monotonic() + pause_s + SETTLE_S > self._due_s or self._stopped.wait(pause_s):
                return

    def _give_way(self) -> None:
        """Abort a copy of outputs alone with BusyError, if that of a changed checkpoint is due."""
        if time.monotonic() >= self._due_s:
            self._postpone()
            try:
                _require_unchanged(self._directory, self._stored)
            except BusyError:
                self._due_s = 0.0
                raise

    def _names_at_rest(self, outputs: Listing) -> Iterator[str]:
        """Yield the outputs to pack, and raise BusyError if one has changed by the end. New ones wait."""
        for name in sorted(outputs):
            self._give_way()
            yield name
        changed = dict(outputs.items() - listing_of(self._output).items())
        if changed:
            raise BusyError(min(changed))

    def _copy_when_at_rest(self) -> None:
        warn_s = time.monotonic() + self._interval_s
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

    def _copy(self, *, is_periodic: bool, with_outputs: bool, resting: Listing | None = None) -> None:
        """Pack and upload the directory, unless it is empty. Raises BusyError, JobError, OSError.

        `resting` lists the outputs for a periodic copy that they alone have caused.
        """
        from raftos.launcher import archive

        listing = listing_of(self._directory) if resting is None else self._stored
        if not listing:
            return
        has_changed = listing != self._stored
        try:
            checkpoint_id = self._pack(listing, must_settle=is_periodic and has_changed)
            if is_periodic and self._is_ending():  # After a kill, a half-written file no longer changes.
                return
            outputs = listing_of(self._output) if resting is None else resting
            archive.append_outputs(
                self._archive,
                self._output if with_outputs else None,
                self._directory,
                are_missing=self._are_outputs_missing or (not with_outputs and any(outputs.values())),
                names=None if resting is None else self._names_at_rest(resting),
            )
            with _AbortableFile(self._archive, None if resting is None else self._give_way) as file:
                self._store.upload(file, keep_spare=not has_changed)
            self._has_advanced |= has_changed
            self._stored = listing
            self._stored_outputs = outputs if with_outputs else {}
            self._stored_id = checkpoint_id
        finally:
            self._archive.unlink(missing_ok=True)

    def _pack(self, listing: Listing, *, must_settle: bool) -> str:
        """Pack the directory as it is listed, and return the copy's id. Raises BusyError, OSError."""
        from raftos.launcher import archive

        snapshot = self._directory.with_suffix(".snapshot")
        try:
            try:
                # Hard links keep this state while the program replaces its files by renaming.
                shutil.copytree(self._directory, snapshot, symlinks=True, copy_function=os.link)
            finally:
                _require_unchanged(self._directory, listing)
            if must_settle:
                self._stopped.wait(SETTLE_S)
                _require_unchanged(snapshot, listing)
            header = archive.Header(
                id=os.urandom(8).hex(),
                path=self._path,
                modified_ns=snapshot.stat().st_mtime_ns,
                inputs_ns=self._inputs_ns,
                mode=snapshot.stat().st_mode,
            )
            try:
                archive.pack(snapshot, self._archive, header)
            finally:
                _require_unchanged(snapshot, listing)
            return header.id
        finally:
            _remove_snapshot(snapshot)

    def _mark(self, marker: str | None) -> None:
        try:
            self._store.mark(marker)
        except JobError as error:
            _report(f"cannot record the state of the checkpoint: {error}")


def _remove_snapshot(snapshot: Path) -> None:
    """Delete a snapshot, even if it has read-only directories, as Go's module cache does."""
    for directory, _, _ in os.walk(snapshot):
        with suppress(OSError):
            Path(directory).chmod(0o700)
    shutil.rmtree(snapshot, ignore_errors=True)


def _require_unchanged(directory: Path, listing: Listing) -> None:
    changed = {name for name, _ in listing_of(directory).items() ^ listing.items()}
    if changed:
        raise BusyError(min(changed))


def _report(problem: str) -> None:
    sys.stderr.write(f"{layout.PROGRAM}: {problem}\n")
