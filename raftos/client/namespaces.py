"""The lazily loaded namespaces of a client: `client.kv`, `client.chat` and the others.

Each namespace is one module with an asynchronous class and its blocking wrapper. To add a namespace, write
that module and add a property to both classes here.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from raftos.client.blocking import Blocking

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
    from raftos.client.secrets import AsyncSecrets, BlockingSecrets
    from raftos.client.services import AsyncServices, BlockingServices
    from raftos.client.sessions import AsyncSessions, BlockingSessions
    from raftos.client.snapshot import AsyncSnapshot, BlockingSnapshot
    from raftos.client.tasks import AsyncTasks, BlockingTasks
    from raftos.client.triggers import AsyncTriggers, BlockingTriggers
    from raftos.client.usage import AsyncUsage, BlockingUsage
    from raftos.client.volumes import AsyncVolumes, BlockingVolumes


class AsyncNouns:
    """The namespaces of `AsyncClient`."""

    _core: Core

    @cached_property
    def kv(self) -> AsyncKv:
        """The key-value store."""
        from raftos.client.kv import AsyncKv

        return AsyncKv(self._core)

    @cached_property
    def chat(self) -> AsyncChat:
        """Chat rooms and messages."""
        from raftos.client.chat import AsyncChat

        return AsyncChat(self._core)

    @cached_property
    def lock(self) -> AsyncLocks:
        """Locks that are held while a block runs: `async with client.lock("name"):`."""
        from raftos.client.lock import AsyncLocks

        return AsyncLocks(self._core, self.kv)

    @cached_property
    def members(self) -> AsyncMembers:
        """Cluster membership."""
        from raftos.client.members import AsyncMembers

        return AsyncMembers(self._core)

    @cached_property
    def leader(self) -> AsyncLeader:
        """The leader and leadership transfer."""
        from raftos.client.leader import AsyncLeader

        return AsyncLeader(self._core)

    @cached_property
    def ledger(self) -> AsyncLedger:
        """Accounts, transfers and contracts."""
        from raftos.client.ledger import AsyncLedger

        return AsyncLedger(self._core)

    @cached_property
    def usage(self) -> AsyncUsage:
        """Resource usage, prices and budgets."""
        from raftos.client.usage import AsyncUsage

        return AsyncUsage(self._core)

    @cached_property
    def quota(self) -> AsyncQuota:
        """Cluster quotas."""
        from raftos.client.quota import AsyncQuota

        return AsyncQuota(self._core)

    @cached_property
    def secrets(self) -> AsyncSecrets:
        """Encrypted values for programs and tasks."""
        from raftos.client.secrets import AsyncSecrets

        return AsyncSecrets(self._core)

    @cached_property
    def beacons(self) -> AsyncBeacons:
        """Short-lived client state, such as presence."""
        from raftos.client.beacons import AsyncBeacons

        return AsyncBeacons(self._core)

    @cached_property
    def backup(self) -> AsyncBackup:
        """Backups of the state and all file contents."""
        from raftos.client.backup import AsyncBackup

        return AsyncBackup(self._core)

    @cached_property
    def snapshot(self) -> AsyncSnapshot:
        """Snapshots of the replicated state."""
        from raftos.client.snapshot import AsyncSnapshot

        return AsyncSnapshot(self._core)

    @cached_property
    def tasks(self) -> AsyncTasks:
        """Tasks scheduled on the cluster's nodes."""
        from raftos.client.tasks import AsyncTasks

        return AsyncTasks(self._core)

    @cached_property
    def jobs(self) -> AsyncJobs:
        """Local scripts that run on the cluster."""
        from raftos.client.jobs import AsyncJobs

        return AsyncJobs(self._core, self.files, self.tasks)

    @cached_property
    def flows(self) -> AsyncFlows:
        """Jobs with dependencies."""
        from raftos.client.flows import AsyncFlows

        return AsyncFlows(self._core, self.kv, self.files, self.tasks)

    @cached_property
    def dask(self) -> AsyncDask:
        """A Dask cluster that lasts for a block: `async with client.dask(workers=8) as cluster:`."""
        from raftos.client.dask import AsyncDask
        from raftos.client.jobs.store import JobStore

        return AsyncDask(JobStore(self._core, self.files), self.kv, self.jobs, self.tasks)

    @cached_property
    def services(self) -> AsyncServices:
        """Programs that the cluster keeps running."""
        from raftos.client.services import AsyncServices

        return AsyncServices(self._core)

    @cached_property
    def volumes(self) -> AsyncVolumes:
        """Directories on one node that outlast a service's instances."""
        from raftos.client.volumes import AsyncVolumes

        return AsyncVolumes(self._core)

    @cached_property
    def sessions(self) -> AsyncSessions:
        """Shells, notebooks and desktops with a reserved share of a node."""
        from raftos.client.sessions import AsyncSessions

        return AsyncSessions(self._core)

    @cached_property
    def triggers(self) -> AsyncTriggers:
        """Tasks that start on a schedule, an event or an alarm."""
        from raftos.client.triggers import AsyncTriggers

        return AsyncTriggers(self._core)

    @cached_property
    def machines(self) -> AsyncMachines:
        """Nodes that run tasks, and their processes."""
        from raftos.client.machines import AsyncMachines

        return AsyncMachines(self._core)

    @cached_property
    def access(self) -> AsyncAccess:
        """Users, tokens and roles."""
        from raftos.client.access import AsyncAccess

        return AsyncAccess(self._core)

    @cached_property
    def files(self) -> AsyncFiles:
        """Replicated, versioned files."""
        from raftos.client.files import AsyncFiles

        return AsyncFiles(self._core)


