"""Posts one chat message when work with `notify` has failed.

The column `notice` of such a submission is `due` from its submission or retry. Once all parts of the work
have ended (`parts.py`), one command reviews it, and queues a report if it has failed. The leader composes
the message, and the command that posts it deletes the report. So neither a new leader nor a repeated command
posts it again. Below `CAUSES_SINCE`, the review itself posts the message.
"""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import CAUSES_SINCE, FAILURE_NOTICES_SINCE
from raftos.state.command import Command, Ok, Rejected, Result, described, encode_compact
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.chat.apply import ROOM_BY_NAME, apply_post
from raftos.state.domains.chat.types import Post
from raftos.state.domains.tasks import parts
from raftos.state.domains.tasks.failure_reports import DUE as DUE
from raftos.state.domains.tasks.failure_reports import FailureReport, report_of
from raftos.state.domains.tasks.lifecycle import StoredSubmission
from raftos.state.domains.tasks.notice_text import compose
from raftos.state.domains.tasks.types import Done
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

QUEUED = "queued"
"""Its report waits for the leader. Clients see `due`."""
POSTED = "posted"
NOT_NEEDED = "not needed"
NOT_POSTED = "not posted: "

NOTICES_PER_ROUND = 100
QUIET_MS = 2_000
"""How long a flow must have been idle, because its steps are submitted one at a time."""

_DUE = f"""
SELECT min(id) FROM submissions AS own INDEXED BY submissions_notices
WHERE notice = '{DUE}' AND ended_ms IS NOT NULL
    AND NOT EXISTS (SELECT 1 FROM submissions WHERE part_of = own.part_of AND ended_ms IS NULL)
    AND NOT EXISTS (SELECT 1 FROM submissions WHERE part_of = own.part_of AND ended_ms > ?)
GROUP BY ifnull(part_of, id) ORDER BY 1 LIMIT {NOTICES_PER_ROUND}
"""
_NOTICES = "SELECT notice, max(id) FROM submissions WHERE part_of = ? AND notice IS NOT NULL GROUP BY notice"
_REPORTED_STEP = f"""
SELECT 1 FROM submissions
WHERE part_of = ? AND notice IN ('{QUEUED}', '{POSTED}') AND failed > 0 AND key GLOB 'flow/*'
"""
_QUEUED = f"SELECT id, notice FROM task_notices ORDER BY id LIMIT {NOTICES_PER_ROUND}"
_SETTLE = f"UPDATE submissions SET notice = ? WHERE id = ? AND notice = '{QUEUED}'"
_SUBMITTED = "UPDATE submissions SET part_of = ?, started_ms = ?, notice = ? WHERE id = ?"
_RETRIED = f"""
UPDATE submissions SET started_ms = iif(notice IS '{DUE}', started_ms, ?),
    notice = iif(notice IS NULL, NULL, '{DUE}')
WHERE id = ? AND started_ms IS NOT NULL
"""


class Notify(Command, frozen=True, tag="tasks.notify"):
    """Report a submission's work if that has failed, unless it was reviewed or retried."""

    since: ClassVar[int] = FAILURE_NOTICES_SINCE
    internal: ClassVar[bool] = True

    submission: Annotated[int, described("Any part of the work.")]


class PostNotice(Command, frozen=True, tag="tasks.post_notice"):
    """Post the message about a queued report, unless that was done."""

    since: ClassVar[int] = CAUSES_SINCE
    internal: ClassVar[bool] = True

    id: Annotated[int, described("The report's place in the queue.")]
    revision: Annotated[int, described("The revision that queued it.")]
    text: Annotated[str, described("The message.")]


class _Notice(msgspec.Struct, frozen=True):
    """A report with its sender and room."""

    report: FailureReport
    revision: int
    submissions: list[int]
    owner: str
    origin: Origin | None
    room: str


_decode_notice = msgspec.msgpack.Decoder(_Notice).decode


def room_rejection(db: sqlite3.Connection, origin: Origin | None, room: str | None) -> Rejected | None:
    """Return why a principal cannot post in the room of `notify`; None if it can, or without a room."""
    if room is None:
        return None
    if origin and not grants_of(db, origin.principal).allows("write", "chat", room):
        return Rejected("denied", f"--notify needs the grant write {shown(f'chat:{room}')}; ask an admin")
    row = db.execute(ROOM_BY_NAME, (room,)).fetchone()
    if row is None:
        return Rejected("not_found", f"there is no room {shown(room)} to notify; use `raftos chat create`")
    _, _, _, is_archived, *_ = row
    if is_archived:
        return Rejected("conflict", f"the room {shown(room)} is archived; notify another room")
    return None


