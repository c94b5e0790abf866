"""Derives the files that a daemon should have, and compares them with what it has."""

import hashlib
import json
from dataclasses import dataclass

from ...module_utils.addresses import port_of
from ...module_utils.model import BOOTSTRAP_FILE, BUILDS_DIR, STAMP, Daemon, Environment, Failure, Kind
from .survey import Survey, build_of
from .types import GUIDE, Build

MANAGED = {
    "RAFTOS_SEEDS",
    "RAFTOS_ENDPOINTS",
    "RAFTOS_BOOTSTRAP",
    "RAFTOS_HOLD_LEVEL",
    "RAFTOS_REMOVE_DEAD_VOTERS",
    "RAFTOS_RESTORE_FROM",
    "RAFTOS_RESTORE_ID",
    "RAFTOS_RESTORE_PASSPHRASE_FILE",
    "RAFTOS_RESTORE_PAUSED",
}
"""The variables that come neither from the inventory nor from an adopted host."""
NO_RESTART = {"RAFTOS_SEEDS", "RAFTOS_ENDPOINTS", "RAFTOS_BOOTSTRAP"}
"""A node that has joined does not need their new values before its next start."""
KEY_SOURCES = {"RAFTOS_ENCRYPTION_KEY_FILE": "file", "RAFTOS_ENCRYPTION_KEY_COMMAND": "command"}
DROP_INS = {
    "member": "[Service]\nExecStart=\nExecStart={program} start\n" + f"EnvironmentFile=-{BOOTSTRAP_FILE}\n",
    "agent": "[Service]\nExecStart=\nExecStart={program} start --agent\n",
}


@dataclass(frozen=True, kw_only=True)
class Spec:
    """The desired state of one daemon."""

    kind: Kind
    build: str
    drop_in: str
    settings: Environment
    adopted: Environment
    """The part of `settings` that only the host records."""
    secrets: list[str]

    def is_written(self, daemon: Daemon) -> bool:
        has_settings = daemon.settings == self.settings and daemon.adopted == self.adopted
        return has_settings and daemon.drop_in == self.drop_in and daemon.is_enabled

    def is_running(self, daemon: Daemon) -> bool:
        running = daemon.running or {}
        # An edit by hand leaves the stamp as it was.
        edited = {name for name, _ in daemon.settings.items() ^ self.settings.items()} - NO_RESTART
        return all(running.get(name) == self.settings.get(name) for name in (STAMP, *edited))

    def restart_reason(self, daemon: Daemon) -> str:
        """Name the builds and the settings by which the daemon's process differs."""
        running = daemon.running or {}
        names = sorted((self.settings.keys() | daemon.settings.keys()) - {STAMP, *NO_RESTART})
        differing = [name for name in names if running.get(name) != self.settings.get(name)]
        changes = {
            "adds": [name for name in differing if name not in running],
            "changes": [name for name in differing if name in running and name in self.settings],
            "removes": [name for name in differing if name not in self.settings],
        }
        reasons = [f"{verb} {', '.join(listed)}" for verb, listed in changes.items() if listed]
        if build_of(daemon) != self.build:
            reasons.insert(0, f"replaces the build {build_of(daemon) or 'in /opt/raftos'} with {self.build}")
        return "; ".join(reasons) or "loads the files that an earlier run has written"


def seeds_of(survey: Survey) -> list[str]:
    return [survey.address(host) for host in survey.request.members]


def spec_of(survey: Survey, host: str, kind: Kind, build: Build, secrets: list[str]) -> Spec:
    """Return what this daemon should run with. Raises Failure for a change that a restart cannot make."""
    given = survey.request.nodes(kind)[host].settings
    own = {"RAFTOS_NAME": survey.name(host, kind)}
    defaults = {}
    if kind == "member":
        own["RAFTOS_ADVERTISE"] = survey.address(host)
        own["RAFTOS_SEEDS"] = ",".join(seeds_of(survey))
        own["RAFTOS_BOOTSTRAP"] = "false"
        own["RAFTOS_HOLD_LEVEL"] = "true"
    else:
        own["RAFTOS_ENDPOINTS"] = ",".join(f"https://{seed}" for seed in seeds_of(survey))
        defaults["RAFTOS_READY_FILE"] = "/run/raftos-agent.ready"
    replaced = {*MANAGED, *own, *given}
    adopted = {
        name: value for name, value in survey.daemon(host, kind).adopted.items() if name not in replaced
    }
    settings = defaults | adopted | {name: value for name, value in given.items() if value is not None} | own
    if change := _forbidden_change(survey, host, kind, settings):
        raise Failure(
            f"the inventory would change the {change} of the {kind} on {host}; see {GUIDE}#failures"
        )
    # A virtual environment works with only one version of Python.
    directory = f"{build.id}-py{survey.facts[host].python}"
    drop_in = DROP_INS[kind].format(program=f"{BUILDS_DIR}/{directory}/bin/raftos")
    stamped = sorted(item for item in settings.items() if item[0] not in NO_RESTART)
    settings[STAMP] = hashlib.sha256(json.dumps([drop_in, stamped]).encode()).hexdigest()[:16]
    return Spec(
        kind=kind,
        build=directory,
        drop_in=drop_in,
        settings=settings,
        adopted=adopted,
        secrets=_secrets_for(survey, host, secrets) if kind == "member" else [],
    )


def _forbidden_change(survey: Survey, host: str, kind: Kind, settings: Environment) -> str | None:
    daemon = survey.daemon(host, kind)
    node = survey.node(host, kind)
    if daemon.data == "empty":
        has_moved = (
            kind == "member" and node and node["endpoint"] not in {"", f"https://{survey.address(host)}"}
        )
        return "address" if has_moved else None
    if survey.setting(host, kind, "RAFTOS_NAME") not in {None, survey.name(host, kind)}:
        return "name"
    if kind == "member":
        if settings.get("RAFTOS_CLUSTER") not in {
            None,
            daemon.cluster,
            daemon.settings.get("RAFTOS_CLUSTER"),
        }:
            return "cluster name"
        if survey.given_address(host) not in {None, survey.address(host)}:
            return "address"
        if daemon.settings and port_of(settings.get("RAFTOS_LISTEN")) != port_of(
            daemon.settings.get("RAFTOS_LISTEN")
        ):
            return "port"
    wanted = _key_source(settings)
    allowed = [daemon.key_source, _key_source(daemon.settings)] if daemon.key_source else [{}]
    return None if wanted in allowed else "encryption"


def _key_source(settings: Environment) -> Environment:
    return {source: settings[name] for name, source in KEY_SOURCES.items() if settings.get(name)}


def _secrets_for(survey: Survey, host: str, secrets: list[str]) -> list[str]:
    """Return the content of a member's secret file, which never loses a secret that it has."""
    own = survey.facts[host].secrets
    if own and own[0] not in secrets:
        raise Failure(
            f"the secret file on {host} does not start with the cluster's secret, and is never replaced; "
            "if it is outdated, move it away"
        )
    is_in_use = any(own == survey.facts[each].secrets for each in survey.running_members())
    if own and (is_in_use or not set(own) < set(secrets)):
        return own
    return secrets
