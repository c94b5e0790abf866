"""`raftos trigger`: run tasks on a schedule, an event or an alarm."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import Denied, NotFound
from raftos_cli.common.base import Group, Invocation, Parsed, Text, WholeNumber, parsers, pass_invocation
from raftos_cli.common.names import from_cluster
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.trigger import display
from raftos_cli.trigger.options import trigger_arguments, trigger_options, zone_option

if TYPE_CHECKING:
    from datetime import datetime

    from raftos.client import Client

trigger = Group(
    "trigger",
    help="Run tasks on a schedule, an event or an alarm.",
    examples="""
        raftos trigger add report --cron '30 2 * * *' -- /opt/report
        raftos trigger ls
    """,
)


@from_cluster
def trigger_names(client: Client, _typed: str) -> list[str]:
    return [each.name for each in client.triggers.list(stale=True)]


name_argument = click.argument("name", type=Text(), shell_complete=trigger_names)


@trigger.command(
    "add",
    cls=Wrapping,
    examples="""
        raftos trigger add report --cron @daily --zone Asia/Tokyo --script report.py
        raftos trigger add load --event files.written --prefix /inbox/ -- /opt/load
        raftos trigger add up --watch --each-file '/in/*' --output-to /out -- ./f {}
        raftos trigger add nightly --cron @daily --flow nightly.toml
        raftos trigger add page --alarm TRIGGER_FAILED -- /opt/notify
    """,
)
@click.argument("name", type=Text())
@trigger_options
@click.option("--replace", is_flag=True, help="Replace the whole definition if the trigger exists.")
@pass_invocation
@click.pass_context
def add(ctx: click.Context, run: Invocation, /, name: str, replace: bool, **options: Any) -> None:
    """Create the trigger NAME, which submits CMD as a task. Exits 4 if it exists."""
    if not (words_of(ctx) or any(options[name] for name in ("script", "module", "image", "flow"))):
        raise click.UsageError("Write the command after --, or give --script or --flow.", ctx)
    arguments = trigger_arguments(options)
    with run.client() as client:
        (client.triggers.apply if replace else client.triggers.add)(name, words_of(ctx), **arguments)
        found = client.triggers.show(name)
    run.output.record(found, name, lambda: display.print_triggers([found]))


@trigger.command("ls", examples="raftos trigger ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List triggers with their next and last runs."""
    with run.client() as client:
        items = client.triggers.list()
    run.output.data({"items": items}, lambda: display.print_triggers(items))


@trigger.command("show", examples="raftos trigger show report")
@name_argument
@pass_invocation
def show(run: Invocation, name: str) -> None:
    """Show a trigger, what it runs, and its recent runs."""
    with run.client() as client:
        found = client.triggers.show(name)
        try:
            steps = client.triggers.steps(name)
        except (Denied, NotFound) as error:
            run.output.warn(f"its steps are not shown: {error.message}")
            steps = []
    value = msgspec.to_builtins(found) | {"steps": steps}
    run.output.record(value, name, lambda: display.print_trigger(found, steps))


@trigger.command("logs", examples="raftos trigger logs report --failed")
@name_argument
@click.option("--failed", is_flag=True, help="Choose the latest run that failed.")
@click.option("-f", "--follow", is_flag=True, help="Follow the output until the run finishes.")
@click.option("--tail", type=WholeNumber(0), metavar="N", help="Start with the last N lines of each task.")
@pass_invocation
def logs(run: Invocation, name: str, failed: bool, follow: bool, tail: int | None) -> int:
    """Print the output of the latest run. Exits 3 if there is none or it has expired."""
    from raftos_cli.task.printer import AttemptFilter, TextPrinter

    printer = TextPrinter(run)
    with run.client() as client, AttemptFilter.open(printer, hold=False) as attempts:
        for event in client.triggers.logs(name, failed=failed, follow=follow, tail=tail):
            attempts.feed(event)
    return 0 if printer.is_complete else 1


@trigger.command("fire", examples="raftos trigger fire report")
@name_argument
@pass_invocation
def fire(run: Invocation, name: str) -> None:
    """Submit a run now and print its task id. Exits 4 if it would overlap and may not."""
    with run.client() as client:
        submitted = client.triggers.fire(name)
    run.output.data(submitted, lambda: submitted.id)


@trigger.command(
    "preview", examples="raftos trigger preview '30 2 * * *' --zone Europe/Berlin --from 2027-03-27"
)
@click.argument("expression", type=Text(), metavar="EXPR")
@zone_option
@click.option(
    "--from",
    "after",
    type=Parsed(lambda text: parsers().parse_time(text)),
    metavar="DATE",
    help="Start after this ISO date or time.  [default: now]",
)
@click.option("--count", type=WholeNumber(1), default=5, metavar="N", help="Times to print.  [default: 5]")
@pass_invocation
def preview(run: Invocation, expression: str, zone: str, after: datetime | None, count: int) -> None:
    """Print the next times of a cron expression. Needs no cluster."""
    from raftos.client import triggers

    times = [each.isoformat() for each in triggers.preview(expression, zone=zone, after=after, count=count)]
    run.output.data({"items": times}, lambda: "\n".join(times))


@trigger.command("pause", examples="raftos trigger pause report")
@name_argument
@pass_invocation
def pause(run: Invocation, name: str) -> None:
    """Stop submitting runs. Those already submitted continue."""
    with run.client() as client:
        change = client.triggers.pause(name)
    run.output.data(change, lambda: f"{name}: paused")


@trigger.command("resume", examples="raftos trigger resume report")
@name_argument
@pass_invocation
def resume(run: Invocation, name: str) -> None:
    """Resume a trigger. Occurrences during the pause do not run."""
    with run.client() as client:
        change = client.triggers.resume(name)
    run.output.data(change, lambda: f"{name}: resumed")


@trigger.command("chown", examples="raftos trigger pause report && raftos trigger chown report ann")
@name_argument
@click.argument("principal", type=Text())
@pass_invocation
def chown(run: Invocation, name: str, principal: str) -> None:
    """Give a trigger to another owner.

    PRINCIPAL is a user, a team, `token:ID` or `cluster`. Only an admin may do this.
    The command then runs with that owner's rights, so read it first. If the new owner cannot read its script,
    pause the trigger, transfer it, and define it again.
    """
    with run.client() as client:
        change = client.triggers.chown(name, principal)
    run.output.data(change, lambda: f"{name} now belongs to {principal}.")


@trigger.command("rm", examples="raftos trigger rm report")
@name_argument
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Delete a trigger. Runs already submitted continue."""
    with run.client() as client:
        change = client.triggers.remove(name)
    run.output.data(change, lambda: f"{name}: removed")
