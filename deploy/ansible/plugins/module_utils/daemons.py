"""Configures, starts and stops this host's daemons.

Except in a full stop, a member that serves is stopped only after `lock_members`, and its files change only
then. The settings file is written last, so a process that has its stamp also has the unit and the build.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

from . import cluster_lock
from .builds import BUILDS, select_build
from .client import settled_status
from .envfile import format_environment
from .health import lock_members, member_pending
from .model import (
    BOOTSTRAP_FILE,
    PAUSED_FILE,
    REQUEST_FILE,
    SETTINGS_FILES,
    UNITS_DIR,
    Environment,
    Failure,
    Json,
    Kind,
    then,
)
from .system import delete_file, run, sync_directory, write_file
from .unit import Unit


def configure(specs: list[Json]) -> None:
    """Write the daemons' files, and restart nothing."""
    for spec in specs:
        unit = Unit(spec["kind"])
        if unit.properties["LoadState"] == "masked":
            raise Failure(f"{unit.name} was masked during this run; repeat it")
        if unit.kind == "member":
            _write_secrets(unit, spec["secrets"])
        _install_unit(unit, spec["build"], spec["drop_in"])
        select_build(spec["build"])
        write_file(unit.adopted_file, format_environment(spec["adopted"]))
        write_file(SETTINGS_FILES[unit.kind], format_environment(spec["settings"]))
        run("systemctl", "enable", "--force", "--no-reload", unit.name)
        sync_directory(Path("/etc/systemd/system/multi-user.target.wants"))
        run("systemctl", "daemon-reload")


def _install_unit(unit: Unit, build: str, drop_in: str) -> None:
    shipped = BUILDS / build / "share/raftos/systemd" / unit.name
    write_file(Path(UNITS_DIR, unit.name), shipped.read_text(), mode=0o644)
    write_file(unit.drop_in_file, drop_in, mode=0o644)
    delete_file(unit.recipe_file)
    run("systemctl", "daemon-reload")
    if build not in Unit(unit.kind).properties["ExecStart"]:
        raise Failure(f"a drop-in replaces the ExecStart of {unit.name}; see `systemctl cat {unit.name}`")


def _write_secrets(unit: Unit, secrets: list[str]) -> None:
    write_file(unit.secret_file, "\n".join(secrets) + "\n", owner="raftos")
    shutil.chown(unit.secret_file, "raftos")


def start_member(spec: Json, timeout_s: float) -> Json | None:
    """Start a member that did not serve when it was inspected."""
    unit = Unit("member")
    if unit.pid and (settled_status() or {}).get("leader"):
        # It has a process, which may be about to serve, as after another run has restarted it.
        grant = cluster_lock.acquire(timeout_s)
        if member_pending(unit) is None:  # It has recovered since.
            cluster_lock.release(grant.lock_token)
            return restart_member(spec, [], timeout_s)
        return _restart_locked(grant, lambda: configure([spec]), timeout_s)
    configure([spec])
    run("systemctl", "restart", unit.name)
    return None


def stop_member() -> None:
    run("systemctl", "stop", Unit("member").name)


def restart_member(spec: Json, names: list[str], timeout_s: float) -> Json:
    return _restart_locked(lock_members(names, timeout_s), lambda: configure([spec]), timeout_s)


def change_secrets(secrets: list[str], rotation: list[str], names: list[str], timeout_s: float) -> Json:
    """Do one round. `rotation` has the old and the new secret, with which any controller can finish."""

    def write_files() -> None:
        unit = Unit("member")
        write_file(unit.rotation_file, "\n".join(rotation) + "\n")
        _write_secrets(unit, secrets)

    return _restart_locked(lock_members(names, timeout_s), write_files, timeout_s)


def _restart_locked(grant: cluster_lock.Grant, write_files: Callable[[], None], timeout_s: float) -> Json:
    try:
        write_files()
        run("systemctl", "restart", "raftos.service")
    except (Failure, OSError):
        cluster_lock.release(grant.lock_token)
        raise
    return grant.then("await_daemon", kind="member", timeout_s=timeout_s)


def restart_agent(spec: Json, timeout_s: float, token: str | None = None) -> Json:
    configure([spec])
    unit = Unit("agent")
    if token:
        write_file(unit.variables["RAFTOS_TOKEN_FILE"], token + "\n")
        _redirect_agent(unit, spec["build"])
    delete_file(unit.variables["RAFTOS_READY_FILE"])
    run("systemctl", "restart", unit.name)
    return then("await_daemon", kind="agent", timeout_s=timeout_s)


def _redirect_agent(unit: Unit, build: str) -> None:
    """Give an agent the members' addresses if it has stored none of them, as after a restore onto new names.

    An agent whose credential is still valid keeps its stored endpoints, whatever RAFTOS_ENDPOINTS says.
    """
    endpoints = unit.variables["RAFTOS_ENDPOINTS"].split(",")
    stored = unit.config().get("endpoints", [])
    if not (unit.folder / "member.json").exists() or set(stored).intersection(endpoints):
        return
    run("systemctl", "stop", unit.name)
    options = [f"--join={endpoint}" for endpoint in endpoints]
    # If this fails, the wait for the agent reports that it has not registered.
    program = BUILDS / build / "bin/raftos"
    run(program, "start", "--agent", "--prepare", *options, environment=unit.variables, check=False)


def mask(kind: Kind) -> None:
    """Stop a daemon and its tasks, and keep it from starting again."""
    unit = Unit(kind)
    if unit.recipe_file.is_file():
        write_file(Path(UNITS_DIR, unit.name), unit.recipe_file.read_text(), mode=0o644)
        delete_file(unit.recipe_file)
    run("systemctl", "mask", "--now", unit.name)
    sync_directory(unit.recipe_file.parent)
    run("systemctl", "kill", unit.name, check=False)  # It fails if no task is left.


def bootstrap_member(spec: Json, request: str, variables: Environment, backup_dir: str | None) -> None:
    """Start a member with the permission to create or restore a cluster."""
    if backup_dir:
        if not Path(backup_dir, "raftos-backup.json").exists():
            raise Failure(f"{backup_dir} holds no backups; mount it, or correct raftos_backup")
        run("chown", "--recursive", "-H", "raftos", backup_dir)
    write_file(REQUEST_FILE, request)
    if "RAFTOS_RESTORE_PAUSED" in variables:
        write_file(PAUSED_FILE, "")
    else:
        delete_file(PAUSED_FILE)
    write_file(BOOTSTRAP_FILE, format_environment(variables))
    configure([spec])
    running = Unit("member").running_variables() or {}
    is_started = (spec["settings"] | variables).items() <= running.items()  # By an interrupted run.
    if not (is_started and Unit("member").config()):
        run("systemctl", "restart", "raftos.service")


def forbid_bootstrap() -> None:
    delete_file(BOOTSTRAP_FILE)


def forget_rotation() -> None:
    delete_file(Unit("member").rotation_file)


def finish_request() -> None:
    delete_file(REQUEST_FILE)
