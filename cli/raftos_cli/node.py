"""`raftos node`: inspects and manages individual members and agents."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import REJOIN_ADVICE, Denied, InvalidInput, NotFound, RaftosError
from raftos_cli.common.base import Duration, Group, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import confirm_in_cluster, yes_option
from raftos_cli.common.drains import drain_text
from raftos_cli.common.names import machines, nodes
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.phases import phases
from raftos_cli.common.removal import remove_member
from raftos_cli.common.show import facts_text
from raftos_cli.common.sizes import listed, readable_size
from raftos_cli.common.unconfirmed import warn_of_unconfirmed
from raftos_cli.status import drain_remarks, fetch_status, node_order, skew, state_of

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.tasks.types import Task

DRAIN_PAUSE_S = 0.5
REMOVE_TIMEOUT_S = 30.0
"""Default timeout of a removal in seconds. It includes a leadership transfer, which is slow under load."""
ADMIN_ONLY = (
    "{name} runs only tasks and commands submitted by an admin: they run as the daemon's user, who can read "
    "the cluster's secret."
)
COLUMNS = (
    Column("NODE", wraps=True),
    Column("ID"),
    Column("ROLE"),
    Column("STATE"),
    Column("ENDPOINT", wraps=True),
    Column("VERSION"),
    Column("LEVEL", number=True),
)

node = Group(
    "node",
    help="Manage the cluster's members and agents.",
    examples="""
        raftos node ls
        raftos node show n1
        raftos node remove n4
    """,
)


@node.command(
    "ls",
    examples="""
        raftos node ls
        raftos node ls -o json
    """,
)
@pass_invocation
def ls(run: Invocation) -> None:
    """List the nodes with their ids, roles, versions and levels."""
    value, error = fetch_status(run)

    def table() -> None:
        names = ("name", "id", "role", "state", "endpoint", "version", "level")
        ordered = [{**each, "state": state_of(each)} for each in sorted(value["nodes"], key=node_order)]
        print_table(COLUMNS, [[each[name] for name in names] for each in ordered])

    run.output.data({"nodes": value["nodes"]}, table)
    for message in drain_remarks(value):
        run.output.say(message)
    if error is not None:
        raise error


@node.command(
    "show",
    examples="""
        raftos node show n1
        raftos node show n1 -o json
    """,
)
@click.argument("name", type=Text(), shell_complete=nodes)
@pass_invocation
def show(run: Invocation, name: str) -> None:
    """Show the details of a member, by name or id."""
    value, error = fetch_status(run)
    if error is not None:
        raise error
    found = next((each for each in value["nodes"] if name in {each["name"], each["id"]}), None)
    if found is None:
        names = listed(each["name"] for each in value["nodes"])
        raise NotFound(f"the cluster has no member {name!r}; it has {names}")
    found = {**found, **_scheduling_info(run, found["name"])}
    drain = found["drain"] and drain_text(found["drain"])
    run.output.record(found, found["name"], lambda: facts_text({**found, "drain": drain}))
    if found.get("admin_only"):
        run.output.say(ADMIN_ONLY.format(name=found["name"]))
    for message in skew(value):
        run.output.say(message)


def _scheduling_info(run: Invocation, name: str) -> dict[str, Any]:
    """Return a node's task capacity, labels and scheduling flags; empty if they are unavailable."""
    from raftos.state.domains.agents import ISOLATED

    with run.client() as client:
        try:
            machine = client.machines.show(name, stale=True)
        except RaftosError:  # The node runs no tasks, or the cluster is unavailable.
            return {}
    return {
        "capacity": dict(machine.capacity),
        "labels": dict(machine.labels),
        "draining": machine.draining,
        "admin_only": machine.labels.get(ISOLATED) != "yes",
    }


@node.command(
    "promote",
    examples="""
        raftos node promote n4
    """,
)
@click.argument("name", type=Text(), shell_complete=nodes)
@pass_invocation
def promote(run: Invocation, name: str) -> None:
    """Promote the learner NAME to a voter.

    A member that joined without --learner is promoted automatically once it has caught up.
    """
    import msgspec

    with run.client() as client:
        done = client.members.promote(name)
    run.output.data(msgspec.to_builtins(done), lambda: None)
    run.output.say(f"{done.name} is now a voter." if done.changed else f"{done.name} is already a voter.")


