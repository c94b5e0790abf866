"""Applies a batch of log entries inside the open SQLite transaction.

For each request of an entry, in order:

1. its id is looked up in the deduplication table: it is invalid, a retry (which gets the first result), or
   new;
2. a new command is checked against its access condition, its domain's limits and the space quota, then
   applied by its domain;
3. its result and its events are stored, in one row per log entry.

Savepoints cost throughput and are rarely needed, so a batch is first applied without them. If domain code
raises, the machine rolls the batch back and applies it again `guarded`, with a savepoint around each command:
the command that raises becomes `Failed`, and all others are applied.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Sequence
from hashlib import blake2b
from traceback import format_exception
from typing import Any
from zlib import crc32

import msgspec
import structlog

from raftos.errors import InvalidInput
from raftos.levels import ERROR_CODES_SINCE, FIRST_LEVEL, LOCK_KEYS_SINCE
from raftos.state import access_conditions, clock, events, recovery
from raftos.state.command import (
    ENTRY_VERSION,
    REQUEST_ID_BYTES,
    Command,
    Failed,
    LoggedRequest,
    Ok,
    Rejected,
    decode_result,
    encode_result,
)
from raftos.state.compat import first_release, level2
from raftos.state.compat.messages import released_text
from raftos.state.dedup import DedupTable, join_results
from raftos.state.domain import Apply, Context, Domain, decoder_of
from raftos.state.events import EventBatch
from raftos.state.row_buffer import RowBuffer
from raftos.state.storage import CannotApply, is_local_error
from raftos.state.tally import CLUSTER_LEVEL, STATE_BYTES, Tallies

HASH_BYTES = 16
"""The size of the state hash. Members compare their hashes, so all versions must use the same."""
STAMP_INDEXES = 64
"""Every member records its state hash at multiples of this log index, for comparison under load."""
STAMPS = 64
"""The number of recorded state hashes that a member retains in memory."""
MAX_TIME_MS = 2**47
"""The maximum cluster time of an entry; it fits the 48-bit timestamp of a request id."""

_OK_PREFIX = b"\x81\xa2ok"
"""The MessagePack that precedes the value in `{"ok": value}`."""
_ID_CONFLICT = encode_result(
    Rejected("conflict", "this request id was used for another command; send this one under an id of its own")
)
_NO_SPACE = encode_result(
    Rejected(
        "no_space",
        "the state is full, so nothing more is stored; delete something, or raise the quota `state.bytes`",
    )
)
_encode = msgspec.msgpack.Encoder().encode
_decode_entry = msgspec.msgpack.Decoder(tuple[int, int, int, list[LoggedRequest]]).decode
_log = structlog.get_logger(__name__)

Stamp = tuple[int, bytes]
"""A log index, and the hash of the state after the entry at that index was applied."""


class Position(msgspec.Struct, frozen=True):
    """The progress of the state machine; saved in the same transaction as the entries that it covers."""

    applied_index: int
    time_ms: int
    revision: int
    horizon_ms: int
    state_hash: bytes


class CommandTable:
    """The decoder and the apply functions for the commands of all domains."""

    def __init__(self, domains: Sequence[Domain]) -> None:
        self.apply: dict[type, Apply] = {}
        self.grows: dict[type, Callable[[Any], bool]] = {}
        for domain in domains:
            self.apply.update(domain.commands)
            self.grows.update(domain.grows)
        self.buffered = {apply: shortcut for domain in domains for apply, shortcut in domain.buffered.items()}
        self.decode: Callable[[msgspec.Raw], Any] = decoder_of(self.apply).decode
        self.first_release_apply = {**self.apply, **first_release.APPLY}


class ApplyBatch:
    """Applies the log entries of one call of `Machine.apply`; `begin` prepares it for each call."""

    def __init__(
        self,
        db: sqlite3.Connection,
        commands: CommandTable,
        dedup: DedupTable,
        tallies: Tallies,
        noted: list[int],
        rows: RowBuffer,
    ) -> None:
        self._db = db
        self._commands = commands
        self._apply = commands.apply
        self._precheck: Callable[[Command, int], Rejected | None] | None = None
        """Extra validation for log entries written by an older release, so that replay rejects the same
        commands as that release did.
        """
        self._grows = commands.grows
        self._decode = commands.decode
        self._dedup = dedup
        self._tallies = tallies
        self._rows = rows
        self._context = Context(db, noted, tallies, 0, 0)

    def begin(self, start: Position, *, guarded: bool, with_contents: bool, may_block: bool) -> None:
        """Start a batch. With `guarded`, each command runs in a savepoint, and buffers no writes."""
        self._is_guarded = guarded
        self.has_only_puts = True
        """Whether every command so far was a buffered write of a key, without a TTL."""
        self._buffered = {} if guarded else self._commands.buffered
        context = self._context
        context.time_ms = start.time_ms
        context.revision = start.revision + 1
        context.events = []
        context.contents = [] if with_contents else None
        context.noted.clear()
        context.may_block = may_block
        context.bulk_rows = 0
        self._index = start.applied_index
        self._hash = start.state_hash
        self.event_batches: list[EventBatch] = []
        """The events to send to watchers once this batch of log entries has been applied."""
        self.stamps: list[Stamp] = []
        """The `(log index, state hash)` pairs to record once this batch of log entries has been applied."""
        self.faults = 0

    def position(self) -> Position:
        """Return the progress of the state machine after the entries that were applied so far."""
        context = self._context
        return Position(
            self._index, context.time_ms, context.revision - 1, self._dedup.horizon_ms, self._hash
        )

    def entry(self, index: int, payload: bytes) -> list[bytes]:
        """Apply the next log entry, at `index`; return one encoded result for each request."""
        self._index = index
        encoded_results: list[bytes] = []
        if payload:
            encoded_results = self._apply_payload(payload)
        else:
            self._update_hash(b"", encoded_results, b"")
        time_ms = self._context.time_ms
        revision = self._context.revision - 1
        self._dedup.sweep(index, time_ms)
        if index % events.SWEEP_INDEXES == 0:
            events.sweep(self._db, self._rows, time_ms, revision, self._context.counts)
        if index % STAMP_INDEXES == 0:
            self.stamps.append((index, self._hash))
        return encoded_results

    def _apply_payload(self, payload: bytes) -> list[bytes]:
        """Apply a non-empty entry's requests, store their events, and return their results."""
        context = self._context
        context.result_bytes = 0
        context.bulk_deleted = 0
        time_ms, wall_ms, requests = _parse_entry(self._index, payload)
        if not time_ms or context.counts.get(recovery.RESTORED):
            self._rows.flush(self._db)
            self._rows.clear()
            self.has_only_puts = False
            recovery.apply_recovery(self._db, context, time_ms, wall_ms)
        if payload[0] == first_release.ENTRY_MARK:
            self._apply = self._commands.first_release_apply
            self._precheck = first_release.precheck
        else:
            self._apply = self._commands.apply
            self._precheck = level2.precheck if context.level < LOCK_KEYS_SINCE else None
        if time_ms > context.time_ms:
            clock.note(self._db, context.counts, time_ms, wall_ms)
        time_ms = max(time_ms, context.time_ms)  # Cluster time never goes back.
        context.time_ms = time_ms
        encoded_results, ids = self._execute_requests(requests)
        body = events.encode_events(context.events)
        context.events.clear()
        if body is not events.EMPTY:
            contents = tuple(context.contents or ())
            batch = EventBatch(context.revision - 1, time_ms, body, context.wall_of(time_ms), contents)
            events.append(self._rows, batch)
            self.event_batches.append(batch)
            if context.contents:
                context.contents.clear()
        self._rows.note_output(self._db, len(body) + sum(map(len, encoded_results)))
        self._update_hash(ids, encoded_results, body)
        return encoded_results

    def _execute_requests(self, requests: list[LoggedRequest]) -> tuple[list[bytes], bytes]:
        """Execute a log entry's requests. Returns every result, and the ids and checksums of non-retries."""
        time_ms = self._context.time_ms
        known = self._dedup.known
        execute = self._execute_guarded if self._is_guarded else self._execute
        decode = self._decode
        lowest, highest = self._dedup.window(time_ms)
        encoded_results: list[bytes] = []
        new_checksums: dict[bytes, int] = {}
        results: dict[bytes, bytes] = {}
        # Changes within this entry do not count, so that a batch does not outdate itself.
        changes = access_conditions.access_changes(self._context.counts)
        for request in requests:
            request_id = request.id
            body = request.body
            is_timely = lowest <= request_id <= highest or self._dedup.check_id(request_id, time_ms) is None
            is_new = request_id not in known and request_id not in new_checksums
            if is_timely and is_new and len(request_id) == REQUEST_ID_BYTES:
                if request.condition and not access_conditions.holds(request.condition, self._db, changes):
                    encoded_results.append(access_conditions.OUTDATED)
                    continue
                try:
                    command = decode(body)
                except msgspec.MsgspecError as error:
                    raise _unreadable(self._index, str(error)) from error
                new_checksums[request_id] = crc32(body)
                result = execute(command)
                results[request_id] = result
            else:
                result = self._result_without_executing(request_id, body, new_checksums, results)
            encoded_results.append(result)
        ids = self._dedup.store(self._index, time_ms, new_checksums, [*results.values()])
        return encoded_results, ids

    def _result_without_executing(
        self,
        request_id: bytes,
        body: msgspec.Raw,
        new_checksums: dict[bytes, int],
        results: dict[bytes, bytes],
    ) -> bytes:
        """Return the rejection of an invalid request id, or the stored result of a retried request."""
        if request_id in new_checksums:
            checksum = new_checksums[request_id]
            result = results[request_id]
        else:
            rejected = self._dedup.check_id(request_id, self._context.time_ms)
            if rejected:
                return encode_result(rejected)
            checksum, result = self._dedup.lookup(request_id)
        return result if crc32(body) == checksum else _ID_CONFLICT

    def _execute(self, command: Command) -> bytes:
        """Apply one command without a savepoint; a bug in its domain raises and leaves partial writes."""
        kind = type(command)
        context = self._context
        db = self._db
        if self._precheck is not None:
            rejected = self._precheck(command, context.level)
            if rejected:
                return self._reject(rejected)
        try:
            command.validate()
        except InvalidInput as error:
            return self._reject(Rejected(error.code, error.args[0]))
        if kind.since > FIRST_LEVEL and kind.since > context.counts[CLUSTER_LEVEL]:
            return encode_result(_not_enabled(kind))
        if context.counts[STATE_BYTES] >= context.most[STATE_BYTES] and self._command_grows(command):
            return _NO_SPACE
        apply = self._apply[kind]
        shortcut = self._buffered.get(apply)
        ok = shortcut(self._rows, command, context) if shortcut else None
        if ok:
            context.revision += 1
            is_put_without_ttl = getattr(command, "ttl_ms", 0) is None
            if not is_put_without_ttl:
                self.has_only_puts = False
            return _OK_PREFIX + _encode(ok.value)
        self.has_only_puts = False
        if self._rows.known:
            self._rows.flush(db)
            self._rows.clear()
        changes_before = db.total_changes
        result = apply(db, command, context)
        if type(result) is Ok:
            context.count_rows(db.total_changes - changes_before)
            encoded = _OK_PREFIX + _encode(result.value)
            context.revision += 1
            return encoded
        if not isinstance(result, Rejected):
            raise TypeError(f"an apply function returned {type(result).__name__}")
        has_emitted = context.events and context.events[-1][0] == context.revision
        if db.total_changes != changes_before or has_emitted:
            raise RuntimeError("an apply function wrote before it refused")
        return self._reject(result)

    def _reject(self, rejected: Rejected) -> bytes:
        """Encode a rejection.

        Below the feature level ERROR_CODES_SINCE, the state hash includes the error message. The wording of
        older releases is used there, so that members of all versions compute the same hash.
        """
        if self._context.counts[CLUSTER_LEVEL] < ERROR_CODES_SINCE:
            rejected = Rejected(rejected.code, released_text(rejected.message))
        return encode_result(rejected)

    def _command_grows(self, command: Command) -> bool:
        grows = self._grows.get(type(command))
        return grows is not None and grows(command)

    def _execute_guarded(self, command: Command) -> bytes:
        """Apply one command in a savepoint; a bug in its domain makes it `Failed`."""
        context = self._context
        events_before = len(context.events)
        revision = context.revision
        tallies = self._tallies.copy()
        self._rows.flush(self._db)  # Otherwise a rollback to the savepoint would lose earlier commands' rows.
        self._db.execute("SAVEPOINT command")
        try:
            answer = self._execute(command)
            _encode(context.events[events_before:])  # An event that cannot be encoded fails its command.
        except Exception as error:  # A bug in the command's code; disk and lock errors are re-raised.
            if isinstance(error, CannotApply) or is_local_error(error):
                raise
            self._db.execute("ROLLBACK TO command")
            del context.events[events_before:]
            if context.contents:
                del context.contents[events_before:]
            context.revision = revision
            context.noted.clear()
            self._tallies.restore(tallies)
            answer = self._fault(command, error)
        self._db.execute("RELEASE command")
        return answer

    def _fault(self, command: Command, error: Exception) -> bytes:
        """Log a bug in a command's apply function, and return the encoded `Failed` result."""
        self.faults += 1
        tag = type(command).__struct_config__.tag
        # Log the traceback as text: a traceback renderer might print local variables, and so user data.
        trace = "".join(format_exception(error))
        _log.error("fault: a command was rolled back", command=tag, log_index=self._index, traceback=trace)
        # A command's error message is replicated, so it must not contain anything that differs between
        # members.
        return encode_result(
            Failed(
                f"{tag} met a bug in raftos ({type(error).__name__}); it changed nothing, the log says more"
            )
        )

    def _update_hash(self, ids: bytes, encoded_results: list[bytes], body: bytes) -> None:
        """Add an entry to the state hash.

        Request ids and checksums stand in for the commands, because hashing those whole is 6 % slower.
        """
        context = self._context
        if context.counts[CLUSTER_LEVEL] >= ERROR_CODES_SINCE:
            encoded_results = [
                each if each.startswith(_OK_PREFIX) else _error_code(each) for each in encoded_results
            ]
        head = struct.pack(">QQQQ", self._index, context.time_ms, context.revision, len(ids))
        parts = (self._hash, head, ids, join_results(encoded_results), body)
        self._hash = blake2b(b"".join(parts), digest_size=HASH_BYTES).digest()


