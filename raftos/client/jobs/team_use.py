"""Checks that a team can use what its work names, before anything of that work is staged.

The author may be able to read an input that the team cannot, and the task would only fail when it starts.
"""

from __future__ import annotations

from raftos.client.core import Core
from raftos.client.jobs.stored_inputs import StoredRequest
from raftos.state.command import MAX_ROWS
from raftos.state.domains.tasks.reference_types import CheckReferences, ReferencesChecked, TeamUse
from raftos.state.domains.tasks.spec import Spec


def team_queries(team: str, spec: Spec, stored: StoredRequest | None) -> list[CheckReferences]:
    """Return the queries that check one job of a team."""
    inputs = stored.readable_paths() if stored else []
    use = TeamUse(team, secrets=tuple(spec.secret_names), output_to=spec.output_to)
    batches = (tuple(inputs[at : at + MAX_ROWS]) for at in range(0, len(inputs), MAX_ROWS))
    of_inputs = [CheckReferences(use=TeamUse(team, inputs=batch)) for batch in batches]
    return [CheckReferences(spec.notify, spec.exclude_nodes, use), *of_inputs]


async def check_team_use(core: Core, team: str, spec: Spec, stored: StoredRequest | None = None) -> None:
    """Raise Denied unless the caller may submit this job as the team. Raises NotFound for an unknown team."""
    for query in team_queries(team, spec, stored):
        await core.query(query, ReferencesChecked)
