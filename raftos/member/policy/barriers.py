"""Says which RPCs a member serves without a recent read barrier. Every other RPC needs one."""

from __future__ import annotations

import msgspec

WITHOUT_QUORUM = frozenset({
    "status", "whoami", "leader", "history", "cluster.busiest", "cluster.level", "cluster.seed",
    "cluster.compact", "beacons", "beacons.announce", "access.hash_password",
    "login.certificate", "login.code", "login.draft_token", "login.grants", "login.jwt", "login.s3",
    "login.permissions",
    "services.prometheus", "services.traefik", "services.sign_client", "services.sign_instance",
    "stores.has", "stores.keep", "stores.promote", "stores.read",
    "agents.sync", "agents.return",
})  # fmt: skip
"""These must work in an outage, so the member's own state authorizes them (docs/security.md)."""

ON_OWN_NODE = frozenset(
    {"exec", "exec.read", "exec.stop", "exec.write", "processes", "services.stats", "tasks.logs"}
)
"""These work without a quorum if they name the member that receives them."""

READS = frozenset({
    "access.belongings", "access.plan_handover", "agents.renew_tokens", "cluster.members",
    "definitions.compare", "login.dependents", "login.tokens", "secrets.export_keys", "secrets.get",
    "snapshot", "chunks.group", "chunks.lacking", "stores.inspect",
})  # fmt: skip
"""These pass a barrier of their own where they need current data, and are authorized again after it."""

CHECKED_LATER = frozenset(
    {"files.get_many", "files.put_many", "inodes.write", "secrets.set", "logout", "flows.states"}
)
"""These take effect only through a read or write that is authorized again, or only end their own login."""

_EXEMPT = WITHOUT_QUORUM | READS | CHECKED_LATER


def needs_barrier(name: str, request: msgspec.Struct, own_node: str) -> bool:
    """Return whether an RPC may be authorized only after a recent read barrier."""
    if name in ON_OWN_NODE:
        return getattr(request, "node", None) != own_node
    return name not in _EXEMPT
