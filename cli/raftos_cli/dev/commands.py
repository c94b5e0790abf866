"""`raftos dev`: a local cluster of real processes, for development and fault testing.

`start` makes the cluster the current context; `location.py` decides which cluster a command acts on. Members
are named n1, n2, ... and addressed by number. Commands that start or stop processes hold a lock on the
cluster.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftos.common.progress import OnPhase
from raftos.dev.place import LEADER, MAX_MEMBERS, check_not_running
from raftos.errors import InvalidInput, NotFound, StartupError
from raftos_cli.common.base import Group, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.current_context import announcing_context
from raftos_cli.common.lists import limit_for
from raftos_cli.common.output import Column, echo, print_table
from raftos_cli.common.phases import phases
from raftos_cli.dev.location import locked_cluster, place_of
from raftos_cli.dev.nodes import (
    Node,
    NumberOrLeader,
    complete_numbers,
    find_node,
    node_argument,
    number_argument,
)

if TYPE_CHECKING:
    from raftos.dev.cluster import DevCluster
    from raftos.dev.record import Member

START_TIMEOUT_S = 30.0

SHOWN_LINES = 50
"""About a screenful."""

dev = Group(
    "dev",
    help="Run a local cluster for development and testing.",
    files={
        **dict.fromkeys(("add", "remove", "rejoin", "recover"), "raftos_cli.dev.members"),
        **dict.fromkeys(("crash", "partition", "heal"), "raftos_cli.dev.outages"),
        "chaos": "raftos_cli.dev.chaos",
    },
    examples="""
        raftos dev start --detach      start three local members
        raftos dev kill 1              kill a member's daemon
        raftos dev restart 1           restart member 1
        raftos dev add                 add a fourth member
        raftos dev stop                stop all members, keep their data
    """,
)


@dev.command(
    "start",
    examples="""
        raftos dev start                  run in the foreground until Ctrl-C
        raftos dev start --detach         return once it accepts writes
        raftos dev start --nodes 5 --fresh --detach
        raftos dev start --port 4001      APIs at 4001, 4002, 4003
        raftos dev start --context blue   start a second cluster
    """,
)
@click.option(
    "--nodes", type=WholeNumber(1, MAX_MEMBERS), metavar="N", help="Number of members.  [default: 3]"
)
@click.option("--detach", is_flag=True, help="Return once the cluster accepts writes.")
@click.option("--data-dir", metavar="D", type=click.Path(path_type=Path), help="Data directory.")
@click.option(
    "--port", metavar="P", type=WholeNumber(1, 65535), help="The first API port.  [default: free ones]"
)
@click.option("--tls", is_flag=True, help="Enable TLS; the setting persists across restarts.")
@click.option("--etcd", is_flag=True, help="Enable the etcd API; the setting persists across restarts.")
@click.option("--fresh", is_flag=True, help="Delete the dev cluster's existing data first.")
@pass_invocation
def start(
    run: Invocation,
    nodes: int | None,
    detach: bool,
    data_dir: Path | None,
    port: int | None,
    tls: bool,
    etcd: bool,
    fresh: bool,
) -> None:
    """Start a local cluster and make it the current context.

    Existing data is reused unless --fresh is given. The cluster and its context are named dev, or as given by
    --context. Other `raftos dev` commands act on the current context's cluster.
    """
    from raftos.dev import startup

    began = time.monotonic()
    interrupt_on_hangup()
    place = place_of(run)
    with place.exclusively(run.output.say):
        directory = place.directory(data_dir)
        place.check_available(directory)
        cluster = prepare(place.name, directory, nodes, fresh=fresh)
        if tls:
            cluster.enable_tls()
        cluster.record.etcd |= etcd
        place.register(cluster)
        with announcing_context(run), start_timeout(run) as timeout:
            late = startup.bring_up(cluster, port, *timeout)
    show_and_monitor(run, cluster, late, time.monotonic() - began, detach=detach)


@contextmanager
def start_timeout(run: Invocation) -> Iterator[tuple[float, OnPhase | None]]:
    """Show the start-up phases during the block, and yield the arguments of a `Deadline`.

    The default timeout counts from the last progress, and --timeout from now.
    """
    with phases(run) as on_phase:
        yield (run.chosen_timeout_s, None) if run.chosen_timeout_s else (START_TIMEOUT_S, on_phase)


def interrupt_on_hangup() -> None:
    """Make SIGTERM and SIGHUP raise KeyboardInterrupt, so that closing the terminal acts like Ctrl-C."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)