@node.command(
    "remove",
    waits=True,
    examples="""
        raftos node remove n4
        raftos node remove n4 --yes
    """,
)
@click.argument("name", type=Text(), shell_complete=nodes)
@yes_option
@click.option(
    "--force", is_flag=True, help="Remove immediately, even if files, volumes or fault tolerance are lost."
)
@click.option("--cancel", is_flag=True, help="Keep a member whose removal was interrupted.")
@pass_invocation
def remove(run: Invocation, name: str, yes: bool, force: bool, cancel: bool) -> None:
    """Permanently remove the node NAME.

    A member's files are first replicated to other members, and a leader transfers leadership. Its daemon then
    stops; `raftos start --rejoin` brings it back with its volumes. Rejected if the remaining members could
    not form a quorum, or if the node has volumes.

    An agent can be removed once it is down; its token is revoked.
    """
    import msgspec

    from raftos.state.domains.volumes.removal import require_no_volumes

    if cancel:
        if force:
            raise InvalidInput("--cancel keeps the member, so it cannot be combined with --force")
        with run.client() as client:
            kept = client.members.cancel_removal(name)
        run.output.data(msgspec.to_builtins(kept), lambda: None)
        run.output.say(f"{kept.name} stays a member." if kept.changed else f"{kept.name} was not leaving.")
        return
    if not force:  # The removal checks this too, but only after the prompt.
        with run.client(run.chosen_timeout_s or REMOVE_TIMEOUT_S) as client:
            require_no_volumes(name, client.volumes.list())
    elif stranded := _volumes_on(run, name):
        run.output.warn(
            f"these volumes exist only on {name}, and their services will not start without it: {stranded}"
        )
    if users := _homes_on(run, name):
        run.output.warn(
            f"these users have a home that exists only on {name}: {users}; see `raftos volume export --home`"
        )
    _warn_of_leftovers(run, name)
    if _scheduling_info(run, name).get("draining"):
        run.output.say(f"A new node named {name} will start drained; `raftos node undrain {name}` ends that.")
    confirm_in_cluster(run, f"Remove {name} permanently?", yes=yes)
    with run.client(run.chosen_timeout_s or REMOVE_TIMEOUT_S) as client:
        try:
            done = msgspec.to_builtins(
                remove_member(run, client, name, force=force, timeout_s=run.wait_timeout_s)
            )
            advice = f" Note that {REJOIN_ADVICE}."
        except NotFound as error:
            done = _remove_agent(client, name, error, force=force)
            advice = ""
    run.output.data(done, lambda: None)
    outcome = "was removed from the cluster" if done["changed"] else "was already removed"
    run.output.say(f"{done['name']} {outcome}.{advice}")


def _volumes_on(run: Invocation, name: str) -> str:
    """Name the volumes on the node with this name or id; empty if they cannot be listed."""
    from raftos.state.domains.volumes.removal import volumes_on

    with suppress(RaftosError), run.client() as client:
        name = next((each.name for each in client.members.list(stale=True) if each.id == name), name)
        return volumes_on(name, client.volumes.list(stale=True))
    return ""


def _warn_of_leftovers(run: Invocation, name: str) -> None:
    """Warn of what the node with this name or id has not stopped or deleted."""
    with suppress(RaftosError), run.client() as client:
        name = next((each.name for each in client.machines.list(stale=True) if each.id == name), name)
        if warn_of_unconfirmed(run, client, None, lambda item: item.node == name):
            run.output.say("After the removal, nothing lists these. Stop or delete them on that host.")


def _homes_on(run: Invocation, name: str) -> str:
    """Name the users who have run tasks under their own uid on a node; empty if that is unknown."""
    with suppress(RaftosError), run.client() as client:
        name = next((each.name for each in client.machines.list(stale=True) if each.id == name), name)
        if client.machines.show(name, stale=True).labels.get("private_uids") == "yes":
            return ", ".join(repr(row.name) for row in client.usage.report(node=name))
    return ""


