"""Safeguards that a run can disable, to prove that the simulation's checks notice their absence.

Consensus has its own switches, `Rules`, in the production code. The safeguards in `Care` are disabled from
outside: a simulated watcher, stream or client misbehaves, a function is replaced, or a replica's request for
a step is ignored. Numbers refer to PySyncObj findings (`repairs.py`).

| without               | the injected bug                                                                |
|-----------------------|---------------------------------------------------------------------------------|
| `whole_revisions`     | a watcher resumes after half a revision as if it had received all of it         |
| `one_step_handover`   | a stream goes live only some time after its last page                           |
| `notices_dropped`     | a stream does not check whether the requested events were compacted             |
| `checks_position`     | a member that lags behind its watcher resends events                            |
| `confirms_first`      | a member serves a watcher without a read barrier                                |
| `bookmarks_last`      | a bookmark overtakes the events before it                                       |
| `agreed_first`        | a member sends events of uncommitted entries                                    |
| `tells_alike`         | the events of a command differ between members                                  |
| `proposes_due`        | no leader proposes due commands: nothing expires, no room is trimmed            |
| `same_request_id`     | a client retries under a new request id                                         |
| `expects_absence`     | a lock is acquired without checking that it is free                             |
| `fences_writes`       | a lock holder writes without its fencing token                                  |
| `expires_late`        | a TTL expires early                                                             |
| `numbers_densely`     | a room skips a sequence number                                                  |
| `numbers_in_order`    | a post swaps sequence numbers with an earlier one                               |
| `keeps_the_newest`    | retention deletes one message too many                                          |
| `tables_alike`        | a domain's tables differ between members                                        |
| `syncs_ask`           | an inline fsync never schedules a step                                          |
| `answers_ask`         | an acknowledgement never schedules a step                                       |
| `checks_journal`      | the journal does not verify the checksums of record bodies                      |
| `notices_failed_sync` | a member continues after a failed fsync                                         |
| `syncs_at_start`      | a member assumes that what it reads at startup is durable                       |
| `keeps_time`          | a restarted member trusts its wall clock instead of the last timestamp          |
| `lets_lead`           | members campaign against a healthy leader                                       |
| `whole_snapshots`     | a snapshot in transit advances the commit index (15)                            |
| `keeps_tail`          | installing a snapshot discards the entries after it (17)                        |
| `trusts_journal`      | startup discards the journal's entries after the newest snapshot (16)           |
| `loads_snapshots`     | a snapshot counts as installed although its state is not (10)                   |
| `syncs_snapshots`     | the log is trimmed before its snapshot is durable (25)                          |
| `derives_members`     | after a restart the initial members vote, whatever the log says (22)            |
| `snapshots_as_agreed` | a snapshot carries an uncommitted configuration (23)                            |
| `learners_apart`      | learners count towards the quorum (24)                                          |
| `tells_synced`        | a sole voter reports entries as committed before its fsync (27)                 |
"""

from __future__ import annotations

import itertools
import sqlite3
from dataclasses import dataclass, replace

from raftos.consensus.journal import Journal
from raftos.consensus.journal.records import END, Head, split_body
from raftos.state.command import Command, Ok, Result
from raftos.state.domain import Apply, Context, Domain, Due
from raftos.state.domains import chat, kv
from raftos.state.domains.chat import apply as chat_apply
from raftos.state.domains.kv import apply as kv_apply
from raftos.state.domains.table import DOMAINS
from raftos.state.events import EventBatch, encode_events
from raftos.state.machine import Machine

EARLY_MS = 400


@dataclass(frozen=True)
class Care:
    """One switch per safeguard. All are on, unless a run tests that a check notices one's absence."""

    whole_revisions: bool = True
    one_step_handover: bool = True
    notices_dropped: bool = True
    checks_position: bool = True
    confirms_first: bool = True
    bookmarks_last: bool = True
    agreed_first: bool = True
    tells_alike: bool = True
    proposes_due: bool = True
    same_request_id: bool = True
    expects_absence: bool = True
    fences_writes: bool = True
    expires_late: bool = True
    numbers_densely: bool = True
    numbers_in_order: bool = True
    keeps_the_newest: bool = True
    tables_alike: bool = True
    syncs_ask: bool = True
    answers_ask: bool = True
    checks_journal: bool = True
    notices_failed_sync: bool = True
    syncs_at_start: bool = True
    keeps_time: bool = True
    lets_lead: bool = True
    whole_snapshots: bool = True
    keeps_tail: bool = True
    trusts_journal: bool = True
    loads_snapshots: bool = True
    syncs_snapshots: bool = True
    derives_members: bool = True
    snapshots_as_agreed: bool = True
    learners_apart: bool = True
    tells_synced: bool = True