def show_and_monitor(
    run: Invocation, cluster: DevCluster, late: list[Member], took_s: float, *, detach: bool
) -> None:
    """Show a started cluster and, unless `detach`, monitor it until Ctrl-C stops it.

    With `detach`, raises StartupError if a member has exited; the others keep running.
    """
    from raftos.dev import startup

    try:
        show(run, cluster)
        for member in late:
            if cluster.process(member) is not None:
                run.output.say(f"{member.name} is not ready yet.")
        try:
            startup.require_alive(cluster, *late)
        except StartupError as error:
            if detach:
                raise
            run.output.say(f"{error.message}.")
        greet(run, cluster, took_s, detach=detach)
        if not detach:
            report(run, cluster)
    except KeyboardInterrupt:
        if detach:
            raise
        run.output.say("\nStopping ...")
        with locked_cluster(run) as present:
            end(run, present)
        run.output.say("Stopped.")


@dev.command(
    "status",
    examples="""
        raftos dev status
        raftos dev status -o json
    """,
)
@pass_invocation
def status(run: Invocation) -> None:
    """Show each node's process, the leader and any partition."""
    cluster = place_of(run).current()
    show(run, cluster)
    if cluster.is_stopped:
        run.output.say("This cluster is stopped; `raftos dev start` starts it again with its data.")


@dev.command(
    "kill",
    examples="""
        raftos dev kill 1      SIGKILL: simulate a crash of the daemon
    """,
)
@node_argument
@pass_invocation
def kill(run: Invocation, number: Node) -> None:
    """Kill the daemon of node N (SIGKILL).

    N is a number, a name or `leader`. The node's tasks keep running; `raftos dev crash` kills them too.
    """
    with locked_cluster(run) as cluster:
        member = find_node(run, cluster, number)
        was_alive = cluster.process(member) is not None
        cluster.kill([member])
    outcome = "is dead" if was_alive else "was not running"
    report_member(
        run,
        cluster,
        member,
        f"{member.name} {outcome}; `raftos dev restart {member.number}` starts it again.",
    )


@dev.command(
    "pause",
    examples="""
        raftos dev pause 2      SIGSTOP: simulate a hang
        raftos dev resume 2
    """,
)
@node_argument
@pass_invocation
def pause(run: Invocation, number: Node) -> None:
    """Pause member N (SIGSTOP)."""
    with locked_cluster(run) as cluster:
        member = find_node(run, cluster, number)
        cluster.pause(member)
    report_member(
        run, cluster, member, f"{member.name} is paused; `raftos dev resume {member.number}` resumes it."
    )


@dev.command(
    "resume",
    examples="""
        raftos dev resume 2
    """,
)
@number_argument
@pass_invocation
def resume(run: Invocation, number: Node) -> None:
    """Resume the paused member N (SIGCONT)."""
    with locked_cluster(run) as cluster:
        member = find_node(run, cluster, number)
        cluster.resume(member)
    report_member(run, cluster, member, f"{member.name} is running.")


@dev.command(
    "restart",
    examples="""
        raftos dev restart 1
    """,
)
@node_argument
@pass_invocation
def restart(run: Invocation, number: Node) -> None:
    """Restart member N with its data, or start it if it is stopped."""
    from raftos.dev import startup

    with locked_cluster(run) as cluster:
        member = find_node(run, cluster, number)
        if number == LEADER and (warning := cluster.wrong_leader_warning(member)):
            run.output.warn(warning)
        with start_timeout(run) as timeout:
            caught_up = startup.restart(cluster, member, *timeout)
    outcome = "is back" if caught_up else "is running, but has not caught up yet"
    report_member(run, cluster, member, f"{member.name} {outcome}.")