def _remove_agent(client: Client, name: str, error: NotFound, *, force: bool) -> dict[str, Any]:
    """Remove the agent `name`. Raises `error` if no such agent exists."""
    try:
        machine = client.machines.show(name)
    except NotFound:
        raise error from None
    try:
        client.machines.forget(name, force=force)
        changed = True
    except NotFound:  # Already removed by another client, or by a retry of this request.
        changed = False
    return {"id": machine.id, "name": name, "role": "agent", "changed": changed}


@node.command(
    "compact",
    examples="""
        raftos node compact
        raftos node compact n2
    """,
)
@click.argument("name", type=Text(), required=False, shell_complete=nodes)
@pass_invocation
def compact(run: Invocation, name: str | None) -> None:
    """Return the space of deleted data to the disk.

    Compacts the member NAME, or each member in turn. A member serves no writes while its state is copied, and
    needs free space for that copy. In a cluster of one, writes wait meanwhile.
    """
    import msgspec

    items = []
    failures = []
    with run.client() as client:
        for target in [name] if name else [each.name for each in client.members.show().items]:
            try:
                with phases(run) as on_phase:
                    done = client.members.compact(target, on_progress=on_phase)
            except RaftosError as error:
                if name or isinstance(error, Denied):
                    raise
                failures.append(f"{target}: {error.message}")
                continue
            items.append(msgspec.to_builtins(done))
            run.output.say(
                f"{done.name}: {readable_size(done.before_bytes)} to {readable_size(done.after_bytes)}"
            )
    run.output.data({"items": items}, lambda: None)
    if failures:
        raise RaftosError(f"not compacted: {'; '.join(failures)}")


@node.command(
    "drain",
    examples="""
        raftos node drain n2 --wait
        raftos node drain n2 --deadline 30m --reason 'new disk'
        raftos node undrain n2
    """,
)
@click.argument("name", type=Text(), shell_complete=machines)
@click.option("--reason", type=Text(), metavar="TEXT", help="Why; `raftos status` shows it.")
@click.option(
    "--deadline",
    type=Duration(or_none=True),
    metavar="DURATION",
    help="Stop the tasks that remain after this time; they run elsewhere.",
)
@click.option("--wait", is_flag=True, help="Wait until its last task has finished.")
@pass_invocation
def drain(run: Invocation, name: str, reason: str | None, deadline: float | None, wait: bool) -> None:
    """Stop scheduling new tasks on the node NAME.

    Running tasks continue until they finish, and service instances move to other nodes. The drain lasts until
    `node undrain`, even if the node is replaced by one of the same name.
    """
    if pinned := _volumes_on(run, name):
        run.output.warn(
            f"the instances that use these volumes stay on {name} until they are stopped or moved: {pinned}"
        )
    with run.client() as client:
        drained = client.machines.drain(name, reason=reason, deadline_s=deadline)
        if wait:
            with run.limited_wait(f"the work on {name}", f"task ls --node {name}"):
                while left := sum(1 for _ in _unfinished(client, name)):
                    run.output.remark(f"{left} tasks are left on {name}")
                    time.sleep(DRAIN_PAUSE_S)
            warn_of_unconfirmed(run, client, "instance", lambda item: item.node == name)
    run.output.data(drained, lambda: f"{name} takes no new tasks.")


@node.command("undrain", examples="raftos node undrain n2")
@click.argument("name", type=Text(), shell_complete=machines)
@pass_invocation
def undrain(run: Invocation, name: str) -> None:
    """Resume scheduling tasks on the node NAME."""
    with run.client() as client:
        changed = client.machines.undrain(name)
    run.output.data(changed, lambda: f"{name} takes tasks again.")


def _unfinished(client: Client, name: str) -> Iterator[Task]:
    """Yield the tasks that are assigned to a node or run there."""
    yield from client.tasks.list(node=name, state="assigned")
    yield from client.tasks.list(node=name, state="running")
