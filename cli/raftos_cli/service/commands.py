"""`raftos service`: run, inspect and change services."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import InvalidInput, NotFound, RaftosError, StartupError, Unavailable
from raftos_cli.common.base import Duration, Group, Invocation, Moment, Text, WholeNumber, pass_invocation
from raftos_cli.common.names import from_cluster, nodes
from raftos_cli.common.output import json_line
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.common.sizes import listed
from raftos_cli.common.unconfirmed import warn_of_unconfirmed
from raftos_cli.job.options import fan_out_of, fan_out_options
from raftos_cli.service import display
from raftos_cli.service.options import check_host_option, route_option, service_arguments, service_options

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.services import BlockingServices
    from raftos.state.domains.services import ServiceChange, ServiceDetail

service = Group(
    "service",
    help="Keep programs running, and find them by name.",
    examples="""
        raftos service run web --replicas 3 --port http -- /opt/web
        raftos service ls
        raftos service update web --wait -- /opt/web-2
    """,
)


@from_cluster
def service_names(client: Client, _typed: str) -> list[str]:
    return [each.name for each in client.services.list(stale=True)]


name_argument = click.argument("name", type=Text(), shell_complete=service_names)
wait_option = click.option(
    "--wait", is_flag=True, help="Wait until the change is complete; exit 1 if it fails."
)


def _change(
    run: Invocation, text: str, wait: bool, action: Callable[[BlockingServices], ServiceChange]
) -> None:
    """Apply `action` to a service, wait for its rollout if `wait` is set, and print `text`."""
    with run.client() as client:
        change = action(client.services)
        if wait:
            _wait(run, client, change)
    outcome = text.format(version=change.version) if change.changed else "unchanged"
    run.output.data(change, lambda: f"{change.name}: {outcome}")


def _wait(run: Invocation, client: Client, change: ServiceChange) -> ServiceDetail | None:
    """Wait for a change, and return the service unless it is removed. A failure prints its last output."""
    run.output.remark(f"Waiting for {change.name}; `raftos service show {change.name}` has details.")
    try:
        with run.limited_wait(change.name, f"service show {change.name}"):
            return client.services.wait(change.name, version=change.version, timeout_s=run.service_wait_s)
    except RaftosError:
        with suppress(RaftosError):
            for line in display.last_lines(client, client.services.show(change.name)):
                run.output.say(f"  | {line}")
        raise


@service.command(
    "run",
    cls=Wrapping,
    examples="""
        raftos service run web --replicas 3 --port http --check http:/ -- /opt/web
        raftos service run api --script api.py --input static --port http --max 10
        raftos service run exporter --every-node --port http=9100 -- node_exporter
    """,
)
@click.argument("name", type=Text())
@service_options
@wait_option
@pass_invocation
@click.pass_context
def create(ctx: click.Context, run: Invocation, /, name: str, wait: bool, **options: Any) -> None:
    """Create the service NAME, which keeps CMD running. Exits 4 if it exists."""
    if not (words_of(ctx) or options["script"] or options["module"] or options["image"]):
        raise click.UsageError("Write the command after --, or give --script.", ctx)
    arguments = service_arguments(options)
    _change(run, "created", wait, lambda services: services.run(name, words_of(ctx), **arguments))


@service.command(
    "update",
    cls=Wrapping,
    clears=("routes", "volumes", "secret_file", "before", "check_host", "inputs", "extras", "groups"),
    examples="""
        raftos service update web --wait -- /opt/web-2
        raftos service update web --env LOG=debug --memory 1GiB
    """,
)
@name_argument
@service_options
@click.option("--unset-env", multiple=True, metavar="NAME", help="Remove a variable or a secret's variable.")
@click.option("--unset-label", "unset_labels", multiple=True, metavar="K", help="Remove a label constraint.")
@wait_option
@pass_invocation
@click.pass_context
def update(ctx: click.Context, run: Invocation, /, name: str, wait: bool, **options: Any) -> None:
    """Change a service by a rolling update, or start a stopped one.

    Options that are not given keep their values. --port, --route, --volume and --secret-file replace the
    whole list, and "" empties the last three. --image looks up its tag again. A failed update is rolled back.
    """
    arguments = service_arguments(options)

    def action(services: BlockingServices) -> ServiceChange:
        """Update the service, and warn if that replaces its volumes."""
        volumes = [each.partition(":")[0] for each in arguments.get("volumes", ()) if each]
        old = services.show(name).current if volumes else None
        change = services.update(name, words_of(ctx), **arguments)
        if old and (warning := display.replaced_volumes(name, old.volumes, volumes)):
            run.warn_once(warning)
        return change

    _change(run, "version {version}", wait, action)


@service.command("restart", examples="raftos service restart web --wait")
@name_argument
@wait_option
@pass_invocation
def restart(run: Invocation, name: str, wait: bool) -> None:
    """Replace all instances in turn, with the current secrets."""
    _change(run, "version {version}", wait, lambda services: services.restart(name))


@service.command("ls", examples="raftos service ls")
@pass_invocation
def ls(run: Invocation) -> None:
    """List services."""
    with run.client() as client:
        items = client.services.list()
        stopped = {each.name for each in items if each.state == "stopped"}
        if stopped:
            warn_of_unconfirmed(run, client, "instance", lambda item: item.name in stopped)
    run.output.data({"items": items}, lambda: display.print_services(items))
    for each in items:
        if each.outdated_secrets:
            run.output.say(f"{each.name}: {display.outdated_secrets(each)}")


@service.command("show", examples="raftos service show web")
@name_argument
@pass_invocation
def show(run: Invocation, name: str) -> None:
    """Show a service's definition, versions and instances."""
    with run.client() as client:
        found = client.services.show(name)
        lines = display.last_lines(client, found)
        versions = []
        stats = []
        try:
            versions, stats = client.services.history(name).items, list(client.services.stats(name))
        except RaftosError as error:
            run.output.say(f"Changes, CPU and memory are unavailable: {error.message}")
    value = {**msgspec.structs.asdict(found), "last_lines": lines, "stats": stats}
    run.output.record(value, name, lambda: display.print_service(found, lines, versions, stats))


