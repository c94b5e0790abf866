"""The arguments with which a step is submitted, once its items and the tasks before it are known."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from typing import Any

import msgspec

from raftos.client.flows.records import PASSED_PREFIX, PlannedStep, RunRecord, StepRecord
from raftos.client.jobs.submission import typed, with_group_secret
from raftos.client.tasks.template import compile_command
from raftos.errors import Conflict, InvalidInput
from raftos.launcher.layout import AFTER_VARIABLE, REUSED_VARIABLE
from raftos.state.domains.tasks.spec import check_argument_size


def items_from(result: object, planned: PlannedStep) -> list[str]:
    """Return the items in the result of an earlier step. Raises InvalidInput."""
    try:
        items = [*map(str, msgspec.convert(result, list[str | int]))]
        for item in items:
            check_argument_size(item)
        compile_command(planned.template, items, quote="always")
    except (msgspec.ValidationError, InvalidInput) as error:
        raise InvalidInput(
            f"step {planned.name}: the result of {planned.source} must be a list of strings or whole numbers "
            f"({error}); correct the step, and use `raftos flow run --reuse`"
        ) from error
    return items


def passed_values(planned: PlannedStep) -> dict[str, str]:
    """Return the variables that a trigger's task passes on. Raises Conflict in any other process."""
    try:
        return {name: os.environ[PASSED_PREFIX + name] for name in planned.passed_variables}
    except KeyError:
        raise Conflict(
            "only the trigger's own task has the values of its --env; "
            "run `raftos task retry` for that task, or `raftos trigger fire`"
        ) from None


def step_arguments(
    record: RunRecord, step: StepRecord, planned: PlannedStep, items: Sequence[str], expired: Collection[str]
) -> dict[str, Any]:
    """Return the arguments of `tasks.submit` for a step, with its key, dependencies and items."""
    earlier = [record.steps[at] for at in step.after]
    key = record.key_of(step)
    arguments = with_group_secret(planned.arguments)
    sources = {each.name: [each.task, each.count, *filter(None, [each.reused])] for each in earlier}
    arguments["env"] |= {
        AFTER_VARIABLE: msgspec.json.encode(sources).decode(),
        "TRACEPARENT": f"00-{record.trace_id}-{record.span_id(key)}-01",
    }
    arguments["env"] |= passed_values(planned)
    if planned.is_plain_job:
        del arguments["env"][AFTER_VARIABLE]
    if step.reused:
        arguments["env"][REUSED_VARIABLE] = step.reused
    if items:
        arguments["items"] = items
    after = [each.task for each in earlier if each.task and each.task not in expired]
    return typed(
        {**arguments, "key": key, "after": after},
        role="step",
        run=record.id,
        step=step.name,
        each_file=planned.each_file,
        script_sha256=planned.script_sha256,
        recipe=planned.recipe,
        batch=planned.batch,
    )
