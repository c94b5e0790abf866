"""`raftos apply`: make services and triggers match a file."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click
import msgspec

from raftos.common.textinput import name_of, read_text
from raftos.errors import InvalidInput, RaftosError
from raftos_cli.apply.document import MAX_FILE_BYTES, Definition, located, parse
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.output import echo
from raftos_cli.service.display import print_changes, replaced_volumes
from raftos_cli.task.options import team_option

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.rpc.definitions import Difference


@click.command(
    "apply",
    cls=Command,
    examples="""
        raftos apply -f shop.toml --dry-run
        raftos apply -f shop.toml --wait
    """,
)
@click.option(
    "-f",
    "--file",
    "files",
    type=click.File("rb"),
    required=True,
    multiple=True,
    metavar="FILE",
    help="A TOML file (- is stdin); repeatable.",
)
@team_option("The team that owns every service and trigger in the file.")
@click.option("--dry-run", is_flag=True, help="Print the difference and change nothing.")
@click.option("--wait", is_flag=True, help="Wait until the services are healthy; exit 1 if one fails.")
@pass_invocation
def apply(run: Invocation, files: tuple[IO[bytes], ...], team: str | None, dry_run: bool, wait: bool) -> int:
    """Create or update the services and triggers in a file.

    The tables are [service.NAME] and [trigger.NAME]. Their keys are `command` and the options of
    `service run` and `trigger add`. All are checked before any is written, and nothing is removed.
    """
    definitions = _read(files, team)
    items = []
    with run.client() as client:
        plans = [_apply(client, each, directory, dry_run=True) for each, directory in definitions]
        try:
            for (each, directory), plan in zip(definitions, plans, strict=True):
                done = (
                    plan
                    if dry_run or not plan.changes
                    else _apply(client, each, directory, if_revision=plan.revision)
                )
                _warn_of_replaced_volumes(run, done)
                result = "created" if not done.revision else "updated" if done.changes else "unchanged"
                items.append({"kind": each.kind, "result": result, **msgspec.structs.asdict(done)})
        finally:  # After a failure, this shows what was written.
            run.output.data({"items": items, "dry_run": dry_run}, lambda: _print(items, dry_run))
        if not wait or dry_run:
            return 0
        with run.limited_wait("the rollout", "service ls"):
            return _wait(run, client, items)


def _read(files: tuple[IO[bytes], ...], team: str | None) -> list[tuple[Definition, Path]]:
    """Return each definition in the files, with the directory that its paths are relative to."""
    found: dict[str, tuple[Definition, Path]] = {}
    for file in files:
        text = read_text(file, MAX_FILE_BYTES)
        path = Path(name_of(file))
        directory = path.parent if path.is_file() else Path()
        with located(path), chdir(directory):
            for each in parse(text):
                if str(each) in found:
                    raise InvalidInput(f"{each} is also defined in an earlier file")
                if team is not None and each.arguments.setdefault("team", team) != team:
                    raise InvalidInput(f"{each} names the team {each.arguments['team']!r}; omit --team")
                found[str(each)] = each, directory
    return list(found.values())


def _apply(client: Client, definition: Definition, directory: Path, **how: Any) -> Difference:
    """Create or update one service or trigger, and return the difference. `how` goes to the SDK."""
    target = client.services if definition.kind == "service" else client.triggers
    with located(definition), chdir(directory):
        return target.apply(definition.name, definition.argv, **how, **definition.arguments)


def _warn_of_replaced_volumes(run: Invocation, difference: Difference) -> None:
    changes = [each for each in difference.changes if each.field.startswith("volumes.")]
    old = [each.field.removeprefix("volumes.") for each in changes if each.old is not None]
    new = [each.field.removeprefix("volumes.") for each in changes if each.new is not None]
    if warning := replaced_volumes(difference.name, old, new):
        run.warn_once(warning)


def _print(items: list[dict[str, Any]], dry_run: bool) -> None:
    """Print the result and the changed fields of each definition."""
    for item in items:
        echo(f"{item['kind']}.{item['name']}: {item['result']}{' (dry run)' if dry_run else ''}")
        print_changes(item["changes"])


def _wait(run: Invocation, client: Client, items: list[dict[str, Any]]) -> int:
    """Wait for the rollout of each applied service. Return 1 if one fails, and otherwise 0."""
    exit_code = 0
    for name, version in ((item["name"], item["version"]) for item in items if item["kind"] == "service"):
        run.output.remark(f"Waiting for {name}; `raftos service show {name}` has details.")
        try:
            settled = client.services.wait(name, version=version, timeout_s=run.service_wait_s)
            failure = "" if settled else "it was removed"
        except RaftosError as error:
            failure = error.message
        if failure:
            run.output.say(f"service.{name}: {failure}")
            exit_code = 1
    return exit_code