def _error_code(answer: bytes) -> bytes:
    """Return the encoded code of a failed result, which the state hash covers instead of its message."""
    result = decode_result(answer)
    return _encode(result.code if isinstance(result, Rejected) else "fault")


def _not_enabled(kind: type[Command]) -> Rejected:
    """Return the rejection of a command whose feature level is not enabled yet."""
    return Rejected(
        "not_enabled",
        f"{kind.__struct_config__.tag} can be used once every member knows level {kind.since}; upgrade all "
        "of them, `raftos status` says which are behind",
    )


def _parse_entry(index: int, payload: bytes) -> tuple[int, int, list[LoggedRequest]]:
    """Decode a log entry into its cluster time, wall-clock time and requests. Raises CannotApply."""
    try:
        if payload[0] == first_release.ENTRY_MARK:
            version, time_ms, requests = first_release.decode_entry(payload)
            wall_ms = time_ms
        else:
            version, time_ms, wall_ms, requests = _decode_entry(payload)
    except msgspec.MsgspecError as error:
        raise _unreadable(index, str(error)) from error
    if version != ENTRY_VERSION:
        raise _unreadable(index, f"it has version {version}, this member supports {ENTRY_VERSION}")
    if not 0 <= time_ms <= MAX_TIME_MS:
        raise _unreadable(index, f"its time is {time_ms}")
    return time_ms, wall_ms, requests


def _unreadable(index: int, reason: str) -> CannotApply:
    """Return the error for a log entry that this version cannot decode."""
    return CannotApply(
        f"log entry {index} cannot be read: {reason}; start this member with the leader's version"
    )
