"""`raftos ps` and `raftos top`: list the processes of all nodes."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from raftos_cli.common.base import Command, Duration, Invocation, Text, pass_invocation
from raftos_cli.common.lists import limit_for, limit_option
from raftos_cli.common.names import machines
from raftos_cli.common.output import Column, print_table, table_lines
from raftos_cli.common.sizes import listed, readable_size

if TYPE_CHECKING:
    from raftos.rpc.cluster import Status
    from raftos.rpc.machines import Process, Processes

COLUMNS = (
    Column("NODE"),
    Column("PID", number=True),
    Column("USER"),
    Column("CPU", number=True),
    Column("MEMORY", number=True),
    Column("TASK"),
    Column("NAME"),
)
MAX_PROCESSES = 10_000
"""The most that a node reports."""
SHOWN_PROCESSES = 20
"""The busiest ones, on one screen."""
BAR = 20
CLEAR = "\x1b[2J"
HOME = "\x1b[H"
REST = "\x1b[J"

node_option = click.option(
    "--node", type=Text(), metavar="NODE", shell_complete=machines, help="Show only processes on this node."
)
sort_option = click.option(
    "--sort",
    type=click.Choice(["cpu", "memory", "pid"]),
    default="cpu",
    help="Sort order.  [default: cpu]",
)


@click.command(
    "ps",
    cls=Command,
    examples="""
        raftos ps
        raftos ps --node n2 --sort memory
        raftos ps -o json | jq '.items[] | select(.task)'
    """,
)
@node_option
@sort_option
@limit_option("processes", on_terminal=SHOWN_PROCESSES, maximum=MAX_PROCESSES)
@pass_invocation
def ps(run: Invocation, node: str | None, sort: str, limit: int | None) -> None:
    """List processes on all nodes, busiest first."""
    limit = limit_for(run.output, limit, on_terminal=SHOWN_PROCESSES)
    fetched = MAX_PROCESSES if limit is None else min(limit + 1, MAX_PROCESSES)
    with run.client() as client:
        found = client.machines.processes(node, sort=sort, limit=fetched)
    items = in_order(found.items, sort)[:limit]
    run.output.data(
        {"items": items, "silent": found.silent}, lambda: print_table(COLUMNS, [_row(each) for each in items])
    )
    if len(found.items) > len(items):
        run.output.warn(f"more processes are not shown; raise --limit above {limit}")
    else:
        _warn_of_full_nodes(run, found)
    if found.silent:
        run.output.warn(f"no response from {listed(found.silent)}")


def _warn_of_full_nodes(run: Invocation, found: Processes) -> None:
    if MAX_PROCESSES in Counter(each.node for each in found.items).values():
        run.output.warn(f"processes after the first {MAX_PROCESSES} of a node are not shown")


def in_order(items: Sequence[Process], sort: str) -> list[Process]:
    """Sort processes from all nodes in the order that each node uses for its own."""
    keys = {
        "cpu": lambda each: (-each.cpu_percent, -each.memory_bytes),
        "memory": lambda each: (-each.memory_bytes, -each.cpu_percent),
        "pid": lambda each: (each.pid, each.node),
    }
    return sorted(items, key=keys[sort])


def _row(found: Process) -> list[Any]:
    """Return a process's row in the table."""
    memory = (
        readable_size(found.memory_bytes) if sys.stdout.isatty() else f"{found.memory_bytes / 2**20:.0f}M"
    )
    return [found.node, found.pid, found.user, f"{found.cpu_percent:.0f}%", memory, found.task, found.name]


@click.command(
    "top",
    cls=Command,
    examples="""
        raftos top
        raftos top --node n2 --sort memory --every 5s
    """,
)
@node_option
@sort_option
@click.option(
    "--every", type=Duration(), default=2.0, metavar="DURATION", help="Refresh interval.  [default: 2s]"
)
@pass_invocation
def top(run: Invocation, node: str | None, sort: str, every: float) -> None:
    """Show nodes and their busiest processes, until Ctrl-C."""
    from shutil import get_terminal_size

    live = sys.stdout.isatty()
    click.echo(CLEAR if live else "", nl=False)
    with run.client() as client:
        while True:
            size = get_terminal_size()
            found = client.machines.processes(node, sort=sort, limit=size.lines if live else MAX_PROCESSES)
            status = client.status()
            lines = [*_bars(status, node), "", *_busiest(found, sort)]
            if not live:
                click.echo("\n".join(lines))
                _warn_of_full_nodes(run, found)
                return
            shown = "\x1b[K\n".join(lines[: size.lines - 1])
            click.echo(f"{HOME}{shown}{REST}", nl=False)
            time.sleep(every)


def _bars(status: Status, node: str | None) -> list[str]:
    """Return one line per node with its CPU and memory usage and its task count."""
    lines = []
    for each in status.nodes:
        if node not in {None, each.name}:
            continue
        if each.load is None:
            lines.append(f"{each.name:<12} {each.state}")
            continue
        cpu = each.load.get("cpu_percent", 0)
        memory = each.load.get("memory_percent", 0)
        tasks = each.load.get("tasks_running", 0)
        lines.append(f"{each.name:<12} cpu {_bar(cpu)}  mem {_bar(memory)}  {tasks} tasks")
    return lines


def _bar(percent: float) -> str:
    """Draw a percentage as a bar, followed by its number."""
    filled = round(min(percent, 100) * BAR / 100)
    return f"{'█' * filled}{'░' * (BAR - filled)}{percent:4.0f}%"


def _busiest(found: Processes, sort: str) -> list[str]:
    """Render the processes as the lines of a sorted table."""
    return table_lines(COLUMNS, [_row(each) for each in in_order(found.items, sort)])
