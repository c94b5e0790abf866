"""The replicated state machine: log entries in, results out, everything kept in SQLite.

The same entries give the same tables, the same results and the same `state_hash` on every member,
whether they are applied one by one or many at once, and wherever the process was restarted.

A transaction holds whole entries with their position, revision and hash (`writer.py`). By default each call
of `apply` commits. With `write_behind` the transaction stays open until `save`, so there are two positions:
`applied_index`, which `local_reader` sees, and `saved_index`, which other connections see and a restart
resumes from. The journal has every entry in between.

What can go wrong, and what becomes of it:

| what                                   | becomes                                                    |
|----------------------------------------|------------------------------------------------------------|
| the domain refuses                     | `Rejected`: nothing written, nothing emitted               |
| domain code raises (a bug)             | `Failed`: that one command rolled back, `faults` counts it |
| disk full, I/O error, corruption, lock | `CannotApply`: nothing of the call happened; try it again  |
| an entry this version cannot read      | `CannotApply`: upgrade this member                         |

A snapshot begins with `copy_to` and ends with `replace`, on this member or on another: there everything in
memory is read anew from the new file. `sync` says what of the log is needed no more after a crash.
"""

from __future__ import annotations

import sqlite3
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from raftos.common.durable import sync_folder
from raftos.state import clock, dedup, events, snapshot, storage, tally
from raftos.state.apply_batch import STAMPS, CommandTable, Stamp
from raftos.state.command import Command
from raftos.state.db_files import Place, beside, current_file, put_in_place, remove
from raftos.state.domain import Domain, upgrades_of
from raftos.state.domains.table import DOMAINS
from raftos.state.events import EventBatch
from raftos.state.reader import LocalReader, Reader
from raftos.state.snapshot import Copied
from raftos.state.space import DiskSpace, SpaceMeter, file_bytes
from raftos.state.storage import CannotApply, StateIncomplete
from raftos.state.view import LongReads, StateView, Viewed
from raftos.state.writer import StateWriter

__all__ = ["CannotApply", "Copied", "Machine", "Reader", "StateIncomplete"]

Seen = TypeVar("Seen")


