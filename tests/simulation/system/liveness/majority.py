"""A minority stays broken, and every client must be served within the bounds of `docs/guarantees.md`."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress

from raftos.client.cluster_status import has_cut_links
from raftos.errors import Expired, RaftosError, Unavailable
from tests.simulation.system import faults, one_address
from tests.simulation.system.liveness import followers
from tests.simulation.system.liveness.access_changes import AccessChanges
from tests.simulation.system.replicas import Replicas
from tests.simulation.system.workloads import FOREVER, LARGE_BYTES, Keys, durable_replicas

RANDOM_FAULTS_S = 4
CHECKED_S = 10
SETTLING_S = 10
CALL_S = 5
"""The bound of a call, also a new client's first one."""
DELIVERY_S = 10
TASK_S = 10
DOWNLOAD_S = 10.5
"""The default timeout, at which a download that cannot succeed fails."""
UPLOAD_S = 25
MISSING_CHUNK = "no reachable member has chunk"


class WorkingMajority:
    """Old clients run from before the faults. After the settling time, each check also gets a new one."""

    def __init__(self, cluster, fault, *, has_replicas):
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._random = cluster.random
        self._require = cluster.runtime.require
        self._fault = fault
        self._broken = []
        self._replicas = Replicas(cluster) if has_replicas else None
        self._workloads = [Keys(cluster), self._replicas] if has_replicas else [Keys(cluster)]
        self._access = AccessChanges(cluster)
        self._balancer = one_address.Balancer(cluster)
        self._name = one_address.shared_name(cluster)
        self._token = None
        self._files = {}
        self._numbers = itertools.count()
        self._is_settled = False
        self._is_over = False

    async def run(self):
        cluster = self._cluster
        agent = cluster.agents[-1]
        address = self._random.choice((self._balancer.endpoint, self._name))
        cluster.kill(agent)
        agent.given_endpoints = (address,)
        cluster.boot(agent)
        # An agent learns the members' own addresses. Behind the balancer, it cannot reach them.
        hidden = cluster.members if address == self._balancer.endpoint else []
        with cluster.network.delayed([agent], hidden):
            await self._run_faults()

    async def _run_faults(self):
        cluster = self._cluster
        await self._prepare()
        routes = (self._listed_members(), [self._balancer.endpoint], [self._name])
        old_clients = [
            cluster.spawn(f"old{number}", self._run_old_client(number, endpoints))
            for number, endpoints in enumerate(routes)
        ]
        await asyncio.sleep(0.2)
        await faults.inject(cluster, [*cluster.nodes, *old_clients], RANDOM_FAULTS_S)
        await asyncio.sleep(self._random.choice((0.1, 0.1, 2)))
        self._broken = self._choose_minority()
        self._runtime.note("LASTING", self._fault.__name__, *self._broken)
        with self._fault(cluster, self._broken):
            await asyncio.sleep(SETTLING_S)
            self._runtime.note("SETTLED")
            self._is_settled = True
            await self._check_new_clients()
            self._is_over = True
            await cluster.until(
                "the old clients", lambda: all(host.process.main.done() for host in old_clients)
            )
            async with self._new_client() as client:
                for workload in self._workloads:
                    await workload.verify(client)
                await self._access.verify(client)

    async def _prepare(self):
        async with self._cluster.client() as client:
            for workload in self._workloads:
                await workload.prepare(client)
            await followers.prepare(client)
            await self._access.prepare(client)
            self._token = (await client.access.create_token("admin", name="old")).token
            for agent in self._cluster.agents:
                await client.tasks.submit(FOREVER, cpu=0.1, where={"node": agent.name}, losses=9)
        for number, copies in enumerate((1, 2, 3, 3)):
            path = f"/old{number}/file"
            self._files[path] = self._random.randbytes(LARGE_BYTES)
            async with self._new_client() as client:
                await client.files.mkdir(f"/old{number}")
                await client.files.set(f"/old{number}", copies=copies)
                await client.files.put(path, self._files[path])

    def _choose_minority(self):
        """Often it has the leader, or the members that agents list first."""
        members = self._cluster.members
        shuffled = self._random.sample(members, len(members))
        leader_first = sorted(shuffled, key=lambda member: member is not self._cluster.leader())
        return self._random.choice((members, shuffled, leader_first))[: len(members) // 2]

    def _majority(self):
        return [member for member in self._cluster.members if member not in self._broken]

    def _listed_members(self):
        members = self._random.sample(self._cluster.members, len(self._cluster.members))
        if self._random.random() < 0.7:
            members.sort(key=lambda member: member not in self._broken)
        return [member.endpoint for member in members]

    def _new_client(self, **options):
        routes = (self._listed_members(), [self._balancer.endpoint], [self._name])
        [endpoints] = self._random.choices(routes, weights=(2, 1, 1))
        return self._cluster.client(endpoints=endpoints, **options)

    @asynccontextmanager
    async def _within(self, limit_s, what):
        try:
            async with asyncio.timeout(limit_s):
                yield
        except (TimeoutError, RaftosError) as error:
            cause = f"{self._broken} of {len(self._cluster.members)} are {self._fault.__name__}"
            self._require(False, f"not served within {limit_s} s while {cause}: {what}: {error!r}")
            raise

    async def _run_old_client(self, number, endpoints):
        async with (
            self._cluster.client(endpoints=endpoints, token=self._token) as client,
            followers.Followers(self._runtime).running(client) as following,
        ):
            while not self._is_settled:
                with suppress(Unavailable, Expired):
                    for workload in self._workloads:
                        await workload.step(client, f"old{number}")
                    await followers.publish(client)
                await asyncio.sleep(self._random.uniform(0, 3))
            async with self._within(CALL_S, "an old client's lock"):
                lock = await client.lock(f"old{number}").acquire()
            while not self._is_over:
                await self._check_keys(client)
                await self._check_delivery(client, following)
                await asyncio.sleep(self._random.uniform(0, 3))
            self._require(not lock.lost, "a holder lost its lock")

    async def _check_new_clients(self):
        async def run(check, *arguments, **options):
            await asyncio.sleep(self._random.uniform(0, 2))
            async with self._new_client(**options) as client:
                await check(client, *arguments)

        agents = self._cluster.agents
        attempts = {command for command, host in self._cluster.commands().items() if host in agents}
        await asyncio.gather(
            asyncio.sleep(CHECKED_S),
            run(self._check_keys),
            run(self._check_keys_beside_stale_reads),
            run(self._check_lock),
            run(self._check_access),
            run(self._check_new_followers),
            run(self._check_status),
            run(self._check_long_rpc),
            *([run(self._check_waiting_replica)] if self._replicas else []),
            *(run(self._check_task, agent) for agent in agents),
            *(run(self._check_download, path) for path in self._files),
            *(run(self._check_upload, size_bytes, timeout_s=UPLOAD_S) for size_bytes in (100, LARGE_BYTES)),
        )
        running = self._cluster.commands()
        self._require(attempts <= running.keys(), "an agent lost an attempt")
        self._require(set(agents) <= set(running.values()), "a lost task has not started again")

    async def _check_keys(self, client):
        for workload in self._workloads:
            async with self._within(CALL_S, f"a read and a write of {type(workload).__name__}"):
                await workload.step(client, f"client{next(self._numbers)}")

    async def _check_access(self, admin):
        async with self._within(CALL_S, "a change of access"):
            await self._access.change(admin)
        async with (
            self._new_client(token=self._access.regranted.token) as client,
            self._within(CALL_S, "a new grant"),
        ):
            await self._access.check_grant(client)
        await self._access.check_refusals()

    async def _check_waiting_replica(self, client):
        async with self._new_client() as writer, self._within(CALL_S + DELIVERY_S, "a waiting replica"):
            await self._replicas.check_delivery(writer, client)

    async def _check_keys_beside_stale_reads(self, client):
        """A broken member's responses to stale reads must not draw the other calls back to it."""

        async def keep_reading():
            while True:
                with suppress(Unavailable):
                    await client.kv.get("a", default=None, stale=True)
                await asyncio.sleep(0.05)

        reader = asyncio.create_task(keep_reading())
        await self._check_keys(client)
        reader.cancel()

    async def _check_lock(self, client):
        async with self._within(CALL_S, "a free lock"):
            held = await client.lock("contended").acquire()
        async with self._new_client() as other:
            waiter = asyncio.create_task(other.lock("contended").acquire())
            await asyncio.sleep(self._random.uniform(0, CALL_S))
            self._require(not waiter.done(), "the wait for a held lock ended")
            async with self._within(DELIVERY_S, "a released lock"):
                await held.release()
                await waiter

    async def _check_delivery(self, client, following):
        async with self._within(CALL_S, "an increment and a post"):
            published = await followers.publish(client)
        async with self._within(DELIVERY_S, "a watch, a mirror and a chat follower"):
            await following.receive(*published)

    async def _check_new_followers(self, client):
        following = followers.Followers(self._runtime)
        async with self._within(CALL_S + DELIVERY_S, "new followers"), following.running(client):
            await self._check_delivery(client, following)

    async def _check_status(self, client):
        async with self._within(CALL_S, "the status"):
            status = await client.status()
        alive = {node.name for node in status.nodes if node.state == "alive"}
        alarms = {alarm.alarm for alarm in status.alarms}
        majority = {member.name for member in self._majority()}
        self._require(status.leader in alive, f"the status shows no leader among {alive}")
        self._require("NO_QUORUM" not in alarms, "the status reports a lost quorum")
        # Through a bridge, a leader on the other side can have a majority of its own.
        # At one address, the client cannot ask the leader instead of a member that misses some of its peers.
        has_partial_view = len(client._core.open_pool()) == 1 and has_cut_links(status)
        if status.leader in majority and not has_partial_view:
            self._require(majority <= alive, f"the status shows {majority - alive} as failed")

    async def _check_long_rpc(self, client):
        """One attempt of a membership change may take the client's whole timeout."""
        async with self._within(CALL_S, "a membership change"):
            await client.members.promote(self._majority()[0].name)

    async def _check_task(self, client, agent):
        async with self._within(TASK_S, f"a task on {agent}"):
            task = await client.tasks.submit(("work", "0.1", "0"), where={"node": agent.name}, losses=0)
            ended = await client.tasks.wait(task.id)
        self._require(ended.state == "succeeded", f"a new task ended as {ended.state}")

    async def _check_download(self, client, path):
        replicas = durable_replicas(self._cluster, self._files[path])
        async with self._within(DOWNLOAD_S, f"the download of {path} from {replicas}"):
            try:
                content = await client.files.cat(path)
            except Unavailable as error:
                if set(replicas) - set(self._broken) or MISSING_CHUNK not in error.message:
                    raise
            else:
                self._require(content == self._files[path], f"{path} has the wrong content")

    async def _check_upload(self, client, size_bytes):
        path = f"/new{size_bytes}"
        content = self._random.randbytes(size_bytes)
        async with self._within(UPLOAD_S, f"the upload of {path}"):
            await client.files.put(path, content)
        if size_bytes == LARGE_BYTES:
            replicas = durable_replicas(self._cluster, content)
            self._require(len(replicas) >= 2, f"{path} is durable only on {replicas}")
        async with self._within(DOWNLOAD_S, f"the download of {path}"):
            self._require(await client.files.cat(path) == content, f"{path} has the wrong content")
