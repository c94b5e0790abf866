"""What the controller and the hosts exchange, and where a host keeps its files."""

from dataclasses import dataclass, field
from typing import Any, Literal

Json = dict[str, Any]
Environment = dict[str, str]
Kind = Literal["member", "agent"]
Data = Literal["empty", "present", "partial", "removed", "unmounted", "locked"]
"""The state of a node's directory. `partial` has files but no membership, as during a rejoin."""

KINDS: tuple[Kind, Kind] = ("member", "agent")
UNITS = {"member": "raftos.service", "agent": "raftos-agent.service"}
SETTINGS_FILES = {"member": "/etc/raftos/environment", "agent": "/etc/raftos/agent"}
BUILDS_DIR = "/opt/raftos-builds"
UNITS_DIR = "/usr/local/lib/systemd/system"
"""Not in /etc, where a unit file could not be masked."""
BOOTSTRAP_FILE = "/etc/raftos/bootstrap"
"""The variables that permit a creation or restore. It is deleted as soon as the cluster exists."""
REQUEST_FILE = "/etc/raftos/unfinished-request"
"""Holds `create` or a backup's id until that run has ended, so that it can be repeated."""
PAUSED_FILE = "/etc/raftos/restored-paused"
"""Marks a cluster that was restored paused, which gets no backup timer before it resumes."""
BACKUP_SETTINGS_FILE = "/etc/raftos/backup"
BACKUP_RECORD_FILE = "/etc/raftos/backup-record"
"""The timer's host, target and schedule. Every member has it, so that it outlasts that host."""
BACKUP_SERVICE_FILE = f"{UNITS_DIR}/raftos-backup.service"
BACKUP_TIMER_FILE = f"{UNITS_DIR}/raftos-backup.timer"
STAMP = "ANSIBLE_RAFTOS_STAMP"
"""A variable with the hash of a daemon's build and settings, by which its process shows what it runs."""
VOTER_ROLES = ("leader", "follower")


class Failure(Exception):
    """Ends the run. The message names the cause and the next step."""


def then(action: str, **arguments: Any) -> Json:
    """Return the reply of a step that continues with another action, which may be called repeatedly."""
    return {"then": {"action": action, "arguments": arguments}}


@dataclass
class Daemon:
    """What was found of one member or agent."""

    data: Data = "empty"
    folder: str = ""
    node_id: str | None = None
    name: str | None = None
    address: str | None = None
    cluster: str | None = None
    cluster_id: str | None = None
    is_masked: bool = False
    is_enabled: bool = False
    drop_in: str | None = None
    settings: Environment = field(default_factory=dict)
    """The content of its settings file."""
    adopted: Environment = field(default_factory=dict)
    """The settings that it had before Ansible managed it."""
    running: Environment | None = None
    """The environment of its process; None if it is stopped, or keeps crashing."""
    key_source: Environment | None = None
    """The `file` or `command` that gives its encryption key; None if it is not encrypted."""
    volatile_keys: list[str] = field(default_factory=list)
    """Its key files that a reboot would delete."""
    endpoints: list[str] = field(default_factory=list)
    """The members that an agent is set to call, each as `HOST` or `HOST:PORT`."""
    has_live_endpoint: bool = False
    certificates: list[str] = field(default_factory=list)
    """The digests of the certificates at an agent's endpoints, or at a member's own address."""


@dataclass
class Facts:
    """What was found on one host."""

    python: str
    member: Daemon = field(default_factory=Daemon)
    agent: Daemon = field(default_factory=Daemon)
    builds: list[str] = field(default_factory=list)
    abandoned_builds: list[str] = field(default_factory=list)
    """Those that an earlier run began to install, but did not put to use."""
    secrets: list[str] = field(default_factory=list)
    rotation: list[str] = field(default_factory=list)
    """The old and the new secret of an unfinished `rotate_secret`."""
    has_unloaded_secrets: bool = False
    """Whether the secret file has changed since the member started."""
    status: Json | None = None
    """The output of `raftos status`, if its member responds."""
    stored_level: int = 0
    """Otherwise, a lower bound of the enabled feature level, from its files."""
    is_from_init: bool = False
    may_bootstrap: bool = False
    unfinished_request: str | None = None
    was_restored_paused: bool = False
    backup_files: dict[str, str] = field(default_factory=dict)
    has_backup_timer: bool = False
    backup_record: Json = field(default_factory=dict)
    has_backup_max_age: bool = False
    """Whether its member has reported that the cluster's backups have a maximum age."""

    @classmethod
    def from_json(cls, value: Json) -> "Facts":
        daemons: Json = {kind: Daemon(**value[kind]) for kind in KINDS}
        return cls(**(value | daemons))

    def daemon(self, kind: Kind) -> Daemon:
        return self.member if kind == "member" else self.agent