@service.command("history", examples="raftos service history web")
@name_argument
@pass_invocation
def history(run: Invocation, name: str) -> None:
    """Show what each version changed, newest first."""
    with run.client() as client:
        items = client.services.history(name).items
    shown = [str(each.version) for each in items] if run.format == "name" else items
    run.output.data({"items": shown}, lambda: display.print_history(items))


@service.command("export", examples="raftos service export web > web.toml")
@name_argument
@pass_invocation
def export(run: Invocation, name: str) -> None:
    """Print a service as TOML for `raftos apply`."""
    with run.client() as client:
        text = client.services.export(name)
    run.output.record({"name": name, "toml": text}, name, text.rstrip)


@service.command("instances", examples="raftos service instances web --near n2")
@name_argument
@click.option(
    "--near", type=Text(), shell_complete=nodes, metavar="NODE", help="Order by distance from NODE."
)
@pass_invocation
def instances(run: Invocation, name: str, near: str | None) -> None:
    """List the healthy instances, nearest first. Works without a quorum."""
    with run.client() as client:
        items = client.services.instances(name, near=near)
    run.output.data({"items": items}, lambda: display.print_instances(items))


@service.command(
    "call",
    examples="""
        raftos service call users/7 orders/by-user/7 --merge object
        raftos service call web/stats --all --merge sum
    """,
)
@click.argument("targets", nargs=-1, required=True, metavar="NAME[/PATH]...", shell_complete=service_names)
@click.option("--all", "all_instances", is_flag=True, help="Call every healthy instance, not the nearest.")
@click.option("--data", type=Text(), metavar="JSON", help="POST this value; @FILE reads it from a file.")
@click.option("--time-limit", type=Duration(), metavar="DURATION", help="For each request.  [default: 30s]")
@fan_out_options
@pass_invocation
def call(run: Invocation, /, targets: tuple[str, ...], data: str | None, **options: Any) -> None:
    """Query services over HTTP, and combine their responses as JSON.

    Exits 1 if too few of them succeed.
    """
    from raftos.client.services.calls import MAX_BODY_BYTES
    from raftos.common.textinput import read_text

    if data is not None and data.startswith("@"):
        data = read_text(data[1:], MAX_BODY_BYTES)
    try:
        body = msgspec.UNSET if data is None else msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidInput(f"--data is not valid JSON: {error}") from None
    with run.client() as client:
        answer = client.services.call(
            *targets,
            json=body,
            all_instances=options["all_instances"],
            fan_out=fan_out_of(options),
            timeout_s=options["time_limit"] or 30.0,
        )
    click.echo(json_line(answer))


@service.command("logs", examples="raftos service logs -f --tail 20 web")
@name_argument
@click.option("-f", "--follow", is_flag=True, help="Follow the output, including that of new instances.")
@click.option(
    "--tail", type=WholeNumber(0), metavar="N", help="Start with the last N lines of each instance."
)
@click.option("-p", "--previous", is_flag=True, help="Also print the last 20 instances that have ended.")
@click.option(
    "--since", "since_ms", type=Moment(), metavar="TIME", help="Start at this date, or this long ago."
)
@pass_invocation
def logs(run: Invocation, /, name: str, **options: Any) -> int:
    """Print the output of all instances. Exits 1 if that of one is unavailable."""
    from raftos_cli.service.logs import Selection, print_service
    from raftos_cli.task.printer import TextPrinter

    printer = TextPrinter(run)
    print_service(run, printer, name, Selection(**options))
    return 0 if printer.is_complete else 1