def uncommitted_events(journal: Journal, machine: Machine) -> list[EventBatch]:
    """The events that a faulty member would send for its next, uncommitted entry."""
    if journal.last_index <= machine.applied_index:
        return []
    revision = machine.revision + 1
    event = kv.KeyWritten("key0", 1)
    return [EventBatch(revision, machine.time_ms, encode_events([(revision, event)]), 0)]


def domains_with(care: Care) -> tuple[Domain, ...]:
    """The production domains, with a bug injected for each disabled safeguard."""
    careless = {kind: apply for name, kind, apply in _FAULTY_APPLY if not getattr(care, name)}
    domains = [
        replace(domain, commands={kind: careless.get(kind, apply) for kind, apply in domain.commands.items()})
        for domain in DOMAINS
    ]
    if not care.expires_late:
        domains = [replace(each, due=_early(each.due)) if each.due else each for each in domains]
    return tuple(domains)


def unchecked_body(head: Head, body: bytes) -> tuple[bytes, bytes] | None:
    """A replacement for the journal's `split_body` that accepts any terminated record without a checksum."""
    return (body[: head.length], END) if body.endswith(END) else split_body(head, body)


_applied = itertools.count()
"""A counter whose values differ between members, to inject nondeterminism."""


def _put_with_divergent_event(db: sqlite3.Connection, command: kv.Put, context: Context) -> Result:
    result = kv_apply.apply_put(db, command, context)
    if isinstance(result, Ok):
        context.events[-1] = (context.revision, kv.KeyWritten(command.key, next(_applied)))
    return result


def _expire_early(db: sqlite3.Connection, command: kv.Expire, context: Context) -> Result:
    context.time_ms += EARLY_MS
    result = kv_apply.apply_expire(db, command, context)
    context.time_ms -= EARLY_MS
    return result


def _early(due: Due) -> Due:
    return lambda db, now_ms: due(db, now_ms + EARLY_MS)


def _post_with_a_gap(db: sqlite3.Connection, command: chat.Post, context: Context) -> Result:
    result = chat_apply.apply_post(db, command, context)
    if isinstance(result, Ok) and context.revision % 5 == 0:
        db.execute("UPDATE chat_rooms SET last = last + 1 WHERE room = ?", (command.room,))
    return result


def _post_before_the_last(db: sqlite3.Connection, command: chat.Post, context: Context) -> Result:
    result = chat_apply.apply_post(db, command, context)
    if not isinstance(result, Ok) or result.value.sequence == 1 or context.revision % 5:
        return result
    sequence = result.value.sequence
    (room,) = db.execute("SELECT number FROM chat_rooms WHERE room = ?", (command.room,)).fetchone()
    for new, old in ((0, sequence - 1), (sequence - 1, sequence), (sequence, 0)):
        db.execute("UPDATE chat_messages SET sequence = ? WHERE (room, sequence) = (?, ?)", (new, room, old))
    return Ok(chat.Posted(command.room, sequence - 1, context.revision))


def _trim_one_more(db: sqlite3.Connection, command: chat.Trim, context: Context) -> Result:
    full = "SELECT 1 FROM chat_rooms WHERE room = ? AND last - trimmed > keep_messages"
    if not db.execute(full, (command.room,)).fetchone():
        return chat_apply.apply_trim(db, command, context)
    keep = "UPDATE chat_rooms SET keep_messages = keep_messages + ? WHERE room = ?"
    db.execute(keep, (-1, command.room))
    result = chat_apply.apply_trim(db, chat.Trim(command.room, command.before_sequence + 1), context)
    db.execute(keep, (1, command.room))
    return result


def _post_with_divergent_row(db: sqlite3.Connection, command: chat.Post, context: Context) -> Result:
    result = chat_apply.apply_post(db, command, context)
    if isinstance(result, Ok):
        db.execute("UPDATE chat_rooms SET posted_ms = ? WHERE room = ?", (next(_applied), command.room))
    return result


_FAULTY_APPLY: tuple[tuple[str, type[Command], Apply], ...] = (
    ("tells_alike", kv.Put, _put_with_divergent_event),
    ("expires_late", kv.Expire, _expire_early),
    ("numbers_densely", chat.Post, _post_with_a_gap),
    ("numbers_in_order", chat.Post, _post_before_the_last),
    ("keeps_the_newest", chat.Trim, _trim_one_more),
    ("tables_alike", chat.Post, _post_with_divergent_row),
)
