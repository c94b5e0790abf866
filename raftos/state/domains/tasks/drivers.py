"""Lets the steps that a flow's driver submits run under the same uid as the earlier steps of their run.

Work that a task submits otherwise gets its owner's delegated uid. A driver runs only raftos's own code, which
verifies the run that its command names, and its credential is readable only under the uid that it passes on.
The steps keep every other limit of a task credential.
`check_spec` admits the role only with a driver's command.
"""

from __future__ import annotations

import sqlite3

from raftos.state.domains.access import Origin
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept
from raftos.state.domains.tasks.spec import Spec, job_of
from raftos.state.domains.tasks.types import Submit


def inherits_uid(db: sqlite3.Connection, command: Submit, origin: Origin) -> bool:
    """Whether a driver submits a step, or the next driver, of a run that has its owner's own uid."""
    kind, _, task = origin.delegate.partition(":")
    if kind != "task" or not (driver := _load(db, task)) or not (run := run_of(driver.spec)):
        return False
    if not (command.key or "").startswith(f"flow/{run}") and run_of(command.spec) != run:
        return False
    earlier = [found for each in (*driver.after, *command.after) if (found := _load(db, each))]
    return bool(earlier) and all(
        each.inherits_uid or (each.origin and each.origin.role_limit is None) for each in (driver, *earlier)
    )


def run_of(spec: Spec) -> str | None:
    """Return the id of the flow run that a spec drives; None if it is not a flow's driver."""
    job = job_of(spec)
    # A variable such as PATH would let the driver's command run other code.
    return job.run if job and job.role == "flow_driver" and not spec.env else None


def _load(db: sqlite3.Connection, task: str) -> StoredSubmission | None:
    """Return the submission of the task with this name, or None."""
    row = db.execute("SELECT kept FROM submissions WHERE id = ?", (task.partition(".")[0],)).fetchone()
    return decode_kept(row[0]) if row else None
