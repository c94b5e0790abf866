"""`task submit --wait`: print a submission's output, name its failures, and choose the exit code.

A single task exits as its command did. As with `env` and `timeout`, 124 is the time limit, 126 and 127 a
command that could not be run, and 125 a failure of raftos: the task never ran, was lost or cancelled, or its
output or result is incomplete. An array exits 1 if any of its tasks did not succeed.
"""

from __future__ import annotations

import re
import sys
import time

import msgspec

from raftos.client import Client
from raftos.errors import RaftosError, Unavailable
from raftos.state.domains.tasks import waits
from raftos.state.domains.tasks.spec import RESULT_DROPPED
from raftos.state.domains.tasks.types import TaskDetail
from raftos_cli.common.base import Invocation
from raftos_cli.common.streams import FAILED
from raftos_cli.task.display import outcome_line, state_text
from raftos_cli.task.printer import AttemptFilter, Printer

EXPLAINED_EXIT_CODES = {None, 124, 125, 126, 127, 137}
PROGRESS_S = 3.0


def wait_and_print(run: Invocation, client: Client, id: str, *, may_retry: bool) -> int:
    """Follow a submission to its end, and return the exit code."""
    printer = Printer(run)
    reasons: set[str] = set()
    progress_s = time.monotonic()
    try:
        is_array = bool(client.tasks.show(id).states)
        with (
            printer.document() as fields,
            AttemptFilter.open(printer, hold=is_array or may_retry) as attempts,
        ):
            for event in client.tasks.collect(id):
                attempts.feed(event)
                if isinstance(event, TaskDetail):
                    _report(run, event, reasons, is_array=is_array)
                    if is_array and sys.stderr.isatty() and time.monotonic() > progress_s + PROGRESS_S:
                        progress_s = time.monotonic()
                        run.output.say(f"{id}: {state_text(client.tasks.show(id))}")
                    if event.state == "succeeded" and (event.reason or "").startswith(RESULT_DROPPED):
                        printer.fail(outcome_line(event))
            done = client.tasks.wait(id)
            fields.update(msgspec.to_builtins(done))
    except Unavailable:
        run.output.warn(f"{id} was submitted and may still run; check it with `raftos task show {id}`.")
        raise
    code = _array_code(run, done) if is_array else _task_code(run, done)
    return code or (0 if printer.is_complete else FAILED)


def _report(run: Invocation, task: TaskDetail, reasons: set[str], *, is_array: bool) -> None:
    """Print why a task waits, that a task of an array has failed, or what became of its outputs."""
    if task.waits_for and not (
        task.state == "running" and waits.kind_of(task.waits_for) is waits.WaitKind.CAPACITY
    ):
        # A reason that differs only in its numbers is not repeated, and a log gets no more than one.
        kind = re.sub("[0-9]+", "", task.waits_for) if sys.stderr.isatty() else ""
        if kind not in reasons:
            reasons.add(kind)
            (run.output.warn if run.output.as_json else run.output.say)(
                f"{task.id} waits for {task.waits_for}"
            )
    elif task.state == "failed" and is_array:
        run.report(RaftosError(outcome_line(task)))
    elif task.output_note:
        (run.output.warn if task.output_note == "superseded" else run.output.say)(outcome_line(task))


def _task_code(run: Invocation, done: TaskDetail) -> int:
    """Return the exit code for a single task that has ended, and explain an unusual one."""
    if done.state == "succeeded":
        return 0
    if done.state == "cancelled" or done.exit_code in EXPLAINED_EXIT_CODES:
        run.report(RaftosError(outcome_line(done)))
    return FAILED if done.state == "cancelled" else done.exit_code or FAILED


def _array_code(run: Invocation, done: TaskDetail) -> int:
    """Print an array's outcome. Return 0 if all its tasks succeeded, and otherwise 1."""
    run.output.say(state_text(done))
    if done.state == "succeeded":
        return 0
    run.output.say(f"`raftos task ls {done.id} --state {done.state}` lists the {done.state} tasks.")
    return 1
