"""`raftos bench`: benchmarks of the current cluster or of a temporary one."""

from __future__ import annotations

import click
from click.core import ParameterSource

from raftos_cli.common.base import Group, Invocation, WholeNumber, pass_invocation

bench = Group(
    "bench",
    help="Benchmark the cluster.",
    examples="""
        raftos bench tasks                              run `true` 1000 times
        raftos bench tasks --dry --tasks 10000 --nodes 1000
    """,
)


@bench.command(
    "tasks",
    examples="""
        raftos bench tasks --tasks 500
        raftos bench tasks --dry --tasks 10000 --nodes 1000
    """,
)
@click.option(
    "--tasks", "count", type=WholeNumber(1, 100_000), default=1_000, show_default=True, help="Task count."
)
@click.option(
    "--nodes",
    type=WholeNumber(1, 5_000),
    default=100,
    show_default=True,
    help="Number of simulated nodes for --dry.",
)
@click.option("--dry", is_flag=True, help="Use simulated nodes and a temporary cluster.")
@pass_invocation
def measure_tasks(run: Invocation, count: int, nodes: int, dry: bool) -> None:
    """Measure how many tasks are scheduled and completed per second.

    Without --dry, runs `true` on the cluster's nodes. With --dry, starts a temporary three-member cluster and
    --nodes simulated nodes that execute nothing, so only the leader is measured.
    """
    import msgspec

    from raftos_cli.bench import tasks

    if not dry and click.get_current_context().get_parameter_source("nodes") is not ParameterSource.DEFAULT:
        run.output.warn("--nodes has no effect without --dry; the tasks run on the cluster's own nodes")
    figures = tasks.dry(count, nodes) if dry else tasks.real(run, count)
    run.output.data(msgspec.to_builtins(figures), lambda: tasks.format_figures(figures))
