"""Stores `$RAFTOS_CHECKPOINT` while a program runs and when it ends, and restores it for the next attempt.

By default, it is stored only at rest, or if `ending.py` allows. A crash-safe program's is stored in any state
that it has had, and a digest tells whether it has changed.

Outputs that resume are copied after the checkpoint, so they may be ahead of it but never behind.
Changed outputs alone cause a copy too, which keeps the spare and gives way to that of a changed checkpoint.
`archive` is imported late, because tarfile would slow the start of every job.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from io import FileIO
from pathlib import Path
from urllib.parse import quote

from raftos.launcher import descendants, layout
from raftos.launcher.api import JobError
from raftos.launcher.ending import SETTLE_S, Ending
from raftos.launcher.files import Listing, listing_of
from raftos.launcher.live_copy import copied_snapshot
from raftos.launcher.open_files import open_for_writing
from raftos.launcher.snapshot import BusyError, Snapshot, held_snapshot, require_equal, scan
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
EMPTIED = "the checkpoint is empty, so the next attempt gets the previous one"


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
    def __init__(
        self, store: TaskStore, directory: Path, output: Path, *, resumes_outputs: bool, is_crash_safe: bool
    ) -> None:
        self._store = store
        self._directory = directory
        self._output = output
        self.resumes_outputs = resumes_outputs
        self._is_crash_safe = is_crash_safe
        self._archive = directory.with_suffix(".tar")
        self._stored: Listing = {}
        self._stored_digest = b""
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
    def is_in_use(self) -> bool:
        """Whether there may be anything to store."""
        has_emptied = self._is_crash_safe and self._stored
        return self._has_started and bool(has_emptied or listing_of(self._directory))

    @property
    def id_with_outputs(self) -> str | None:
        """The id of the stored checkpoint, if that has the outputs as they are now."""
        if self._stored_outputs and self._stored_outputs == listing_of(self._output):
            return self._stored_id or None
        return None

    def store_last(self, *, omit_outputs: bool = False) -> bool:
        """After `stop`, store what the program has left, if the rule allows. Returns whether it is stored."""
        if not self.is_in_use:
            if self._stored:
                _report(f"warning: {EMPTIED}; {layout.CRASH_SAFE_HINT}")
            elif self._has_started and self.resumes_outputs and listing_of(self._output):
                _report(f"warning: {NEEDS_CHECKPOINT}")
            return True
        with suppress(OSError):  # A program may empty the directory by deleting it.
            self._directory.mkdir()
        with_outputs = self.resumes_outputs and not omit_outputs
        has_changed = self._has_changed()
        has_new_outputs = with_outputs and self._stored_outputs != listing_of(self._output)
        problem = self._doubt(are_outputs_alone=has_new_outputs and not (has_changed or self._has_advanced))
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

    def _doubt(self, *, are_outputs_alone: bool) -> str:
        """Return why the last copy may have a half-written file, or nothing if it is to be stored."""
        if self._is_crash_safe:
            return ""
        doubt = self.ending.doubt()
        if are_outputs_alone and not self.ending.are_outputs_whole():
            doubt = "the job was killed, and may have been writing them; handle the stop signal, and exit"
        return doubt and f"{doubt}; {layout.CRASH_SAFE_HINT}"

    def _has_changed(self) -> bool:
        """Whether the directory differs from the stored checkpoint."""
        if listing_of(self._directory) != self._stored:
            return True
        try:
            return self._is_crash_safe and self._digest(scan(self._directory)) != self._stored_digest
        except OSError:  # It is changing, or the copy will report the error.
            return True

    def _digest(self, snapshot: Snapshot) -> bytes:
        return snapshot.digest() if self._is_crash_safe and snapshot.stats else b""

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
        if self._is_crash_safe:
            self._stored_digest = self._digest(scan(self._directory))
        self._stored_outputs = listing_of(self._output)
        self._stored_id = header.id
        if self._stored_outputs:
            self._store.delete_resumed_outputs(header.id)
        if self._stored and header.path != self._path:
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
                require_equal(listing_of(self._directory), self._stored)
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
            began_s = time.monotonic()
            try:
                with self._lock:
                    if not self._is_ending() and self._has_changed():
                        self._copy(is_periodic=True, with_outputs=self.resumes_outputs)
                break
            except BusyError as busy:
                if not has_warned and time.monotonic() >= warn_s:
                    has_warned = True
                    if self._is_crash_safe:
                        _report(f"warning: {layout.TOO_BUSY_FILE.format(busy.name)}")
                    else:
                        _report(f"warning: {layout.BUSY_FILE.format(busy.name)}; {layout.CRASH_SAFE_HINT}")
                    name = quote(os.fsencode(busy.name), safe="")[:MAX_MARKER_CHARACTERS]
                    self._mark(f"{layout.BUSY_MARKER}/{name}")
            wasted_s = time.monotonic() - began_s - self._settle_s
            self._stopped.wait(max(SETTLE_S, wasted_s))
        if has_warned and not self._is_ending():
            self._store.delete_marker(layout.BUSY_MARKER)

    @property
    def _settle_s(self) -> float:
        """How long a changed directory must rest before a periodic copy."""
        return 0.0 if self._is_crash_safe else SETTLE_S

    def _is_ending(self) -> bool:
        return self.ending.has_begun or self._stopped.is_set()

    def _copy(self, *, is_periodic: bool, with_outputs: bool, resting: Listing | None = None) -> None:
        """Pack and upload the directory, if it is in use. Raises BusyError, JobError, OSError.

        `resting` lists the outputs for a periodic copy that they alone have caused.
        """
        from raftos.launcher import archive

        listing = listing_of(self._directory) if resting is None else self._stored
        if not (listing or self._is_crash_safe):
            return
        try:
            with self._snapshot(listing, is_periodic=is_periodic) as snapshot:
                listing = snapshot.listing()
                digest = self._digest(snapshot)
                has_changed = (listing, digest) != (self._stored, self._stored_digest)
                if has_changed and resting is not None:  # Those outputs may be behind it.
                    return
                checkpoint_id = self._pack(snapshot, is_periodic=is_periodic, has_changed=has_changed)
            if is_periodic and self._is_ending():  # After a kill, a half-written file no longer changes.
                return
            outputs = listing_of(self._output) if resting is None else resting
            if listing:  # With an empty checkpoint, the job starts from scratch.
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
            self._stored_digest = digest
            self._stored_outputs = outputs if with_outputs and listing else {}
            self._stored_id = checkpoint_id
        finally:
            self._archive.unlink(missing_ok=True)

    def _snapshot(self, listing: Listing, *, is_periodic: bool) -> AbstractContextManager[Snapshot]:
        if self._is_crash_safe and is_periodic:
            return copied_snapshot(self._directory, self._is_ending)
        return held_snapshot(self._directory, listing)

    def _pack(self, snapshot: Snapshot, *, is_periodic: bool, has_changed: bool) -> str:
        """Pack a snapshot, and return the copy's id. Raises BusyError, OSError."""
        from raftos.launcher import archive

        if is_periodic and has_changed:
            self._stopped.wait(self._settle_s)
            snapshot.require_unchanged()
        header = archive.Header(
            id=os.urandom(8).hex(),
            path=self._path,
            modified_ns=snapshot.top.st_mtime_ns,
            inputs_ns=self._inputs_ns,
            mode=snapshot.top.st_mode,
        )
        try:
            archive.pack(snapshot, self._archive, header)
        finally:
            snapshot.require_unchanged()
        return header.id

    def _mark(self, marker: str | None) -> None:
        try:
            self._store.mark(marker)
        except JobError as error:
            _report(f"cannot record the state of the checkpoint: {error}")


def _report(problem: str) -> None:
    sys.stderr.write(f"{layout.PROGRAM}: {problem}\n")
