"""The invariants of triggers, and `DOMAIN`. The tables are in `state/format12.py`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import TRIGGERS_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.triggers import apply, queries, records, steps, vocabulary
from raftos.state.domains.triggers.vocabulary import MAX_TRIGGERS, TRIGGERS
from raftos.state.tally import ROW_BYTES, Tally

_BYTES = """
SELECT (SELECT total(?1 + length(spec)) FROM trigger_specs)
    + (SELECT total(?1 + length(occurrence)) FROM trigger_queue)
"""


def kept_bytes(db: sqlite3.Connection) -> int:
    return int(db.execute(_BYTES, (ROW_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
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
    schema="",
    since=TRIGGERS_SINCE,
    commands={
        vocabulary.PutTrigger: apply.apply_put,
        vocabulary.PauseTrigger: apply.apply_pause,
        vocabulary.ResumeTrigger: apply.apply_pause,
        vocabulary.FireTrigger: apply.apply_fire,
        vocabulary.RemoveTrigger: apply.apply_remove,
        steps.Advance: steps.apply_advance,
        steps.Checkpoint: steps.apply_checkpoint,
    },
    queries={vocabulary.ListTriggers: queries.list_triggers, vocabulary.ShowTrigger: queries.show_trigger},
    answers={
        **vocabulary.ANSWERS,
        steps.Advance: vocabulary.TriggerChange,
        steps.Checkpoint: steps.Checkpointed,
    },
    events=(vocabulary.TriggerChanged,),
    tallies={TRIGGERS: Tally(MAX_TRIGGERS, TRIGGERS_SINCE)},
    kept_bytes=kept_bytes,
    grows=dict.fromkeys((vocabulary.PutTrigger, vocabulary.FireTrigger, steps.Advance), lambda _: True),
    check=check,
)
