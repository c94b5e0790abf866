"""The lazily loaded namespaces of a client: `client.kv`, `client.chat` and the others.

Each namespace is one module with an asynchronous class and its blocking wrapper. To add a namespace, write
that module and add a row to each of the three tables here.
"""

from __future__ import annotations

from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any

from raftos.client.blocking import Blocking
from raftos.client.import_lock import IMPORT_LOCK

if TYPE_CHECKING:
    from raftos.client.access import AsyncAccess, BlockingAccess
    from raftos.client.backup import AsyncBackup, BlockingBackup
    from raftos.client.beacons import AsyncBeacons, BlockingBeacons
    from raftos.client.chat import AsyncChat, BlockingChat
    from raftos.client.core import Core
    from raftos.client.dask import AsyncDask, BlockingDask
    from raftos.client.files import AsyncFiles, BlockingFiles
    from raftos.client.flows import AsyncFlows, BlockingFlows
    from raftos.client.jobs import AsyncJobs, BlockingJobs
    from raftos.client.kv import AsyncKv, BlockingKv
    from raftos.client.leader import AsyncLeader, BlockingLeader
    from raftos.client.ledger import AsyncLedger, BlockingLedger
    from raftos.client.lock import AsyncLocks, BlockingLocks
    from raftos.client.machines import AsyncMachines, BlockingMachines
    from raftos.client.members import AsyncMembers, BlockingMembers
    from raftos.client.quota import AsyncQuota, BlockingQuota
    from raftos.client.replicated import AsyncReplicated, BlockingReplicated
    from raftos.client.secrets import AsyncSecrets, BlockingSecrets
    from raftos.client.services import AsyncServices, BlockingServices
    from raftos.client.sessions import AsyncSessions, BlockingSessions
    from raftos.client.snapshot import AsyncSnapshot, BlockingSnapshot
    from raftos.client.tasks import AsyncTasks, BlockingTasks
    from raftos.client.teams import AsyncTeams, BlockingTeams
    from raftos.client.triggers import AsyncTriggers, BlockingTriggers
    from raftos.client.usage import AsyncUsage, BlockingUsage
    from raftos.client.volumes import AsyncVolumes, BlockingVolumes


_DOCSTRINGS = {
    "kv": "The key-value store.",
    "replicated": "Instances of your own replicated classes.",
    "chat": "Chat rooms and messages.",
    "lock": 'Locks that are held while a block runs: `async with client.lock("name"):`.',
    "members": "Cluster membership.",
    "leader": "The leader and leadership transfer.",
    "ledger": "Accounts, transfers and contracts.",
    "usage": "Resource usage, prices and budgets.",
    "quota": "Cluster quotas.",
    "secrets": "Encrypted values for programs and tasks.",
    "beacons": "Short-lived client state, such as presence.",
    "backup": "Backups of the state and all file contents.",
    "snapshot": "Snapshots of the replicated state.",
    "tasks": "Tasks scheduled on the cluster's nodes.",
    "jobs": "Local scripts that run on the cluster.",
    "flows": "Jobs with dependencies.",
    "dask": "A Dask cluster that lasts for a block: `async with client.dask(workers=8) as cluster:`.",
    "services": "Programs that the cluster keeps running.",
    "volumes": "Directories on one node that outlast a service's instances.",
    "sessions": "Shells, notebooks and desktops with a reserved share of a node.",
    "triggers": "Tasks that start on a schedule, an event or an alarm.",
    "machines": "Nodes that run tasks, and their processes.",
    "access": "Users, tokens and roles.",
    "teams": "Teams and their members.",
    "files": "Replicated, versioned files.",
}


def _import_class(name: str, class_name: str) -> Any:
    with IMPORT_LOCK:
        return getattr(import_module(f"raftos.client.{name}"), class_name)


def _async(name: str, class_name: str, *uses: str) -> cached_property[Any]:
    """Return the property that imports and creates an async namespace on first use.

    `uses` names the other namespaces that the class takes after the transport.
    """

    def load(self: AsyncNouns) -> object:
        kind = _import_class(name, class_name)
        return kind(self._core, *(getattr(self, each) for each in uses))

    load.__doc__ = _DOCSTRINGS[name]
    return cached_property(load)


def _blocking(name: str, class_name: str) -> cached_property[Any]:
    """Return the property that imports and creates a blocking namespace on first use."""

    def load(self: BlockingNouns) -> object:
        kind = _import_class(name, class_name)
        return kind(self._background, getattr(self._verbs, name))

    load.__doc__ = _DOCSTRINGS[name].replace("async with", "with")
    return cached_property(load)


