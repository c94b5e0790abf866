"""Decides whether a submission is confined to isolated nodes.

All work is, except an admin's own. There is one more exception: if every node is a member that is not
isolated, the run of an admin's trigger may submit its steps. That run has only raftos's own code, and already
has a member's uid. An agent ends the exception, because any attempt of the run could give it the credential.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from msgspec.structs import replace

from raftos.levels import UNISOLATED_STEPS_SINCE
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.agents.domain import has_only_unisolated_members
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept
from raftos.state.domains.tasks.parts import is_trigger_driver
from raftos.state.domains.tasks.spec import NUMBER_BITS, RUNNING, Spec, task_of

_RUNNING_ON_MEMBER = f"""
SELECT submissions.id, kept, part_of FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE tasks.id = ? AND state = {RUNNING}
    AND node IN (SELECT name FROM agents WHERE id IN (SELECT id FROM members))
"""
_OTHER_PARTS = """
SELECT kept FROM submissions WHERE id IN (SELECT id FROM submissions WHERE part_of = ?) AND id != ?
ORDER BY id DESC
"""


class Confined(NamedTuple):
    spec: Spec
    is_exempt: bool = False
    """A task has submitted it, and yet it needs no isolated node."""


def with_isolation(db: sqlite3.Connection, spec: Spec, origin: Origin | None) -> Spec:
    """Return the spec, restricted to isolated nodes unless it is an admin's own."""
    if origin is None or not principals.needs_isolation(db, origin):
        return spec
    return replace(spec, where={**spec.where, ISOLATED: "yes"})


def confine(db: sqlite3.Connection, spec: Spec, origin: Origin, context: Context) -> Confined:
    """Like `with_isolation`, with the exception for the steps of an admin's trigger."""
    if context.level >= UNISOLATED_STEPS_SINCE and is_exempt(db, origin, context.time_ms):
        return Confined(spec, is_exempt=True)
    return Confined(with_isolation(db, spec, origin))


def is_exempt(db: sqlite3.Connection, origin: Origin, now_ms: int | None = None) -> bool:
    """Whether this is the run of an admin's trigger, and the exception holds. Apply must pass its time."""
    kind, _, task = origin.delegate.partition(":")
    row = db.execute(_RUNNING_ON_MEMBER, (task_of(task),)).fetchone() if kind == "task" else None
    if row is None:
        return False
    number, blob, part_of = row
    driver = decode_kept(blob)
    if not (is_trigger_driver(driver) and driver.origin and driver.origin.principal == origin.principal):
        return False
    if principals.needs_isolation(db, driver.origin) or not has_only_unisolated_members(db, now_ms):
        return False
    # A run continues its earlier steps, which an agent may have submitted if they were confined.
    parts = (decode_kept(each) for (each,) in db.execute(_OTHER_PARTS, (part_of, number)))
    own = (each for each in parts if each.origin and each.origin.delegate == origin.delegate)
    latest = next(own, None)
    return latest is None or latest.is_exempt


def needs_isolated_node(db: sqlite3.Connection, kept: StoredSubmission) -> bool:
    """Whether a submission without the label needs an isolated node now, because its owner is no admin."""
    if kept.origin is None or kept.spec.where.get(ISOLATED) == "yes":
        return False
    origin = replace(kept.origin, delegate="", role_limit=None) if kept.is_exempt else kept.origin
    return principals.needs_isolation(db, origin)