class BlockingNouns(Blocking):
    """The namespaces of `Client`."""

    _verbs: AsyncNouns

    @cached_property
    def kv(self) -> BlockingKv:
        """The key-value store."""
        from raftos.client.kv import BlockingKv

        return BlockingKv(self._background, self._verbs.kv)

    @cached_property
    def chat(self) -> BlockingChat:
        """Chat rooms and messages."""
        from raftos.client.chat import BlockingChat

        return BlockingChat(self._background, self._verbs.chat)

    @cached_property
    def lock(self) -> BlockingLocks:
        """Locks that are held while a block runs: `with client.lock("name"):`."""
        from raftos.client.lock import BlockingLocks

        return BlockingLocks(self._background, self._verbs.lock)

    @cached_property
    def members(self) -> BlockingMembers:
        """Cluster membership."""
        from raftos.client.members import BlockingMembers

        return BlockingMembers(self._background, self._verbs.members)

    @cached_property
    def leader(self) -> BlockingLeader:
        """The leader and leadership transfer."""
        from raftos.client.leader import BlockingLeader

        return BlockingLeader(self._background, self._verbs.leader)

    @cached_property
    def ledger(self) -> BlockingLedger:
        """Accounts, transfers and contracts."""
        from raftos.client.ledger import BlockingLedger

        return BlockingLedger(self._background, self._verbs.ledger)

    @cached_property
    def usage(self) -> BlockingUsage:
        """Resource usage, prices and budgets."""
        from raftos.client.usage import BlockingUsage

        return BlockingUsage(self._background, self._verbs.usage)

    @cached_property
    def quota(self) -> BlockingQuota:
        """Cluster quotas."""
        from raftos.client.quota import BlockingQuota

        return BlockingQuota(self._background, self._verbs.quota)

    @cached_property
    def secrets(self) -> BlockingSecrets:
        """Encrypted values for programs and tasks."""
        from raftos.client.secrets import BlockingSecrets

        return BlockingSecrets(self._background, self._verbs.secrets)

    @cached_property
    def beacons(self) -> BlockingBeacons:
        """Short-lived client state, such as presence."""
        from raftos.client.beacons import BlockingBeacons

        return BlockingBeacons(self._background, self._verbs.beacons)

    @cached_property
    def backup(self) -> BlockingBackup:
        """Backups of the state and all file contents."""
        from raftos.client.backup import BlockingBackup

        return BlockingBackup(self._background, self._verbs.backup)

    @cached_property
    def snapshot(self) -> BlockingSnapshot:
        """Snapshots of the replicated state."""
        from raftos.client.snapshot import BlockingSnapshot

        return BlockingSnapshot(self._background, self._verbs.snapshot)

    @cached_property
    def tasks(self) -> BlockingTasks:
        """Tasks scheduled on the cluster's nodes."""
        from raftos.client.tasks import BlockingTasks

        return BlockingTasks(self._background, self._verbs.tasks)

    @cached_property
    def jobs(self) -> BlockingJobs:
        """Local scripts that run on the cluster."""
        from raftos.client.jobs import BlockingJobs

        return BlockingJobs(self._background, self._verbs.jobs)

    @cached_property
    def flows(self) -> BlockingFlows:
        """Jobs with dependencies."""
        from raftos.client.flows import BlockingFlows

        return BlockingFlows(self._background, self._verbs.flows)

    @cached_property
    def dask(self) -> BlockingDask:
        """A Dask cluster that lasts for a block: `with client.dask(workers=8) as cluster:`."""
        from raftos.client.dask import BlockingDask

        return BlockingDask(self._background, self._verbs.dask)

    @cached_property
    def services(self) -> BlockingServices:
        """Programs that the cluster keeps running."""
        from raftos.client.services import BlockingServices

        return BlockingServices(self._background, self._verbs.services)

    @cached_property
    def volumes(self) -> BlockingVolumes:
        """Directories on one node that outlast a service's instances."""
        from raftos.client.volumes import BlockingVolumes

        return BlockingVolumes(self._background, self._verbs.volumes)

    @cached_property
    def sessions(self) -> BlockingSessions:
        """Shells, notebooks and desktops with a reserved share of a node."""
        from raftos.client.sessions import BlockingSessions

        return BlockingSessions(self._background, self._verbs.sessions)

    @cached_property
    def triggers(self) -> BlockingTriggers:
        """Tasks that start on a schedule, an event or an alarm."""
        from raftos.client.triggers import BlockingTriggers

        return BlockingTriggers(self._background, self._verbs.triggers)

    @cached_property
    def machines(self) -> BlockingMachines:
        """Nodes that run tasks, and their processes."""
        from raftos.client.machines import BlockingMachines

        return BlockingMachines(self._background, self._verbs.machines)

    @cached_property
    def access(self) -> BlockingAccess:
        """Users, tokens and roles."""
        from raftos.client.access import BlockingAccess

        return BlockingAccess(self._background, self._verbs.access)

    @cached_property
    def files(self) -> BlockingFiles:
        """Replicated, versioned files."""
        from raftos.client.files import BlockingFiles

        return BlockingFiles(self._background, self._verbs.files)
