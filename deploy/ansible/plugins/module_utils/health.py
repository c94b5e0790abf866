"""Waits for this host's daemons, and for the cluster."""

import re
import shutil
from collections.abc import Callable, Hashable
from dataclasses import asdict
from pathlib import Path

from . import cluster_lock
from .client import fetch_status
from .model import VOTER_ROLES, Failure, Json, Kind
from .mounts import nearest_existing
from .system import Pending, wait_for
from .unit import Unit

MAX_CRASHES = 3
"""A daemon that exits this often during one wait is not going to start."""
PROGRESS_BYTES = 64 << 20
"""A disk that fills by this much shows that a transfer advances; logs alone take long to do that."""
ALL_HEALTHY = "all members to be healthy"
NO_LEADER = Pending("no member with a leader responds", "no leader")


def await_members(names: list[str], timeout_s: float) -> None:
    """Wait until all of the cluster's members are healthy, and `names` are among them."""
    wait_for(ALL_HEALTHY, lambda: members_pending(fetch_status(), names), timeout_s)


def await_level(level: int, timeout_s: float) -> None:
    """Wait until the members have migrated their state to at least this feature level."""

    def probe() -> Pending | None:
        status = fetch_status()
        if status and status["level"] >= level:
            return None
        return Pending("the members are migrating their state", _disk_position(Unit("member")))

    wait_for(f"level {level}", probe, timeout_s)


def lock_members(
    names: list[str], timeout_s: float, lease_s: int = cluster_lock.LEASE_S
) -> cluster_lock.Grant:
    """Wait until a member may stop: as `await_members`, but under the lock."""
    return cluster_lock.acquire(
        timeout_s, ALL_HEALTHY, lambda: members_pending(fetch_status(), names), lease_s
    )


def await_turn_to_reboot(names: list[str], timeout_s: int) -> Json:
    return asdict(lock_members(names, timeout_s, lease_s=timeout_s + cluster_lock.LEASE_S))


def members_pending(status: Json | None, names: list[str]) -> Pending | None:
    if not (status and status["leader"]):
        return NO_LEADER
    voters = {node["name"] for node in status["nodes"] if _is_live_voter(node)}
    missing = [f"{name} is not a live voter" for name in names if name not in voters]
    blockers = [f"{each['node'] or 'the cluster'}: {each['message']}" for each in status["blockers"]]
    if not (missing or blockers):
        return None
    return Pending("; ".join(missing + blockers), (*missing, *map(_position_of, status["blockers"])))


def _position_of(blocker: Json) -> Hashable:
    if blocker["kind"] == "replicas":
        return blocker["node"], blocker["message"]
    # The lag of a stuck member changes with every write, so only its magnitude counts.
    return blocker["node"], re.sub(r"\d+", lambda count: str(int(count[0]).bit_length()), blocker["message"])


def _is_live_voter(node: Json) -> bool:
    return node["role"] in VOTER_ROLES and node["state"] == "alive" and node["applied_index"] is not None


def member_pending(unit: Unit) -> Pending | None:
    """Return None if this host's member is a live voter."""
    own_id = unit.config().get("member_id")
    status = fetch_status() if own_id else None
    nodes = status["nodes"] if status and status["leader"] else []
    if any(node["id"] == own_id and _is_live_voter(node) for node in nodes):
        return None
    return Pending("it is not a live voter of a cluster with a leader", _disk_position(unit))


def _agent_pending(unit: Unit) -> Pending | None:
    return None if Path(unit.variables["RAFTOS_READY_FILE"]).exists() else Pending("it has not registered")


def _restore_pending(unit: Unit) -> Pending | None:
    if unit.config() and not (unit.folder / "restore.json").exists():
        return None
    return Pending("the backup is not restored yet", _disk_position(unit))


def _disk_position(unit: Unit) -> int:
    return shutil.disk_usage(nearest_existing(unit.folder / "data")).used // PROGRESS_BYTES


def await_daemon(
    kind: Kind, timeout_s: float, *, may_crash: bool = False, lock_token: int | None = None
) -> None:
    """Wait until the daemon serves, and then release the lock that was acquired to stop it."""
    with cluster_lock.holding(lock_token) as renew:

        def probe(unit: Unit) -> Pending | None:
            pending = member_pending(unit) if kind == "member" else _agent_pending(unit)
            if pending:
                renew()
            return pending

        _watch(kind, f"this host's {kind}", probe, timeout_s, may_crash=may_crash)


def await_restore(timeout_s: float) -> None:
    _watch("member", "the restore", _restore_pending, timeout_s, may_crash=False)


def _watch(
    kind: Kind, goal: str, probe: Callable[[Unit], Pending | None], timeout_s: float, *, may_crash: bool
) -> None:
    """Wait for `probe`, but fail early if the daemon does not stay up."""
    before = Unit(kind)

    def probe_unit() -> Pending | None:
        unit = Unit(kind)
        has_ended = unit.properties["ActiveState"] == "failed"
        if not may_crash and (has_ended or unit.restarts - before.restarts >= MAX_CRASHES):
            raise Failure(f"{unit.name} does not stay up")
        return probe(unit)

    try:
        wait_for(goal, probe_unit, timeout_s)
    except Failure as error:
        raise Failure(f"{error}; {before.last_log_lines()}") from error
