"""Checks what a flow's steps name, before anything of the flow is written."""

from __future__ import annotations

from contextlib import suppress

from raftos.client.core import Core
from raftos.client.flows.records import Manifest
from raftos.client.jobs.owners import Owner
from raftos.client.jobs.team_use import team_queries
from raftos.client.options.spec import build_spec, node_names
from raftos.errors import Denied, NotEnabled, NotFound
from raftos.state.domains.access.policy_types import CheckAccess, Decision
from raftos.state.domains.tasks.spec import Spec
from raftos.state.domains.tasks.types import CheckReferences, ReferencesChecked


async def check_references(core: Core, manifest: Manifest, team: str | None) -> None:
    """Raise the error with which a room, an excluded node or the team's grants would reject a step.

    The manifest's stored inputs must not be fixed yet.
    """
    queries = []
    for step in manifest.steps:
        room = step.arguments.get("notify")
        excluded = node_names(step.arguments.get("exclude_nodes", ()))
        if team:
            queries += team_queries(team, build_spec("task", Spec(()), step.arguments), step.stored)
        elif room or excluded:
            queries.append(CheckReferences(room, excluded))
    with suppress(NotEnabled):  # During a rolling upgrade, only the submissions are checked.
        for query in dict.fromkeys(queries):
            await core.query(query, ReferencesChecked)


async def check_owners_grants(core: Core, manifest: Manifest, owner: Owner) -> None:
    """Raise Denied if the steps that an admin plans for another user name what that user cannot use."""
    queries = []
    for step in manifest.steps:
        spec = build_spec("task", Spec(()), step.arguments)
        inputs = step.stored.readable_paths() if step.stored else []
        queries += [CheckAccess(owner.principal, f"files:{path}", "read") for path in inputs]
        if spec.output_to:
            queries.append(CheckAccess(owner.principal, f"files:{spec.output_to}", "write"))
    with suppress(NotFound):  # The owner was removed, so the trigger is suspended until it is transferred.
        for query in dict.fromkeys(queries):
            if not (await core.query(query, Decision)).allowed:
                raise Denied(f"this work runs as {owner.name!r}, who cannot {query.mode} {query.resource!r}")
