"""All RPC namespaces by name. To add one, write its module, list it here, and add its handlers.

Routes, `/openapi.json` and docs/api.md are derived from this table; a test checks that each RPC has a
handler.
"""

from __future__ import annotations

from typing import Any

from raftos.rpc import (
    access,
    agents,
    beacons,
    chunks,
    cluster,
    contracts,
    definitions,
    history,
    inodes,
    jobs,
    machines,
    secrets,
    services,
    sessions,
    snapshot,
    users,
)
from raftos.rpc.base import Verb

SERVICES: dict[str, tuple[Verb[Any, Any], ...]] = {
    "access": (*access.VERBS, *users.VERBS),
    "cluster": cluster.VERBS,
    "history": history.VERBS,
    "snapshot": snapshot.VERBS,
    "beacons": beacons.VERBS,
    "agents": agents.VERBS,
    "machines": machines.VERBS,
    "contracts": contracts.VERBS,
    "chunks": chunks.VERBS,
    "inodes": inodes.VERBS,
    "definitions": definitions.VERBS,
    "jobs": jobs.VERBS,
    "secrets": secrets.VERBS,
    "services": services.VERBS,
    "sessions": sessions.VERBS,
}
