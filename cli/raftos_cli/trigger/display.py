"""Triggers and their runs as text. Times are shown in the trigger's zone."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from raftos_cli.common.output import Column, echo, print_table
from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
    from raftos.client.flows.plans import TriggerStep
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


def print_trigger(trigger: TriggerDetail, steps: Sequence[TriggerStep]) -> None:
    facts = {
        "name": trigger.name,
        "state": trigger.state,
        "warning": trigger.warning,
        "owner": trigger.owner,
        "when": str(trigger.source),
        "next": _time(trigger, trigger.next_ms),
        "succeeded": _time(trigger, trigger.succeeded_ms),
        "overlap": None if trigger.source.watch else trigger.overlap,
        "catch-up": trigger.source.cron and trigger.source.catch_up,
        **_work_facts(trigger, steps),
        "output to": trigger.spec.output_to,
        "notify": trigger.spec.notify,
        "image": trigger.spec.image or "",
        "variables": ", ".join([*trigger.env, *trigger.spec.secrets]),
        "runs": f"{trigger.fired} submitted, {trigger.queued} queued, {trigger.skipped} skipped",
    }
    for label, text in facts.items():
        if text:
            echo(f"{label:<10} {one_line(text)}")
    if _is_flow(steps):
        echo("")
        _print_steps(steps)
    if trigger.runs:
        echo("")
        rows = [
            [run.task, _time(trigger, run.time_ms), run.cause, run.state, run.reason] for run in trigger.runs
        ]
        print_table([*map(Column, ("TASK", "DUE", "CAUSE", "STATE")), Column("REASON", wraps=True)], rows)


def _is_flow(steps: Sequence[TriggerStep]) -> bool:
    return any(step.name for step in steps)


def _work_facts(trigger: TriggerDetail, steps: Sequence[TriggerStep]) -> dict[str, str | None]:
    """Return what each run executes. The steps of a flow have a table of their own."""
    if not steps or _is_flow(steps):
        return {"command": shlex.join(trigger.command or trigger.spec.argv)}
    [array] = steps
    return {
        "command": shlex.join(array.command),
        "each file": array.each_file,
        "inputs": " ".join(array.inputs),
        "update": "only the items that are out of date" if array.update else None,
    }


def _print_steps(steps: Sequence[TriggerStep]) -> None:
    rows = [
        [
            step.name,
            " ".join(step.after) or None,
            shlex.join(step.command),
            step.each_file,
            " ".join(step.inputs) or None,
            step.output_to,
        ]
        for step in steps
    ]
    print_table([*map(Column, ("STEP", "AFTER", "COMMAND", "EACH FILE", "INPUTS", "OUTPUT TO"))], rows)
