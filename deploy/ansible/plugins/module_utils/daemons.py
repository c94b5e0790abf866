"""Configures, starts and stops this host's daemons.

A member that serves is stopped only after `await_members`, and its files change only then. The settings file
is written last, so a process that has its stamp also has the unit and the build.
"""

import shutil
from pathlib import Path

from .builds import BUILDS, select_build
from .envfile import format_environment
from .health import await_daemon, await_members, member_pending
from .model import BOOTSTRAP_FILE, REQUEST_FILE, SETTINGS_FILES, UNITS_DIR, Environment, Failure, Json, Kind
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


def start_member(spec: Json, timeout_s: float) -> None:
    """Start a member that did not serve when it was inspected."""
    unit = Unit("member")
    if unit.pid and member_pending(unit) is None:  # It has recovered since.
        await_members([], timeout_s)
    configure([spec])
    run("systemctl", "restart", unit.name)


def restart_member(spec: Json, names: list[str], timeout_s: float) -> None:
    await_members(names, timeout_s)
    configure([spec])
    run("systemctl", "restart", "raftos.service")
    await_daemon("member", timeout_s)


def change_secrets(secrets: list[str], names: list[str], timeout_s: float) -> None:
    await_members(names, timeout_s)
    _write_secrets(Unit("member"), secrets)
    run("systemctl", "restart", "raftos.service")
    await_daemon("member", timeout_s)


def restart_agent(spec: Json, timeout_s: float, token: str | None = None) -> None:
    configure([spec])
    unit = Unit("agent")
    if token:
        write_file(unit.variables["RAFTOS_TOKEN_FILE"], token + "\n")
    delete_file(unit.variables["RAFTOS_READY_FILE"])
    run("systemctl", "restart", unit.name)
    await_daemon("agent", timeout_s)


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
    write_file(BOOTSTRAP_FILE, format_environment(variables))
    configure([spec])
    running = Unit("member").running_variables() or {}
    is_started = (spec["settings"] | variables).items() <= running.items()  # By an interrupted run.
    if not (is_started and Unit("member").config()):
        run("systemctl", "restart", "raftos.service")


def forbid_bootstrap() -> None:
    delete_file(BOOTSTRAP_FILE)


def finish_request() -> None:
    delete_file(REQUEST_FILE)
