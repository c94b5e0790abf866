"""`raftos logs`: prints the output of a task, job, flow, step, service, trigger or session."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

import click

from raftos.errors import InvalidInput, NotFound
from raftos_cli.common.base import Command, Invocation, Moment, Text, WholeNumber, pass_invocation
from raftos_cli.common.names import from_cluster

if TYPE_CHECKING:
    from raftos.client import Client


@from_cluster
def work_names(client: Client, _typed: str) -> list[str]:
    return sorted({each.name for each in client.tasks.submissions(stale=True)})


@click.command(
    "logs",
    cls=Command,
    examples="""
        raftos logs train.py -f
        raftos logs web --previous
        raftos logs trigger/report --since 1h
        raftos logs 812.17 --attempt 1
    """,
)
@click.argument("name", metavar="NAME|ID", type=Text(), shell_complete=work_names)
@click.option("-f", "--follow", is_flag=True, help="Follow the output until the work ends.")
@click.option("--tail", type=WholeNumber(0), metavar="N", help="Start with the last N lines of each task.")
@click.option("--since", type=Moment(), metavar="TIME", help="Start at this date, or this long ago.")
@click.option("-p", "--previous", is_flag=True, help="The previous attempt, or else run or instance.")
@click.option("--attempt", type=WholeNumber(1), metavar="N", help="Attempt number.  [default: the latest]")
@pass_invocation
def logs(
    run: Invocation,
    name: str,
    *,
    follow: bool,
    tail: int | None,
    since: int | None,
    previous: bool,
    attempt: int | None,
) -> int:
    """Print the output of any work, by name or id.

    NAME selects the latest run of a task, job, flow, step or trigger, or all instances of a service. If it is
    ambiguous, write KIND/NAME. Why a task waits or failed is printed on stderr. Exits 1 if part of the output
    is missing.
    """
    from raftos_cli.logs.reader import LogReader
    from raftos_cli.logs.resolve import resolve, warn_of_other_runs
    from raftos_cli.service.logs import Selection, print_service
    from raftos_cli.task.printer import TextPrinter

    if previous and attempt:
        raise click.UsageError("Give either --previous or --attempt.")
    printer = TextPrinter(run)
    selection = Selection(follow, tail, since_ms=since)
    with run.client() as client, run.outlasting(has_begun=False) if follow else nullcontext():
        work = resolve(client, name)
        reader = LogReader(client, printer, selection)
        if not previous:
            warn_of_other_runs(name, work)
        if attempt and work.kind in {"service", "flow"}:
            raise InvalidInput("--attempt needs one task; `raftos task ls` lists their ids")
        if work.kind == "service" and previous:
            ended = client.services.show(work.name).previous[::-1]
            reader.print_task(_run_at(ended, 0, f"no instance of {name} has ended"))
        elif work.kind == "service":
            reader.explain_service(work.name)
            print_service(run, printer, work.name, selection)
        elif work.kind == "flow":
            reader.print_flow(_run_at(work.runs, previous, f"{name} has no earlier run"))
        else:
            task = _run_at(work.runs, 0, f"{name} has not run yet")
            if previous and not (attempt := reader.previous_attempt(task)):
                task = _run_at(work.runs, 1, f"{name} has no earlier attempt or run")
            reader.print_task(task, attempt)
    return 0 if printer.is_complete else 1


def _run_at(runs: list[str], position: int, problem: str) -> str:
    """Return the run id at `position`. Raises NotFound with `problem` if there is none."""
    if position >= len(runs):
        raise NotFound(problem)
    return runs[position]
