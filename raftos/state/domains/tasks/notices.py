"""Posts one chat message when work with `notify` has failed.

The column `notice` of such a submission is `due` from its submission or retry. Once all parts of the work
have ended (`parts.py`), one command posts the message and replaces `due` with the outcome. So neither a new
leader nor a repeated command posts it again.
"""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import FAILURE_NOTICES_SINCE
from raftos.state.command import Command, Ok, Rejected, Result, described
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.chat.apply import ROOM_BY_NAME, apply_post
from raftos.state.domains.chat.types import Post
from raftos.state.domains.tasks import parts
from raftos.state.domains.tasks.lifecycle import StoredSubmission
from raftos.state.domains.tasks.notice_text import DUE, message
from raftos.state.domains.tasks.types import Done
from raftos.state.limits import shown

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
SELECT 1 FROM submissions WHERE part_of = ? AND notice = '{POSTED}' AND failed > 0 AND key GLOB 'flow/*'
"""
_SUBMITTED = "UPDATE submissions SET part_of = ?, started_ms = ?, notice = ? WHERE id = ?"
_RETRIED = f"""
UPDATE submissions SET started_ms = iif(notice IS '{DUE}', started_ms, ?),
    notice = iif(notice IS NULL, NULL, '{DUE}')
WHERE id = ? AND started_ms IS NOT NULL
"""


class Notify(Command, frozen=True, tag="tasks.notify"):
    """Post the message about a submission's work if that has failed, unless it was reviewed or retried."""

    since: ClassVar[int] = FAILURE_NOTICES_SINCE
    internal: ClassVar[bool] = True

    submission: Annotated[int, described("Any part of the work.")]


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


def _review(db: sqlite3.Connection, submission: int, context: Context) -> None:
    """If a submission's work has ended and its notice is due, post any message and store the outcome."""
    ended = parts.if_ended(db, submission)
    if not any(part.notice == DUE for part in ended):
        return
    text = message(db, ended)
    senders = [part.kept for part in ended if part.kept.spec.notify]
    outcome = _post(db, senders[0], text, context) if text and senders else NOT_NEEDED
    rows = [(outcome, part.id) for part in ended if part.notice is not None]
    db.executemany("UPDATE submissions SET notice = ? WHERE id = ?", rows)


def _post(db: sqlite3.Connection, kept: StoredSubmission, text: str, context: Context) -> str:
    """Post as the submission's owner, with its current rights. Returns the outcome."""
    if kept.origin and (reason := principals.role_rejection(db, kept.origin)):
        return NOT_POSTED + reason
    if rejected := room_rejection(db, kept.origin, kept.spec.notify):
        return NOT_POSTED + rejected.message
    post = Post(kept.spec.notify or "", kept.owner or "raftos", text, login=kept.owner or msgspec.UNSET)
    apply_post(db, post, context)
    return POSTED


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return a command for each ended piece of work whose notice is due."""
    return [Notify(submission) for (submission,) in db.execute(_DUE, (now_ms - QUIET_MS,))]