@service.command("scale", examples="raftos service scale web 5 --wait")
@name_argument
@click.argument("count", type=WholeNumber(0))
@wait_option
@pass_invocation
def scale(run: Invocation, name: str, count: int, wait: bool) -> None:
    """Set the number of instances."""
    _change(run, f"scaled to {count}", wait, lambda services: services.scale(name, count))


@service.command("rollback", examples="raftos service rollback web --to 3")
@name_argument
@click.option(
    "--to", type=WholeNumber(1), metavar="VERSION", help="Version.  [default: the last healthy one]"
)
@wait_option
@pass_invocation
def rollback(run: Invocation, name: str, to: int | None, wait: bool) -> None:
    """Return to an earlier version by a rolling update."""
    _change(run, "version {version}", wait, lambda services: services.rollback(name, to))


@service.command("stop", examples="raftos service stop web")
@name_argument
@wait_option
@pass_invocation
def stop(run: Invocation, name: str, wait: bool) -> None:
    """Drain and stop all instances. `service update NAME` starts them again.

    With --wait, exits 5 if an instance may still run on a node that is down.
    """
    with run.client() as client:
        change = client.services.stop(name)
        stopped = _wait(run, client, change) if wait else None
        left = warn_of_unconfirmed(run, client, "instance", lambda item: item.name == name, needs_proof=wait)
    if stopped and stopped.before_task:
        run.output.warn(f"its --before command continues, as task {stopped.before_task}")
    if wait and left:
        silent = listed({item.node for item in left})
        raise Unavailable(
            f"{name} may still run on {silent}; repeat this when the node is back, "
            "or after `raftos node remove` if its host is gone"
        )
    run.output.data(change, lambda: f"{name}: {'stopped' if wait else 'stopping'}")


@service.command("rm", examples="raftos service rm web")
@name_argument
@click.option(
    "--wait/--no-wait", default=True, help="Wait until its instances have stopped.  [default: wait]"
)
@pass_invocation
def rm(run: Invocation, name: str, wait: bool) -> None:
    """Drain and stop all instances, then delete the service.

    Warns of each instance that may still run on a node that is down.
    """
    with run.client() as client:
        change = client.services.remove(name)
        if wait:
            _wait(run, client, change)
        left = warn_of_unconfirmed(run, client, "instance", lambda item: item.name == name)
    value = {**msgspec.structs.asdict(change), "unconfirmed": left}
    run.output.record(value, name, lambda: f"{name}: {'removed' if wait else 'removing'}")


@service.command("chown", examples="raftos service chown web deploy")
@name_argument
@click.argument("owner", type=Text())
@wait_option
@pass_invocation
def chown(run: Invocation, name: str, owner: str, wait: bool) -> None:
    """Give a service to another owner.

    OWNER is a user, a team, `token:ID` or `cluster`.
    The command then runs with that owner's rights, so read it first.
    """
    _change(run, "version {version}, with the new owner", wait, lambda services: services.chown(name, owner))


def _endpoint(text: str) -> tuple[str, int]:
    """Parse `IP:PORT`. Raises InvalidInput."""
    from raftos.config import split_address

    try:
        return split_address(text)
    except StartupError:
        raise InvalidInput(f"write {text!r} as IP:PORT, like 192.0.2.7:5432") from None


@service.command("register", examples="raftos service register db 192.0.2.7:5432")
@name_argument
@click.argument("address", metavar="IP:PORT")
@click.option("--check", default="tcp", metavar="CHECK", help="http:/PATH, tcp or none.  [default: tcp]")
@check_host_option
@click.option("--zone", default="", metavar="ZONE", help="Its zone.")
@click.option("--region", default="", metavar="REGION", help="Its region.")
@route_option
@pass_invocation
def register(run: Invocation, /, name: str, address: str, routes: tuple[str, ...], **options: Any) -> None:
    """Add an instance that runs outside the cluster.

    Registering an address again replaces its check, zone and region.
    """
    endpoint = _endpoint(address)
    wanted = list(filter(None, routes)) if routes else None

    def replace(services: BlockingServices) -> ServiceChange:
        """Register the instance, and warn if that removes its earlier zone or region."""
        try:
            instances = services.show(name).instances
        except NotFound:
            instances = []
        change = services.register(name, *endpoint, routes=wanted, **options)
        removed = [
            f"--{option} {value}"
            for each in instances
            if (each.address, each.port) == endpoint
            for option, value in (("zone", each.zone), ("region", each.region))
            if value and not options[option]
        ]
        if removed:
            run.output.warn(f"This replaced the instance's options, and removed: {' '.join(removed)}.")
        return change

    _change(run, "registered", False, replace)


@service.command("deregister", examples="raftos service deregister db 192.0.2.7:5432")
@name_argument
@click.argument("address", metavar="IP:PORT")
@pass_invocation
def deregister(run: Invocation, name: str, address: str) -> None:
    """Remove an external instance."""
    endpoint = _endpoint(address)
    _change(run, "deregistered", False, lambda services: services.deregister(name, *endpoint))
