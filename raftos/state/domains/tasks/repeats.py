"""Decides whether a submission with a known idempotency key repeats the earlier one.

Only what determines the result is compared, so a repeat may have other resources, limits or retries.
Stored logs depend on these rules: a change needs a feature level.
"""

from __future__ import annotations

import sqlite3

from raftos.state.command import Rejected
from raftos.state.domains.tasks.lifecycle import decode_kept
from raftos.state.domains.tasks.spec import Spec

_GENERATED = frozenset(
    {
        "RAFTOS_FLOW_AFTER",
        "RAFTOS_FLOW_REUSED",
        "RAFTOS_GIT_COMMIT",
        "RAFTOS_JOB_ORDER",
        "RAFTOS_JOB_REUSES",
        "RAFTOS_JOB_SECRET",
        "TRACEPARENT",
    }
)
"""The variables that clients add, and that can differ in a true repeat, as a group's secret does."""


def _inputs_of(spec: Spec) -> dict[str, object]:
    """Return what determines a task's result, by the words with which an error reports a difference."""
    variables = {name: value for name, value in spec.env.items() if name not in _GENERATED}
    return {
        "a different command, script or inputs": (spec.argv, spec.image),
        "different variables": variables,
        "a different directory": spec.cwd,
        "different secrets": (spec.secrets, spec.secret_files),
        "a different output folder": spec.output_to,
    }


def check_repeat(db: sqlite3.Connection, holder: int, spec: Spec) -> Rejected | None:
    """Return a conflict unless `spec` has the inputs of `holder`, the submission that has its key."""
    [(blob,)] = db.execute("SELECT kept FROM submissions WHERE id = ?", (holder,))
    stored = _inputs_of(decode_kept(blob).spec)
    for difference, given in _inputs_of(spec).items():
        if given != stored[difference]:
            return Rejected(
                "conflict",
                f"the key belongs to task {holder}, which has {difference}; "
                "nothing new was submitted, so use another key",
            )
    return None
