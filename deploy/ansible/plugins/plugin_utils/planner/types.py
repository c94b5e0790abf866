"""The planner's input and output."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ...module_utils.model import Environment, Json, Kind

GUIDE = "docs/operations/ansible.md"


@dataclass(frozen=True)
class Node:
    """A member or agent of the inventory. A setting of None is unset."""

    address: str | None = None
    settings: dict[str, str | None] = field(default_factory=dict)
    install_environment: Environment = field(default_factory=dict)


@dataclass(frozen=True)
class Backup:
    host: str
    target: str
    schedule: str = "03:00"
    prune_options: tuple[str, ...] = ("--keep=7",)
    environment: Environment = field(default_factory=dict)
    is_plaintext: bool = False


@dataclass(frozen=True)
class Build:
    id: str
    """Its version and a hash of its content."""
    level: int
    archive_bytes: int = 0
    min_level: int = 0
    """The lowest level at which its members serve."""


@dataclass(frozen=True)
class Saved:
    """The credentials on the controller."""

    unused_secret: str
    """A random secret, for a plan that needs a new one."""
    secret: str | None = None
    new_secret: str | None = None
    """The secret that an unfinished rotation introduces."""
    admin_token: str | None = None
    cluster_id: str | None = None
    is_drill: bool = False
    """Whether a restore has generated the secret."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """The inventory and the command line. Most fields are the guide's variables, without `raftos_`."""

    members: dict[str, Node]
    agents: dict[str, Node]
    selected: list[str]
    """The hosts within `--limit`."""
    backup: Backup | None = None
    agent_batch_size: int = 5
    timeout_s: int = 600
    create: bool = False
    restore: str | None = None
    restore_paused: bool = False
    restore_plaintext: bool = False
    new_target: bool = False
    shared_target: bool = False
    enable_level: bool = False
    remove: str | None = None
    force: bool = False
    retire_old_secret: bool = False
    allow_downtime: bool = False
    allow_full_stop: bool = False
    allow_key_loss: bool = False

    def nodes(self, kind: Kind) -> dict[str, Node]:
        return self.members if kind == "member" else self.agents


@dataclass(frozen=True)
class Stage:
    """One action, which its hosts perform concurrently, each with its own arguments."""

    title: str
    action: str
    arguments: dict[str, Json]
    details: dict[str, str] = field(default_factory=dict)
    """What the plan says about each host. It must not have a setting's value, which may be a secret."""

    @property
    def is_preflight(self) -> bool:
        """Whether it precedes all changes, and also runs with `--check`."""
        return self.action.startswith("check_")

    @property
    def is_change(self) -> bool:
        return not self.action.startswith(("inspect", "check_", "validate", "await_"))


CONTROLLER = "the controller"
"""Stands for a host in the stages that change the saved credentials."""


@dataclass
class Plan:
    """Stages run in order, and the first failure ends the run."""

    stages: list[Stage] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    omissions: list[str] = field(default_factory=list)
    """What is due but cannot be done now. The run fails with these after its last stage."""

    def add(self, title: str, action: str, on: Iterable[str], /, **arguments: Any) -> None:
        self.add_each(title, action, dict.fromkeys(on, arguments))

    def add_each(
        self, title: str, action: str, arguments: dict[str, Json], details: dict[str, str] | None = None
    ) -> None:
        if arguments:
            self.stages.append(Stage(title, action, arguments, details or {}))
