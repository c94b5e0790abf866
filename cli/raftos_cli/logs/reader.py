"""Prints the output of tasks and flows, followed by the reason why they wait or failed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

from raftos.client import Client
from raftos.client.tasks.output import OutputEvent
from raftos.errors import InvalidInput, NotFound
from raftos.rpc.machines import Piece
from raftos_cli.common.sanitizer import one_line
from raftos_cli.service.logs import Selection
from raftos_cli.task.display import outcome_line
from raftos_cli.task.printer import AttemptFilter, Printer

SHOWN_FAILURES = 10

Event = TypeVar("Event", bound=OutputEvent)


class LogReader:
    def __init__(self, client: Client, printer: Printer, selection: Selection) -> None:
        self._client = client
        self._printer = printer
        self._selection = selection

    def previous_attempt(self, task: str) -> int | None:
        """Return the attempt before the latest; while a retry is pending, the one that failed."""
        shown = self._client.tasks.show(task)
        earlier = shown.attempts if shown.state == "pending" else shown.attempts[:-1]
        return earlier[-1].attempt if earlier else None

    def print_task(self, task: str, attempt: int | None = None) -> None:
        """Print the output of a task or an array, and why it waits or failed."""
        tasks = self._client.tasks
        follow = self._selection.follow
        tail = self._selection.tail
        shown = tasks.show(task)
        if shown.waits_for:
            self._say(f"{task} waits for {shown.waits_for}.")
        if not shown.states:
            for piece in self._recent(tasks.logs(task, attempt=attempt, tail=tail, follow=follow)):
                self._printer.write(task, piece)
        elif attempt:
            raise InvalidInput(f"{task} is an array; give `raftos logs` one of its tasks, like {task}.1")
        else:
            self._print_events(tasks.collect(task, follow=follow, tail=tail))
        if attempt is None:
            self._explain_failures(task)
            if (tasks.show(task) if follow else shown).state == "cancelled":
                self._say(f"{task} was cancelled.")

    def print_flow(self, run: str) -> None:
        """Print the output of each step of a run, then the steps that did not succeed."""
        flows = self._client.flows
        follow = self._selection.follow
        tail = self._selection.tail
        for step in flows.show(run).steps:
            self._say(f"==> {step.name} <==")
            try:
                self._print_events(flows.logs(run, step.name, follow=follow, tail=tail))
            except NotFound as error:
                self._printer.fail(f"the output of {step.name} has expired: {error.message}")
        for step in flows.show(run).steps:
            if step.state != "succeeded":
                self._say(": ".join(filter(None, (step.name, step.state, step.reason))))

    def explain_service(self, name: str) -> None:
        """Print why a service waits or is unhealthy, if it is."""
        service = self._client.services.show(name)
        if service.waits_for:
            self._say(f"{name} waits for {service.waits_for}.")
        if (failure := service.failure) and service.state != "healthy":
            self._say(f"{name} is {service.state}. Last failure, {failure.count} in a row: {failure.reason}")

    def _print_events(self, events: Iterable[OutputEvent]) -> None:
        """Print a stream of task output, each task's stdout only once across its attempts."""
        with AttemptFilter.open(self._printer, hold=self._selection.follow) as attempts:
            for event in self._recent(events):
                attempts.feed(event)

    def _recent(self, events: Iterable[Event]) -> Iterator[Event]:
        """Drop the output before `--since`, and the gaps that end before it."""
        gaps: list[Event] = []
        for event in events:
            if isinstance(event, Piece) and event.stream == "gap":
                gaps.append(event)
                continue
            if not isinstance(event, Piece) or event.time_ms >= (self._selection.since_ms or 0):
                yield from (*gaps, event)
            gaps.clear()
        yield from gaps

    def _explain_failures(self, task: str) -> None:
        """Print the outcomes of a submission's first failed tasks."""
        tasks = self._client.tasks
        failed = [each.id for each in tasks.list(submission=task, state="failed", limit=SHOWN_FAILURES + 1)]
        for each in tasks.show_many(failed[:SHOWN_FAILURES]):
            self._say(outcome_line(each))
        if len(failed) > SHOWN_FAILURES:
            self._say(f"`raftos task ls {task} --state failed` lists more failures.")

    def _say(self, message: str) -> None:
        self._printer.run.output.say(one_line(message))