class AsyncNouns:
    """The namespaces of `AsyncClient`."""

    _core: Core

    kv: cached_property[AsyncKv] = _async("kv", "AsyncKv")
    replicated: cached_property[AsyncReplicated] = _async("replicated", "AsyncReplicated")
    chat: cached_property[AsyncChat] = _async("chat", "AsyncChat")
    lock: cached_property[AsyncLocks] = _async("lock", "AsyncLocks", "kv")
    members: cached_property[AsyncMembers] = _async("members", "AsyncMembers")
    leader: cached_property[AsyncLeader] = _async("leader", "AsyncLeader")
    ledger: cached_property[AsyncLedger] = _async("ledger", "AsyncLedger")
    usage: cached_property[AsyncUsage] = _async("usage", "AsyncUsage")
    quota: cached_property[AsyncQuota] = _async("quota", "AsyncQuota")
    secrets: cached_property[AsyncSecrets] = _async("secrets", "AsyncSecrets")
    beacons: cached_property[AsyncBeacons] = _async("beacons", "AsyncBeacons")
    backup: cached_property[AsyncBackup] = _async("backup", "AsyncBackup")
    snapshot: cached_property[AsyncSnapshot] = _async("snapshot", "AsyncSnapshot")
    tasks: cached_property[AsyncTasks] = _async("tasks", "AsyncTasks")
    jobs: cached_property[AsyncJobs] = _async("jobs", "AsyncJobs", "files", "tasks")
    flows: cached_property[AsyncFlows] = _async("flows", "AsyncFlows", "kv", "files", "tasks")
    services: cached_property[AsyncServices] = _async("services", "AsyncServices")
    volumes: cached_property[AsyncVolumes] = _async("volumes", "AsyncVolumes")
    sessions: cached_property[AsyncSessions] = _async("sessions", "AsyncSessions")
    triggers: cached_property[AsyncTriggers] = _async("triggers", "AsyncTriggers")
    machines: cached_property[AsyncMachines] = _async("machines", "AsyncMachines")
    access: cached_property[AsyncAccess] = _async("access", "AsyncAccess")
    teams: cached_property[AsyncTeams] = _async("teams", "AsyncTeams")
    files: cached_property[AsyncFiles] = _async("files", "AsyncFiles")

    @cached_property
    def dask(self) -> AsyncDask:
        """A Dask cluster that lasts for a block: `async with client.dask(workers=8) as cluster:`."""
        from raftos.client.dask import AsyncDask
        from raftos.client.jobs.owners import Owners

        return AsyncDask(Owners(self._core), self.kv, self.jobs, self.tasks)


class BlockingNouns(Blocking):
    """The namespaces of `Client`."""

    _verbs: AsyncNouns

    kv: cached_property[BlockingKv] = _blocking("kv", "BlockingKv")
    replicated: cached_property[BlockingReplicated] = _blocking("replicated", "BlockingReplicated")
    chat: cached_property[BlockingChat] = _blocking("chat", "BlockingChat")
    lock: cached_property[BlockingLocks] = _blocking("lock", "BlockingLocks")
    members: cached_property[BlockingMembers] = _blocking("members", "BlockingMembers")
    leader: cached_property[BlockingLeader] = _blocking("leader", "BlockingLeader")
    ledger: cached_property[BlockingLedger] = _blocking("ledger", "BlockingLedger")
    usage: cached_property[BlockingUsage] = _blocking("usage", "BlockingUsage")
    quota: cached_property[BlockingQuota] = _blocking("quota", "BlockingQuota")
    secrets: cached_property[BlockingSecrets] = _blocking("secrets", "BlockingSecrets")
    beacons: cached_property[BlockingBeacons] = _blocking("beacons", "BlockingBeacons")
    backup: cached_property[BlockingBackup] = _blocking("backup", "BlockingBackup")
    snapshot: cached_property[BlockingSnapshot] = _blocking("snapshot", "BlockingSnapshot")
    tasks: cached_property[BlockingTasks] = _blocking("tasks", "BlockingTasks")
    jobs: cached_property[BlockingJobs] = _blocking("jobs", "BlockingJobs")
    flows: cached_property[BlockingFlows] = _blocking("flows", "BlockingFlows")
    dask: cached_property[BlockingDask] = _blocking("dask", "BlockingDask")
    services: cached_property[BlockingServices] = _blocking("services", "BlockingServices")
    volumes: cached_property[BlockingVolumes] = _blocking("volumes", "BlockingVolumes")
    sessions: cached_property[BlockingSessions] = _blocking("sessions", "BlockingSessions")
    triggers: cached_property[BlockingTriggers] = _blocking("triggers", "BlockingTriggers")
    machines: cached_property[BlockingMachines] = _blocking("machines", "BlockingMachines")
    access: cached_property[BlockingAccess] = _blocking("access", "BlockingAccess")
    teams: cached_property[BlockingTeams] = _blocking("teams", "BlockingTeams")
    files: cached_property[BlockingFiles] = _blocking("files", "BlockingFiles")