@dev.command(
    "logs",
    examples="""
        raftos dev logs
        raftos dev logs 1 -f --lines 0
        raftos dev logs 1 -o json | jq .event
    """,
)
@click.argument(
    "number", metavar="[N]", type=NumberOrLeader(), required=False, shell_complete=complete_numbers
)
@click.option("-f", "--follow", is_flag=True, help="Follow new entries until Ctrl-C.")
@click.option(
    "--lines",
    type=WholeNumber(0),
    metavar="N",
    help=f"Show the last N lines.  [default: all; {SHOWN_LINES} on a terminal or with -f]",
)
@pass_invocation
def logs(run: Invocation, number: Node | None, follow: bool, lines: int | None) -> None:
    """Print the log of node N, or of all nodes in order of time.

    -o json prints raw records.
    """
    from raftos.dev import logs

    cluster = place_of(run).current()
    nodes = cluster.machines if number is None else [find_node(run, cluster, number)]
    files = {node.name: cluster.home(node).log_file for node in nodes}
    if lines is None:
        lines = SHOWN_LINES if follow else limit_for(run.output, None, on_terminal=SHOWN_LINES) or sys.maxsize
    for name, line in logs.tail(files, lines, follow=follow):
        prefix = f"{name} " if number is None else ""
        echo(line if run.output.as_json else prefix + logs.readable(line))


@dev.command(
    "stop",
    examples="""
        raftos dev stop
        raftos dev stop --purge
    """,
)
@click.option("--purge", is_flag=True, help="Delete its data, volumes and context as well.")
@pass_invocation
def stop(run: Invocation, purge: bool) -> None:
    """Stop all members and keep their data."""
    with locked_cluster(run, half_made=True) as cluster:
        stopped = [member.name for member in cluster.living()]
        if purge:  # Delete before writing anything, because the disk may be full.
            cluster.stop(cluster.machines)
            cluster.purge()
            with announcing_context(run):
                place_of(run).forget()
        else:
            end(run, cluster)
    run.output.data({"stopped": stopped, "purged": purge}, lambda: None)
    run.output.say(_stopped_message(stopped, purge=purge))


def _stopped_message(stopped: list[str], *, purge: bool) -> str:
    outcome = f"Stopped {', '.join(stopped)}." if stopped else "Nothing was running."
    return f"{outcome} The data is {'deleted' if purge else 'kept; `raftos dev start` reuses it'}."


# Helpers shared by the commands.


def prepare(name: str, directory: Path, size: int | None, *, fresh: bool) -> DevCluster:
    """Open the cluster in `directory`, or create one. Raises InvalidInput, Conflict."""
    from raftos.dev.cluster import DevCluster

    try:
        cluster = DevCluster.open(directory, half_made=fresh)
    except NotFound:
        return DevCluster.create(directory, size or 3, name=name)
    check_not_running(cluster)
    if fresh:
        cluster.purge()
        return DevCluster.create(directory, size or 3, name=name)
    if cluster.record.cluster != name:
        raise InvalidInput(
            f"{directory} contains the dev cluster {cluster.record.cluster!r}; start it with --context "
            f"{cluster.record.cluster}, or choose another directory"
        )
    if size not in {None, len(cluster.members)}:
        raise InvalidInput(
            f"{directory} contains a cluster of {len(cluster.members)} members, not {size}; omit --nodes to "
            "reuse it, or add --fresh to delete it and start from scratch"
        )
    return cluster


def end(run: Invocation, cluster: DevCluster) -> None:
    """Stop all nodes and clear their saved pids. A failed save is only reported: stale pids are harmless."""
    from raftos.agent.teardown import interrupting_tasks, wait_for_stopping_jobs

    with ExitStack() as stack:
        # Tasks stop first, because jobs need the members to store their checkpoints.
        for node in cluster.machines:
            stack.enter_context(interrupting_tasks(cluster.home(node).data))
        for node in cluster.machines:
            on_wait = partial(run.output.say, f"Waiting for the jobs that are stopping on {node.name}.")
            wait_for_stopping_jobs(cluster.home(node).data, on_wait)
        cluster.stop(cluster.machines)
    try:
        cluster.forget_processes()
    except OSError as error:
        run.output.say(
            f"All members have stopped, but {cluster.directory} could not record it ({error.strerror}); "
            "`raftos dev status` shows them as dead."
        )


