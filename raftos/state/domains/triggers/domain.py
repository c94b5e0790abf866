"""The invariants of triggers, and `DOMAIN`. The tables are in `state/migrations/level4.py`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import TRIGGERS_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.triggers import apply, queries, records, steps, types
from raftos.state.domains.triggers.types import MAX_TRIGGERS, TRIGGERS
from raftos.state.tally import ROW_BYTES, Tally

_BYTES = """
SELECT (SELECT total(?1 + length(spec)) FROM trigger_specs)
    + (SELECT total(?1 + length(occurrence)) FROM trigger_queue)
"""


def kept_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the triggers' specs and queues add to the state size."""
    return int(db.execute(_BYTES, (ROW_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each mismatch between the triggers and their count, specs or queues."""
    triggers = records.load_all(db)
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (TRIGGERS,))
    if tallied != len(triggers):
        yield f"{tallied} triggers are counted, and {len(triggers)} exist"
    if {(each.name,) for each in triggers} != set(db.execute("SELECT name FROM trigger_specs")):
        yield "the triggers and their specs do not match"
    queues = dict(db.execute("SELECT name, count(*) FROM trigger_queue GROUP BY name"))
    if queues != {each.name: each.queued for each in triggers if each.queued}:
        yield "the triggers and their queues do not match"


DOMAIN = Domain(
    name="triggers",
    since=TRIGGERS_SINCE,
    commands={
        types.PutTrigger: apply.apply_put,
        types.PauseTrigger: apply.apply_pause,
        types.ResumeTrigger: apply.apply_pause,
        types.FireTrigger: apply.apply_fire,
        types.ChownTrigger: apply.apply_chown,
        types.RemoveTrigger: apply.apply_remove,
        steps.Advance: steps.apply_advance,
        steps.Review: steps.apply_review,
        steps.Checkpoint: steps.apply_checkpoint,
    },
    queries={types.ListTriggers: queries.list_triggers, types.ShowTrigger: queries.show_trigger},
    answers={
        **types.ANSWERS,
        steps.Advance: types.TriggerChange,
        steps.Review: types.TriggerChange,
        steps.Checkpoint: steps.Checkpointed,
    },
    events=(types.TriggerChanged,),
    tallies={TRIGGERS: Tally(MAX_TRIGGERS, TRIGGERS_SINCE)},
    kept_bytes=kept_bytes,
    grows=dict.fromkeys((types.PutTrigger, types.FireTrigger, steps.Advance), lambda _: True),
    on_restore=records.skip_occurrences,
    check_restorable=records.load_all,
    check=check,
)
