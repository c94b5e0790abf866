"""`raftos doctor`: runs all checks and prints their findings."""

from __future__ import annotations

from collections import defaultdict

import click

from raftos.errors import RaftosError
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.sanitizer import one_line
from raftos_cli.common.sizes import listed
from raftos_cli.doctor.finding import Finding

TIMEOUT_S = 5.0
MAX_EQUAL = 7
LEVELS = ("ok", "note", "problem")


@click.command(
    "doctor",
    cls=Command,
    examples="""
        raftos doctor
        raftos doctor -o jsonl | jq 'select(.level == "problem")'
    """,
)
@pass_invocation
def doctor(run: Invocation) -> int:
    """Check this host and the cluster, and suggest remedies.

    It changes nothing, and works without a quorum or a cluster. Exits 1 if it finds a problem.
    """
    from raftos_cli.doctor.host import check_host

    findings = sorted([*check_host(), *_check_cluster(run)], key=lambda each: LEVELS.index(each.level))
    items = [each.subject for each in findings] if run.format == "name" else findings
    run.output.data({"items": items}, lambda: summary(findings))
    return int(findings[-1].level == "problem")


def _check_cluster(run: Invocation) -> list[Finding]:
    import asyncio

    from raftos.client import contexts
    from raftos_cli.doctor.cluster import check_cluster

    try:
        target = contexts.resolve(run.endpoints, run.context)
        return asyncio.run(check_cluster(target, run.chosen_timeout_s or TIMEOUT_S))
    except RaftosError as error:
        remedy = "run `raftos login HOST`, or `raftos dev start` for a local cluster"
        return [Finding("problem", "cluster", error.message.partition(";")[0], remedy)]


def summary(findings: list[Finding]) -> str:
    """Format findings. Of many with the same text, only the first is shown in full."""
    groups = defaultdict[tuple[str, str], list[Finding]](list)
    lines = []
    for each in findings:
        groups[each.level, each.text].append(each)
    for first, *others in groups.values():
        rest = Finding(first.level, listed(each.subject for each in others), "the same; `-o json` lists all")
        lines += [first, rest] if len(others) >= MAX_EQUAL else [first, *others]
    return "\n".join(map(_lines, lines))


def _lines(finding: Finding) -> str:
    """Format a finding, with its remedy on a second line."""
    lines = [f"{finding.level:<9}{finding.subject}: {finding.text}"]
    if finding.remedy:
        lines.append(f"{'':<9}-> {finding.remedy}")
    return "\n".join(map(one_line, lines))
