"""The procedures of docs/operations/membership.md. Each ends the moment that the chosen check passes."""

from __future__ import annotations

import asyncio
import math
import shutil
from collections.abc import Callable
from typing import NamedTuple

from raftos.errors import Conflict, Expired, Unavailable
from raftos.host.rejoin import retire
from raftos.host.retained import peers_of
from raftos.rpc.cluster import JOIN, Join
from tests.simulation.history import Violation
from tests.simulation.system.cluster import API_PORT, PEER_PORT
from tests.simulation.system.operator.checks import check_members, readyz
from tests.simulation.system.operator.storage import COLD, HOT, Storage, directories, used_slots
from tests.simulation.system.operator.uploads import FIRST_FILES, Uploads

POLL_S = 0.2
STEP_S = 90
"""The limit of a wait without faults. Repair backs off for up to a minute."""
STOPPED_S = 4
"""For how long without faults a procedure must stay stopped if the files do not fit."""
FIRST_POLLS_S = 2
HOT_SLOTS = 5
SLOW_LINK_BYTES_PER_S = (120_000, 150_000)
"""A single large file arrives well within the check's ten seconds, but a bulk upload does not."""
SETTLE_S = 20
"""For the placement to stop changing. Each change makes the check wait for all queued replicas anyway."""
EXCUSED_S = 11
"""The check's ten seconds for a new chunk, and one for the event and the report to arrive."""


class Site(NamedTuple):
    members: int
    copies: int
    is_tiered: bool
    check: Callable


