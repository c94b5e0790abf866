"""The steps that change the cluster instead of a host. Any member's host can run them."""

import json
import time

from . import cluster_lock
from .client import EXIT_UNAVAILABLE, call, fetch_status, query
from .health import NO_LEADER
from .model import Failure, Json
from .system import Pending, wait_for
from .unit import Unit

ROOTS_RENEWAL_S = 120
"""Nodes and gateways look for new root certificates once a minute."""


def run_command(arguments: list[str]) -> None:
    call(*arguments)


def enable_level(level: int) -> None:
    newest = query("level", "show")["newest"]
    if newest != level:
        raise Failure(f"the members run a build of level {newest}, not {level}; include them in --limit")
    call("level", "enable")


def issue_admin_token(saved_token: str | None) -> Json:
    """Create a token for the controller, unless its saved one works."""
    token = saved_token
    if not token or call("status", environment={"RAFTOS_TOKEN": token}, check=False).returncode:
        token = query("token", "create", "--role=admin", "--name=ansible-admin")["token"]
    return {"login": {"token": token, "cluster_id": Unit("member").config()["cluster_id"]}}


def issue_join_tokens(hosts: list[str], replaced_names: list[str], timeout_s: float) -> Json:
    """Create a token for each host's agent, and revoke the credentials that reinstalled agents have lost."""
    replaced_ids = {node["id"] for node in _agents(query("status"), replaced_names)}
    if replaced_ids:
        await_agents_down(replaced_names, timeout_s)
        for token in query("token", "ls")["items"]:
            if token["role"] == "agent" and token["name"] in replaced_ids:
                call("token", "revoke", token["id"])
    create = ("token", "create", "--role=agent", "--uses=1", "--ttl=1h")
    return {"join_tokens": {host: query(*create)["token"] for host in hosts}}


def _agents(status: Json, names: list[str]) -> list[Json]:
    return [node for node in status["nodes"] if node["role"] == "agent" and node["name"] in names]


def await_agents_down(names: list[str], timeout_s: float) -> None:
    def probe() -> Pending | None:
        status = fetch_status()
        if status is None:
            return NO_LEADER
        alive = [node["name"] for node in _agents(status, names) if node["state"] != "down"]
        return Pending(f"{', '.join(alive)} still runs") if alive else None

    wait_for("the former agent to be marked down", probe, timeout_s)


def check_volumes(names: list[str]) -> None:
    """Raise Failure if one of these nodes has a volume."""
    volumes = [each for each in query("volume", "ls")["items"] if each["state"] != "removing"]
    stranded = [f"{each['name']} on {each['node']}" for each in volumes if each["node"] in names]
    if stranded:
        raise Failure(
            f"no other node has these volumes: {', '.join(stranded)}; run `raftos volume move NAME NODE "
            "--wait` for each, or abandon them with `-e raftos_force=true`"
        )


def drain(name: str, timeout_s: float) -> None:
    def probe() -> Pending | None:
        if not call("node", "drain", name, "--wait", "--wait-timeout=5s", check=False).returncode:
            return None
        left = len(query("task", "ls", f"--node={name}", "--state=running")["items"])
        advice = f"cancel them, add `-e raftos_force=true`, or keep it with `raftos node undrain {name}`"
        return Pending(f"{left} still run; {advice}", left)

    wait_for(f"the tasks of {name} to end", probe, timeout_s)


def remove_live_member(name: str, timeout_s: float, *, force: bool) -> Json:
    return cluster_lock.acquire(timeout_s).then("remove_node", name=name, timeout_s=timeout_s, force=force)


def remove_node(
    name: str, timeout_s: float, *, force: bool, lock_token: int | None = None, undrain: bool = False
) -> Json:
    """With `undrain`, a later node of this name does not inherit the drain."""
    command = ["node", "remove", name, "--yes", "--wait-timeout=30s"]
    if force:
        command.append("--force")
    warnings: list[str] = []

    def probe() -> Pending | None:
        renew()
        done = call(*command, check=False)
        report = done.stderr.strip()
        if done.returncode == EXIT_UNAVAILABLE:
            return Pending(report, report)
        if done.returncode:
            raise Failure(f"the cluster did not remove {name}: {report}")
        warnings.extend(report.splitlines())
        return None

    with cluster_lock.holding(lock_token) as renew:
        wait_for(f"the removal of {name}", probe, timeout_s)
    if undrain:
        call("node", "undrain", name, check=False)  # It fails if the name has no drain.
    return {"warnings": warnings}


def await_service_roots() -> None:
    """Pause between the rounds of a rotation, if a service uses mutual TLS."""
    for service in query("service", "ls")["items"]:
        if any(version.get("tls") for version in query("service", "show", service["name"])["versions"]):
            time.sleep(ROOTS_RENEWAL_S)
            return


def await_old_secret_unused(timeout_s: float) -> None:
    def probe() -> Pending | None:
        done = call("status", "--check-rotation", check=False)
        if not done.returncode:
            return None
        warnings = json.loads(done.stdout or "{}").get("warnings", [])
        users = [each["message"] for each in warnings if each["alarm"] == "OLD_SECRET"]
        return Pending("; ".join(users) or done.stderr.strip())

    wait_for("the old secret to be unused", probe, timeout_s)
