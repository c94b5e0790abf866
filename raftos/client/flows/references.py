"""Checks the rooms and nodes that a flow's steps name, before anything of the flow is written."""

from __future__ import annotations

from contextlib import suppress

from raftos.client.core import Core
from raftos.client.flows.records import Manifest
from raftos.client.options.spec import node_names
from raftos.errors import NotEnabled
from raftos.state.domains.tasks.types import CheckReferences, ReferencesChecked


async def check_references(core: Core, manifest: Manifest) -> None:
    """Raise the error with which a room or an excluded node would reject a step's submission."""
    queries = []
    for step in manifest.steps:
        room = step.arguments.get("notify")
        excluded = node_names(step.arguments.get("exclude_nodes", ()))
        if room or excluded:
            queries.append(CheckReferences(room, excluded))
    with suppress(NotEnabled):  # During a rolling upgrade, only the submissions are checked.
        for query in dict.fromkeys(queries):
            await core.query(query, ReferencesChecked)