class Operator:
    def __init__(self, site):
        self._site = site
        self.healed_s = math.inf

    def prepare(self, cluster):
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._storage = Storage(cluster)
        self.uploads = Uploads(cluster, self._site.copies)
        for host in cluster.members:
            self._install_disks(host)

    async def store_first_files(self):
        async with self._cluster.client() as client:
            await self.uploads.prepare(client)
        await asyncio.sleep(0.5)
        self._storage.is_counting = True
        await self.wait(check_members, None)

    # Procedures.

    async def restart(self, host):
        self._cluster.kill(host)
        await asyncio.sleep(self._cluster.random.choice((0, 0, 2, 12)))
        self._cluster.boot(host)
        await self.wait(self._site.check, host)

    async def replace_disks(self, host):
        await self._fill(await self._replace(host))

    async def replace_hot_disk(self, host):
        await self._fill(await self._replace(host, keeps_cold_disk=self._site.is_tiered))

    async def replace_cold_disk(self, host):
        self._cluster.kill(host)
        for directory in directories(host, COLD):
            shutil.rmtree(directory)
            directory.mkdir()
        host.disk.crash(loses_unsynced=False)
        self._cluster.boot(host)
        await self.wait(self._site.check, host)

    async def replace_without_room(self, host):
        """The new disk is too small, or the cold one is full of chunks whose key was on the hot one."""
        new = await self._replace(host, keeps_cold_disk=self._site.is_tiered)
        locked = directories(new, COLD)
        for directory in locked:
            (directory / "owner.json").unlink()
        new.disk.crash(loses_unsynced=False)
        tier = COLD if locked else HOT
        self._storage.slots[new, tier] = max(3, used_slots(new, tier))
        self._start(new)
        if self._site.copies >= len(self._cluster.members):
            await self._require_stop(new, locked[0].name if locked else "enlarge")
            del self._storage.slots[new, tier]
        await self._wait_until_filled(new)
        self._storage.slots.pop((new, tier), None)

    async def add(self, _host):
        new = self._new_host()
        await self._join(new, new.name)
        await self._fill(new)

    async def drain_and_remove(self, host):
        if len(self._cluster.members) == 3:
            await self.add(host)
        host.may_be_rejected = True
        others = [each for each in self._cluster.members if each is not host]
        await self._repeat(lambda client: client.members.remove(host.node_id, timeout_s=30), others)
        self._discard(host)
        await self.wait(self._site.check, others[0])

    async def upload_beside_slow_link(self, host):
        """Upload faster than a member can fetch. The check must wait for the replicas in its queue."""
        cluster = self._cluster
        entry = cluster.random.choice([each for each in cluster.members if each is not host])
        await asyncio.sleep(SETTLE_S)
        earlier = set(self.uploads.stored)
        with cluster.network.throttled(host, cluster.random.choice(SLOW_LINK_BYTES_PER_S), API_PORT):
            await self.uploads.upload_in_bulk(entry)
            paths = [path for path in self.uploads.stored if path not in earlier]
            await asyncio.sleep(EXCUSED_S)
            await self.wait(check_members, None)
            self.uploads.require_replicas(paths, min(self._site.copies, len(cluster.members)))

    # Hosts.

    def _install_disks(self, host):
        if self._site.is_tiered:
            host.has_cold_disk = True
            (host.disk.path / COLD).mkdir()
            host.disk.sync(host.disk.path)
            self._storage.slots[host, HOT] = HOT_SLOTS

    def _new_host(self):
        host = self._cluster.add_host(f"n{len(self._cluster.hosts)}")
        self._install_disks(host)
        return host

    def _discard(self, host):
        host.is_retired = True
        self._cluster.kill(host, power_cut=True)
        self._cluster.members.remove(host)
        self._cluster.nodes.remove(host)

    async def _replace(self, old, *, keeps_cold_disk=False):
        """Destroy a member, and return the stopped host that has joined under its name."""
        self._discard(old)
        new = self._new_host()
        if keeps_cold_disk:
            shutil.copytree(old.disk.path / COLD, new.disk.path / COLD, dirs_exist_ok=True)
            new.disk.crash(loses_unsynced=False)
        name = old.membership.get("name", old.name)
        await self._repeat(lambda client: retire(client._core, old.node_id, name, ran_here=False))
        await self._join(new, name)
        return new

    async def _join(self, host, name):
        request = Join(host.node_id, name, f"{host.address}:{PEER_PORT}", host.endpoint)
        joined = await self._repeat(lambda client: client._core.ask(JOIN, request))
        host.membership = {"name": name, "voters": peers_of(joined, host.node_id), "joined": True}

    async def _delay_reports(self, peer, host):
        delay_s = self._cluster.random.choice((0.4, 2.5))
        with self._cluster.network.delayed([peer], [host], delay_s, PEER_PORT):
            await asyncio.sleep(FIRST_POLLS_S)

    def _start(self, host):
        if self._cluster.random.random() < 0.5:  # The random faults seldom hit a member's first polls.
            peer = self._cluster.random.choice(self._cluster.members)
            self._cluster.spawn(f"{host}-delay", self._delay_reports(peer, host))
        self._cluster.members.append(host)
        self._cluster.nodes.append(host)
        self._cluster.boot(host)

    async def _fill(self, host):
        self._start(host)
        await self._wait_until_filled(host)

    # Waits.

    def _calm_s(self, began_s):
        """For how long a wait has lasted without faults."""
        return self._runtime.now_s - max(began_s, self.healed_s)

    async def _pause(self, began_s, reason):
        if self._calm_s(began_s) > STEP_S:
            raise Violation(f"the procedure did not end after the faults: {reason}")
        await asyncio.sleep(POLL_S)

    async def _repeat(self, command, members=()):
        began_s = self._runtime.now_s
        while True:
            async with self._cluster.client(*members) as client:
                try:
                    return await command(client)
                except (Unavailable, Conflict, Expired, TimeoutError) as error:
                    await self._pause(began_s, error)

    async def wait(self, check, host):
        """Wait for a check, after which any one disk must be expendable."""
        began_s = self._runtime.now_s
        earlier = list(self.uploads.stored)
        while reason := await check(self._cluster, host):
            await self._pause(began_s, reason)
        self.uploads.require_replicas(earlier, 2)

    async def _wait_until_filled(self, host):
        await self.wait(self._site.check, host)
        required = min(self._site.copies, len(self._cluster.members))
        self.uploads.require_replicas(list(self.uploads.stored)[:FIRST_FILES], required)

    async def _require_stop(self, host, remedy):
        began_s = self._runtime.now_s
        reason = ""
        while self._calm_s(began_s) < STOPPED_S or remedy not in reason:
            if not await self._site.check(self._cluster, host):
                raise Violation(f"the check passed, but the files do not fit on {host}")
            reason = await readyz(self._cluster, host)
            await self._pause(began_s, f"the reason names no remedy: {reason}")
