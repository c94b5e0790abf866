"""Groups the submissions that a user sees as one piece of work: a flow, or the run of a trigger.

From `FAILURE_NOTICES_SINCE`, they share the column `part_of`. The parts of a flow are its steps and its
drivers. A trigger's run that submits a flow or an array is a further part of that. All have one principal.
`started_ms` is when a part was submitted, or retried after its end.
"""

from __future__ import annotations

import sqlite3
from typing import Literal, NamedTuple

from raftos.state.domains.tasks import job_commands
from raftos.state.domains.tasks.drivers import run_of
from raftos.state.domains.tasks.job_types import STEP_KEY
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept

_COLUMNS = "id, key, kept, count, failed, cancelled, ending, started_ms, ended_ms, notice"
_UNFINISHED = "SELECT 1 FROM submissions WHERE part_of = ? AND ended_ms IS NULL"
_RETRIED_SINCE = "SELECT 1 FROM submissions WHERE part_of = ? AND id != ? AND started_ms >= ?"

Role = Literal["work", "flow driver", "trigger driver"]


class Part(NamedTuple):
    """A submission, with its row's counts."""

    id: int
    key: str | None
    kept: StoredSubmission
    total: int
    failed: int
    cancelled: int
    ending: int
    started_ms: int
    ended_ms: int | None
    notice: str | None

    @property
    def role(self) -> Role:
        if is_trigger_driver(self.kept):
            return "trigger driver"
        return "flow driver" if run_of(self.kept.spec) else "work"

    @property
    def step(self) -> str | None:
        """Its name, if it is the step of a flow."""
        job = self.kept.spec.job
        if job and job.role == "step":
            return job.step
        found = STEP_KEY.match(self.key or "")
        return found["step"] if found else None

    @property
    def flow(self) -> str | None:
        """The id of the flow's run, if it is a step or a driver of one."""
        return _flow_of(self.kept, self.key)


def is_trigger_driver(kept: StoredSubmission) -> bool:
    """Whether it is a trigger's run that only submits and follows other work."""
    spec = kept.spec
    if "RAFTOS_TRIGGER_NAME" not in spec.env:
        return False
    return spec.job.role == "trigger_driver" if spec.job else job_commands.drives_trigger(spec.argv)


def _flow_of(kept: StoredSubmission, key: str | None) -> str | None:
    job = kept.spec.job
    if job and job.role == "step":
        return job.run
    if found := STEP_KEY.match(key or ""):
        return found["run"]
    return run_of(kept.spec)


def is_step(key: str | None) -> bool:
    """Whether a key is that of a flow's step."""
    return STEP_KEY.match(key or "") is not None


def replaces_step(key: str | None) -> bool:
    """Whether a key is that of a step that `flow retry` submits again."""
    found = STEP_KEY.match(key or "")
    return found is not None and found["generation"] != "0"


def link(db: sqlite3.Connection, kept: StoredSubmission, key: str | None) -> str | None:
    """Return the `part_of` of a new submission, and give it to the trigger's run that submits it too."""
    flow = _flow_of(kept, key)
    part_of = f"flow/{kept.origin.number if kept.origin else 0}/{flow}" if flow else None
    kind, _, task = (kept.origin.delegate if kept.origin else "").partition(":")
    if kind != "task":
        return part_of
    parent = task.partition(".")[0]
    row = db.execute("SELECT kept FROM submissions WHERE id = ?", (parent,)).fetchone()
    if row is None or not is_trigger_driver(decode_kept(row[0])):
        return part_of
    part_of = part_of or f"run/{parent}"
    db.execute("UPDATE submissions SET part_of = ? WHERE id = ?", (part_of, parent))
    return part_of


def part_of(db: sqlite3.Connection, submission: int) -> str | None:
    row = db.execute("SELECT part_of FROM submissions WHERE id = ?", (submission,)).fetchone()
    return row[0] if row else None


def if_ended(db: sqlite3.Connection, submission: int) -> list[Part]:
    """Return all parts of a submission's work, oldest first; none unless all have ended."""
    whole = part_of(db, submission)
    if whole is None:
        condition = "id = ? AND ended_ms IS NOT NULL"
    elif db.execute(_UNFINISHED, (whole,)).fetchone():
        return []
    else:
        condition = "part_of = ?"
    query = f"SELECT {_COLUMNS} FROM submissions WHERE {condition} ORDER BY id"
    rows = db.execute(query, (whole or submission,))
    return [Part(number, key, decode_kept(blob), *rest) for number, key, blob, *rest in rows]


def current(parts: list[Part]) -> list[Part]:
    """Return the parts that do the work, without drivers and without those that a later one has replaced."""
    return list({part.step: part for part in parts if part.role == "work"}.values())


def repaired_ms(db: sqlite3.Connection, run: int, ended_ms: int) -> int | None:
    """Return when the flow or array of a trigger's run succeeded, if it was retried after that run ended."""
    whole = part_of(db, run)
    if whole is None or not db.execute(_RETRIED_SINCE, (whole, run, ended_ms)).fetchone():
        return None
    work = current(if_ended(db, run))
    if not work or any(part.failed or part.cancelled or part.ending for part in work):
        return None
    return max(part.ended_ms or 0 for part in work)