def add(db: sqlite3.Connection, kept: StoredSubmission, key: str | None, context: Context) -> None:
    """Add the submission of this command to its work, and make its notice due if that work has a room."""
    if context.level < FAILURE_NOTICES_SINCE:
        return
    part_of = parts.link(db, kept, key)
    if part_of is None and kept.spec.notify is None:
        return
    is_retry = parts.replaces_step(key)
    others = dict(db.execute(_NOTICES, (part_of,)))
    if is_retry and DUE in others:
        _review(db, others[DUE], context)
    notice = DUE if others or kept.spec.notify else None
    if DUE not in others and not is_retry and db.execute(_REPORTED_STEP, (part_of,)).fetchone():
        notice = POSTED  # A late step of a flow whose failure was reported.
    db.execute(_SUBMITTED, (part_of, context.time_ms, notice, context.revision))


def renew(db: sqlite3.Connection, submission: int, context: Context) -> None:
    """Before a retry, report a failure that the leader has not reached yet, and make the notice due again."""
    if context.level >= FAILURE_NOTICES_SINCE:
        _review(db, submission, context)
        db.execute(_RETRIED, (context.time_ms, submission))


def apply_notify(db: sqlite3.Connection, command: Notify, context: Context) -> Result:
    _review(db, command.submission, context)
    return Ok(Done([]))


def apply_post_notice(db: sqlite3.Connection, command: PostNotice, context: Context) -> Result:
    row = db.execute("SELECT notice FROM task_notices WHERE id = ?", (command.id,)).fetchone()
    notice = _decode_notice(row[0]) if row else None
    if notice and notice.revision == command.revision:  # SQLite reuses the id of a deleted row.
        db.execute("DELETE FROM task_notices WHERE id = ?", (command.id,))
        outcome = _post(db, notice, command.text, context)
        db.executemany(_SETTLE, [(outcome, each) for each in notice.submissions])
    return Ok(Done([]))


def _review(db: sqlite3.Connection, submission: int, context: Context) -> None:
    """If a submission's work has ended and its notice is due, report any failure and store the outcome."""
    ended = parts.if_ended(db, submission)
    if not any(part.notice == DUE for part in ended):
        return
    report = report_of(db, ended)
    senders = [part.kept for part in ended if part.kept.spec.notify]
    reviewed = [part.id for part in ended if part.notice is not None]
    outcome = NOT_NEEDED
    if report and senders:
        sender = senders[0]
        notice = _Notice(
            report=report,
            revision=context.revision,
            submissions=reviewed,
            owner=sender.owner,
            origin=sender.origin,
            room=sender.spec.notify or "",
        )
        outcome = _deliver(db, notice, context)
    db.executemany("UPDATE submissions SET notice = ? WHERE id = ?", [(outcome, each) for each in reviewed])


def _deliver(db: sqlite3.Connection, notice: _Notice, context: Context) -> str:
    """Queue a notice for the leader. Returns the outcome."""
    if context.level < CAUSES_SINCE:
        return _post(db, notice, compose(notice.report), context)
    db.execute("INSERT INTO task_notices (notice) VALUES (?)", (encode_compact(notice),))
    return QUEUED


def _post(db: sqlite3.Connection, notice: _Notice, text: str, context: Context) -> str:
    """Post as the submission's owner, with its current rights. Returns the outcome."""
    if notice.origin and (reason := principals.role_rejection(db, notice.origin)):
        return NOT_POSTED + reason
    if rejected := room_rejection(db, notice.origin, notice.room):
        return NOT_POSTED + rejected.message
    post = Post(notice.room, notice.owner or "raftos", text, login=notice.owner or msgspec.UNSET)
    apply_post(db, post, context)
    return POSTED


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return a command for each ended piece of work whose notice is due, and for each queued report."""
    commands: list[Command] = [Notify(submission) for (submission,) in db.execute(_DUE, (now_ms - QUIET_MS,))]
    if enabled_level(db) >= CAUSES_SINCE:
        for number, blob in db.execute(_QUEUED):
            notice = _decode_notice(blob)
            commands.append(PostNotice(number, notice.revision, compose(notice.report)))
    return commands