def node_value(cluster: DevCluster, member: Member) -> dict[str, Any]:
    """Return the JSON form of a node's status."""
    return {
        "name": member.name,
        "pid": member.pid,
        "endpoint": member.endpoint if member.api_port else None,
        "state": cluster.state(member),
        "data_dir": str(cluster.home(member).data),
    }


def partitions_value(cluster: DevCluster) -> list[tuple[list[str], list[str]]]:
    """Return the node names on the two sides of each partition."""
    from raftos.dev import partitions

    return [each.sides(cluster.names) for each in partitions.load(cluster.directory)]


def show(run: Invocation, cluster: DevCluster) -> None:
    """Print all members and the leader, as `dev status` does."""
    from raftos.dev.startup import leader_of, learners_of, partition_lines

    nodes = [node_value(cluster, member) for member in cluster.machines]
    if cluster.record.etcd:
        names = [each.name for each in cluster.active if each.etcd_port]
        etcd = dict(zip(names, cluster.etcd_endpoints, strict=True))
        nodes = [{**node, "etcd_endpoint": etcd.get(node["name"])} for node in nodes]
    agents = {agent.name for agent in cluster.record.agents}
    leader = leader_of(cluster)

    def table() -> None:
        learners = learners_of(cluster)
        columns = [
            Column("NODE"),
            Column("STATE"),
            Column("ROLE"),
            Column("PID", number=True),
            Column("ENDPOINT"),
        ]
        rows = [
            [
                node["name"],
                node["state"],
                "agent" if node["name"] in agents else _role(node, leader, learners),
                node["pid"],
                node["endpoint"],
            ]
            for node in nodes
        ]
        if cluster.record.etcd:
            columns.append(Column("ETCD"))
            for row, node in zip(rows, nodes, strict=True):
                row.append(node.get("etcd_endpoint"))
        print_table(columns, rows)
        for line in partition_lines(cluster):
            echo(line)

    run.output.data({"nodes": nodes, "leader": leader, "partitions": partitions_value(cluster)}, table)


def _role(node: dict[str, Any], leader: str | None, learners: set[str]) -> str | None:
    """Return a running member's Raft role; None if it is not running or there is no leader."""
    if node["state"] != "running" or leader is None:
        return None
    if node["name"] == leader:
        return "leader"
    return "learner" if node["name"] in learners else "follower"


def report_member(run: Invocation, cluster: DevCluster, member: Member, message: str) -> None:
    """Print a member's status as JSON, or `message` for table output."""
    run.output.data(node_value(cluster, member), lambda: None)
    run.output.say(message)


def greet(run: Invocation, cluster: DevCluster, took_s: float, *, detach: bool) -> None:
    """Print that the cluster is ready, and some commands to try."""
    endpoints = ", ".join(cluster.etcd_endpoints)
    lines = [
        "",
        f"Ready for writes after {took_s:.1f} s. Data in {cluster.directory}",
        *([f"etcd endpoints: {endpoints}", "etcd clients must log in."] if cluster.record.etcd else []),
        "",
        "  raftos kv put greeting hello",
        "  raftos status",
        "  raftos dev kill 1               kill a member's daemon",
    ]
    if detach:
        lines += ["  raftos dev stop                 stop it and keep the data"]
    else:
        lines += ["", "Ctrl-C stops the cluster and keeps its data.", ""]
    run.output.say("\n".join(lines))


def report(run: Invocation, cluster: DevCluster) -> None:
    """Print changes in the cluster until another command stops it."""
    from raftos.dev.startup import Watch

    sys.stdout.flush()
    for line in Watch(cluster):
        run.output.say(f"{time.strftime('%H:%M:%S')} {line}")
    run.output.say("Stopped.")
