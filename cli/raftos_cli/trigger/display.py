"""Triggers and their runs as text. Times are shown in the trigger's zone."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from raftos_cli.common.output import Column, echo, print_table
from raftos_cli.common.sanitizer import one_line
from raftos_cli.task.display import without_launcher

if TYPE_CHECKING:
    from raftos.state.domains.triggers import Trigger, TriggerDetail


def _time(trigger: Trigger, time_ms: int | None) -> str | None:
    """Format a time in the trigger's zone."""
    from raftos.common.cron import zone_of

    if time_ms is None:
        return None
    return f"{datetime.fromtimestamp(time_ms // 1000, zone_of(trigger.source.zone)):%Y-%m-%d %H:%M:%S %Z}"


def print_triggers(triggers: Sequence[Trigger]) -> None:
    rows = []
    for each in triggers:
        last = [_time(each, each.last.time_ms), each.last.state] if each.last else [None, None]
        state = "failing" if each.failing and each.state == "active" else each.state
        rows.append([each.name, state, str(each.source), _time(each, each.next_ms), *last])
    print_table([*map(Column, ("NAME", "STATE", "WHEN", "NEXT", "LAST", "RESULT"))], rows)


def print_trigger(trigger: TriggerDetail) -> None:
    facts = {
        "name": trigger.name,
        "state": trigger.state,
        "warning": trigger.warning,
        "owner": trigger.owner,
        "when": str(trigger.source),
        "next": _time(trigger, trigger.next_ms),
        "succeeded": _time(trigger, trigger.succeeded_ms),
        "overlap": trigger.overlap,
        "catch-up": trigger.source.cron and trigger.source.catch_up,
        "command": without_launcher(shlex.join(trigger.spec.argv)),
        "image": trigger.spec.image or "",
        "variables": ", ".join([*trigger.env, *trigger.spec.secrets]),
        "runs": f"{trigger.fired} submitted, {trigger.queued} queued, {trigger.skipped} skipped",
    }
    for label, text in facts.items():
        if text:
            echo(f"{label:<10} {one_line(text)}")
    if trigger.runs:
        echo("")
        rows = [
            [run.task, _time(trigger, run.time_ms), run.cause, run.state, run.reason] for run in trigger.runs
        ]
        print_table([*map(Column, ("TASK", "DUE", "CAUSE", "STATE")), Column("REASON", wraps=True)], rows)