class Machine:
    """The state of one member, in the directory `path`. Readers may live on other threads.

    Raises StartupError for the state of another cluster, of a newer format or of a level to come, for damage,
    and when the directory cannot be used; StateIncomplete where a snapshot can mend it. `max_requests` has to
    be equal on all members; tests make it small.
    """

    def __init__(
        self,
        path: Path,
        *,
        cluster_id: str = "",
        domains: Sequence[Domain] = DOMAINS,
        max_requests: int = dedup.MAX_REQUESTS,
    ) -> None:
        self._cluster_id = cluster_id
        self._domains = domains
        self._max_requests = max_requests
        self._commands = CommandTable(domains)
        self._schema = "".join(
            (
                tally.SCHEMA,
                clock.SCHEMA,
                events.SCHEMA,
                dedup.SCHEMA,
                *(domain.schema for domain in domains),
            )
        )
        self._upgrades = upgrades_of(domains)
        self._copy_lock = threading.Lock()
        self._long_reads = LongReads()
        self._view_request: tuple[int, Callable[[Viewed], None]] | None = None
        self._carried: list[list[bytes]] = []
        """Results of the entries before a view, while those after it in the same call cannot be applied."""
        self.pause_reason: str | None = None
        """While it is set, `apply` raises CannotApply with it."""
        self._lock_wanted = threading.Event()
        self._synced_folder_of: Path | None = None
        self._sync_trouble = ""
        self._disk_lock = threading.Lock()
        """A sync beside another one that fails could succeed without what that one lost."""
        self._listeners: list[Callable[[Sequence[EventBatch]], None]] = []
        self._replaced_listeners: list[Callable[[], None]] = []
        self.tells_contents = False
        """Whether listeners are given what events are about, too: as long as somebody wants to know."""
        self.write_behind = False
        """Whether `apply` leaves the commit to `save`, which the owner then calls regularly."""
        self.faults = 0
        """Commands that ended `Failed` since this process opened the state; above 0 health is red."""
        self._db = storage.open_state(path, cluster_id, self._schema, self._upgrades)
        self._place = Place(path, current_file(path))
        self.space = SpaceMeter(self._place)
        try:
            self._load(self._place.path)
        except BaseException:  # Whatever it is, nobody else can close what this one has opened.
            self._db.close()
            raise

    def _load(self, path: Path) -> None:
        """Read into memory what is kept there, from the file that is open. Raises StartupError."""
        with storage.startup_sentences(path):
            declared = {name: each for domain in self._domains for name, each in domain.tallies.items()}
            self._writer = StateWriter(
                self._db, self._commands, declared, self._max_requests, self._note_error
            )
            self._stamps = deque([(self.applied_index, self.state_hash)], STAMPS)

    @property
    def folder(self) -> Path:
        """Where the state is kept, and files may be put that shall take its place."""
        return self._place.folder

    @property
    def applied_index(self) -> int:
        """The log index of the last entry applied; 0 before the first."""
        return self._writer.applied.applied_index

    @property
    def saved_index(self) -> int:
        """The log index of the last entry that is committed to the file."""
        return self._writer.saved.applied_index

    @property
    def is_save_urgent(self) -> bool:
        """Whether a checkpoint waits for the open transaction's lock."""
        return self._lock_wanted.is_set()

    @property
    def is_save_failing(self) -> bool:
        """Whether applied entries could not be committed. Each retry applies them again."""
        return self._writer.has_failed and self.saved_index < self.applied_index

    @property
    def time_ms(self) -> int:
        """Cluster time of the last applied entry; 0 before the first."""
        return self._writer.applied.time_ms

    @property
    def ahead_ms(self) -> int:
        """How far wall clocks are ahead of cluster time, as of the last applied entry (`state/clock.py`)."""
        return self.tallies[tally.CLOCK_AHEAD]

    @property
    def revision(self) -> int:
        """How many commands have succeeded."""
        return self._writer.applied.revision

    @property
    def state_hash(self) -> bytes:
        """A rolling hash over index, payload, results and events of every entry up to `applied_index`."""
        return self._writer.applied.state_hash

    @property
    def tallies(self) -> Mapping[str, int]:
        """What is counted (`state/tally.py`), as of the last applied entry."""
        return self._writer.tallies.values

    @property
    def limits(self) -> Mapping[str, int]:
        """How high each tally may be."""
        return self._writer.tallies.most

    @property
    def level(self) -> int:
        """The feature level (`raftos/levels.py`) that is enabled; 0 until the first member registers."""
        return self.tallies[tally.CLUSTER_LEVEL]

    @property
    def stamps(self) -> Sequence[Stamp]:
        """Indexes with the `state_hash` there: that of this start, and the last of those all members note."""
        return tuple(self._stamps)

    @property
    def known_damage(self) -> str | None:
        """The corruption that a read, write or copy has met, if any."""
        return self._place.damage

    @property
    def is_wal_oversized(self) -> bool:
        path = self._place.path
        return file_bytes(beside(path, "-wal")) > storage.wal_limit_bytes(path)

    def measure_space(self) -> DiskSpace:
        """Call it where `apply` is called. Raises OSError, sqlite3.Error."""
        return self.space.measure(self._db)

    def grows(self, command: Command) -> bool:
        """Whether a command stores something, and so is rejected when space runs out."""
        grows = self._commands.grows.get(type(command))
        return grows is not None and grows(command)

    def has_result(self, request_id: bytes) -> bool:
        """Whether a request was applied recently, so that a retry only returns its result."""
        return request_id in self._writer.requests

    def on_events(self, listener: Callable[[Sequence[EventBatch]], None]) -> None:
        """Call `listener(told)` with the events of each turn, right after it was applied."""
        self._listeners.append(listener)

    def on_replaced(self, listener: Callable[[], None]) -> None:
        """Call `listener()` when another state took the place of this one: what lies between was not told."""
        self._replaced_listeners.append(listener)

    def apply(self, entries: Sequence[tuple[int, bytes]]) -> list[list[bytes]]:
        """Apply entries of consecutive indexes, the first being `applied_index + 1`.

        Returns, for each entry, one encoded result for each of its requests. Raises CannotApply when
        this member cannot: then the same call may be made again, also with further entries.
        """
        if self.pause_reason:
            raise CannotApply(self.pause_reason)
        if self._view_request is None and not self._carried:
            return self._apply(entries)
        if self._view_request is not None:
            head = [each for each in entries[len(self._carried) :] if each[0] <= self._view_request[0]]
            self._carried += self._apply(head)
            self._serve_view_request()
        results = self._carried + self._apply(entries[len(self._carried) :])
        self._carried = []
        return results

    def request_view(self, index: int, receive: Callable[[Viewed], None]) -> bool:
        """Call `receive` once exactly `index` is applied; it closes the view. False if that is past.

        It replaces an earlier request. Call it where `apply` is called.
        """
        if index < self.applied_index:
            return False
        self._view_request = index, receive
        self._serve_view_request()
        return True

    def _serve_view_request(self) -> None:
        if self._view_request is not None and self._view_request[0] == self.applied_index:
            (_, receive), self._view_request = self._view_request, None
            try:
                self.save()
                view = StateView(self._place.path, self._long_reads)
            except (CannotApply, sqlite3.Error) as error:
                receive(error)
            else:
                receive(view)

    def _apply(self, entries: Sequence[tuple[int, bytes]]) -> list[list[bytes]]:
        for at, (index, _) in enumerate(entries, self.applied_index + 1):
            if index != at:
                raise ValueError(f"entry {index} was handed over where {at} was due")
        if not entries:
            return []
        try:
            results, told = self._take_turn(entries, guarded=False)
        except CannotApply:
            raise
        except Exception:  # noqa: BLE001 - A bug in domain code, whatever it raises; the guarded turn logs it.
            results, told = self._take_turn(entries, guarded=True)
        # Not within the turn: it is applied, and what a listener raises must not have it taken again.
        for listener in self._listeners if told else ():
            listener(told)
        return results

    def _take_turn(
        self, entries: Sequence[tuple[int, bytes]], *, guarded: bool
    ) -> tuple[list[list[bytes]], Sequence[EventBatch]]:
        may_defer = self.write_behind and not self.is_save_urgent
        batch, results = self._writer.apply(
            entries, guarded=guarded, with_contents=self.tells_contents, may_defer=may_defer
        )
        self._stamps.extend(batch.stamps)
        self.faults += batch.faults
        return results, batch.told

    def save(self) -> None:
        """Commit what is applied. Call it where `apply` is called. Raises CannotApply, and may be retried."""
        self._writer.save()

    def try_save(self) -> str | None:
        """`save`, returning why it failed instead of raising."""
        try:
            self.save()
        except CannotApply as error:
            return str(error)
        return None

    def reader(self) -> Reader:
        """Another connection, which sees what is saved; the caller closes it."""
        return Reader(self._place, self._domains)

    def local_reader(self) -> Reader:
        """A reader that also sees unsaved entries. Use it only where `apply` is called."""
        return LocalReader(self._place, self._domains, self._connection)

    def _connection(self) -> sqlite3.Connection:
        return self._writer.connection()

    def checkpoint(self) -> None:
        """Move the write-ahead log into the database file; call it on a thread. Raises CannotApply."""
        with self._disk_lock:
            path = self._place.path
            # What the log lacks on the disk must not be moved: a power cut would leave half of it.
            self._refuse_unsynced()
            try:
                storage.checkpoint(
                    path, in_full=not self._long_reads.count, before_locking=self._lock_wanted.set
                )
            except (sqlite3.Error, OSError) as error:
                if path != self._place.path:
                    return  # Replaced meanwhile: there is nothing to move in the old one.
                self._note_error(error)
                raise CannotApply(f"cannot write the state to disk: {error}; free some space") from error
            finally:
                self._lock_wanted.clear()

    def copy_to(self, path: Path) -> Copied:
        """Copy the state as of one moment into the file `path`; call it on a thread, while others apply.

        Where the copy stands is what it says itself. Raises CannotApply, and leaves no file, when the disk
        does not take it. One copy is made at a time; `path` has to be on no other's way, `COPY_NAME` in the
        folder of the state is removed when that is opened.
        """
        with self._copy_lock, self._long_reads.running():
            return self._copy(path)

    def _copy(self, path: Path) -> Copied:
        while True:
            source = self._place.path
            try:
                return snapshot.copy_state(source, path)
            except (sqlite3.Error, OSError) as error:
                # Replaced meanwhile: then the old file is gone, and the new one is copied.
                if source != self._place.path:
                    continue
                if storage.is_damage(error):
                    self._place.note_damage(source, error)
                    raise CannotApply(f"cannot copy the state, which is damaged: {error}") from error
                raise CannotApply(f"cannot copy the state: {error}; free some space") from error

    def sync(self) -> int:
        """Make durable what is saved; up to which log index it is. Call it on a thread.

        Raises CannotApply. After a failed sync it does so for ever, as `checkpoint` does: see `sync_trouble`.
        """
        with self._disk_lock:
            while True:
                self._refuse_unsynced()
                path, index = self._place.path, self.saved_index
                try:
                    storage.sync_log(path)
                    if self._synced_folder_of != path:
                        sync_folder(path.parent)
                        sync_folder(path.parent.parent)
                        self._synced_folder_of = path
                except OSError as error:
                    if self._place.path == path:
                        self._note_lost_sync(error)
                        raise CannotApply(f"cannot sync the state: {error}; check the disk") from error
                else:
                    if self._place.path == path:
                        return index

    @property
    def sync_trouble(self) -> str:
        """Why the process has to end: a sync failed, whoever asked for it. Else empty.

        What the disk lost looks written from then on, and later syncs succeed without it: this process never
        again knows what of the state is durable.
        """
        return self._sync_trouble

    def _note_error(self, error: BaseException) -> None:
        if storage.is_damage(error):
            self._place.note_damage(self._place.path, error)
        self._note_lost_sync(error)

    def _note_lost_sync(self, error: BaseException) -> None:
        if storage.is_lost_sync(error):
            self._sync_trouble = f"cannot sync the state: {error}; check the disk and start again"

    def _refuse_unsynced(self) -> None:
        if self._sync_trouble:
            raise CannotApply(self._sync_trouble)

    def replace(self, incoming: Path) -> None:
        """Go on from the state in `incoming`, a closed and synced file in this folder (`restore_file`).

        Durable when it returns; wherever it is interrupted, the folder holds the old state or the new one.
        Call it where `apply` is called. Readers go over by themselves. Nobody is told of the events between
        the two, only that there may be some (`on_replaced`).

        Raises StartupError and changes nothing for another cluster, for a format or a level that this version
        does not know, and for a position that is not newer. Any error after that, which may be a StartupError
        too, leaves the machine closed: the process has to end, and opens one of the two states when it starts
        again.
        """
        self._switch_to(incoming, snapshot.refuse_unfit(incoming, self._cluster_id, self.applied_index))
        self._view_request, self._carried = None, []
        for listener in self._replaced_listeners:
            listener()

    def replace_by_copy(self, copy: Path) -> None:
        """Continue in a synced copy of the applied state. Fails as `replace` does; see `sync_trouble`."""
        stamps, found = self._stamps, snapshot.refuse_unfit(copy, self._cluster_id, self.applied_index - 1)
        try:
            self._switch_to(copy, found)
        except Exception as error:
            self._sync_trouble = f"cannot switch to the compacted state: {error}; start this member again"
            raise
        self._stamps = stamps

    def _switch_to(self, incoming: Path, found: Copied) -> None:
        old, old_path = self._db, self._place.path
        try:
            self._writer.discard()
            path = put_in_place(self._place.folder, incoming)
            self._db = storage.open_file(path, self._cluster_id, self._schema, self._upgrades, found.format)
            self._load(path)
        except BaseException:  # Whatever it is: nobody goes on with a state that may be either.
            old.close()
            self._db.close()
            raise
        self._place.path = path
        old.close()
        with suppress(OSError):  # Opening the state removes what is left.
            remove(old_path)

    def tables(self) -> list[str]:
        """What `damage` can be asked about; call both on a thread."""
        return self._look(storage.tables)

    def damage(self, table: str) -> str | None:
        """One sentence when a table is damaged on the disk. Raises sqlite3.Error where it cannot look."""
        return self._look(lambda path: storage.damage(path, table))

    def _look(self, look: Callable[[Path], Seen]) -> Seen:
        """What is seen in the file of the state, not in one that was replaced meanwhile and lost its log."""
        while True:
            path = self._place.path
            try:
                with self._long_reads.running():
                    seen = look(path)
            except sqlite3.Error:
                if path == self._place.path:
                    raise
            else:
                if path == self._place.path:
                    return seen

    def check(self) -> None:
        """Raise AssertionError with one sentence for each invariant that does not hold."""
        self.save()
        wrong = [*self._writer.requests.check(), *events.check(self._db, self.revision)]
        domains = [domain for domain in self._domains if domain.since <= tally.enabled_level(self._db)]
        for domain in domains:
            wrong += [f"{domain.name}: {sentence}" for sentence in domain.check(self._db)]
        kept_bytes = sum(domain.kept_bytes(self._db) for domain in domains if domain.kept_bytes)
        if kept_bytes != self.tallies[tally.STATE_BYTES]:
            wrong.append(f"{self.tallies[tally.STATE_BYTES]} bytes are counted, {kept_bytes} are kept")
        if wrong:
            raise AssertionError("; ".join(wrong))

    def close(self) -> None:
        """Close the file, without saving."""
        if self._sync_trouble:
            storage.close_unmoved(self._db)
        else:
            self._db.close()
