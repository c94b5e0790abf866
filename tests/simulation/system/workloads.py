"""What SDK clients do during the faults, and what must hold meanwhile and afterwards."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import suppress

from raftos.chunks.content import name_of
from raftos.errors import Conflict, Expired, OutcomeUnknown, Unavailable
from tests.history import registers
from tests.history.operations import ABSENT, NEVER, Cell, Outcome, Read, Write
from tests.simulation.system.cluster import SINGLETON

FOREVER = ("work", "9999", "0")
LARGE_BYTES = 300_000
"""The size of a file that is one chunk, and too large to be bundled into SQLite."""


class Workload:
    """Each of `clients` hosts repeats `step`, at most `pause_s` apart. `verify` runs after the faults."""

    clients, pause_s = 2, 0.6

    def __init__(self, cluster):
        self.cluster, self.runtime, self.random = cluster, cluster.runtime, cluster.random
        self.require = cluster.runtime.require
        self.tokens = {}
        """By client, if it is not the administrator."""

    async def prepare(self, client):
        """Runs before the faults."""

    def check(self):
        """Runs many times a second."""


class Keys(Workload):
    """Reads and writes are linearizable through retries, and a write reported as not applied is not."""

    async def prepare(self, client):
        self._history, self._values = [], map(str, itertools.count())

    async def step(self, client, name):
        key = self.random.choice("ab")
        cell = await self._read(client, name, key)
        value, compare = next(self._values), self.random.choice(({}, {key: cell.version}))
        call = {"client": name, "invoked": self.runtime.now_s, "writes": {key: value}, "compare": compare}
        try:
            call["versions"] = {key: await self._put(client, key, value, compare.get(key))}
        except Conflict:
            call["outcome"] = Outcome.CONFLICT
        except (OutcomeUnknown, Expired):
            call |= {"outcome": Outcome.UNKNOWN, "returned": NEVER}
        except Unavailable:
            call["outcome"] = Outcome.REFUSED
        self._history.append(Write(**{"returned": self.runtime.now_s, **call}))

    async def _put(self, client, key, value, expect_version):
        return (await client.kv.put(key, value, expect_version=expect_version)).version

    async def _get(self, client, key):
        item = await client.kv.get(key, default=None)
        return ABSENT if item is None else Cell(item.version, item.value.decode())

    async def _read(self, client, name, key):
        invoked_s = self.runtime.now_s
        cell = await self._get(client, key)
        self._history.append(
            Read(client=name, invoked=invoked_s, returned=self.runtime.now_s, found={key: cell})
        )
        return cell

    async def verify(self, client):
        for key in "ab":
            await self._read(client, "verifier", key)
        for verdict in registers.judge(self._history):
            self.require(verdict.accepted, f"not linearizable: {verdict.blamed}")


class Locks(Workload):
    """At most one client considers itself the holder, and tokens rise."""

    async def prepare(self, client):
        self._holders, self._token = {}, 0

    async def step(self, client, name):
        with suppress(Expired):
            await self._hold(client, name)

    async def _hold(self, client, name):
        async with client.lock("lock", ttl_s=self.random.choice((1, 3)), owner=name) as lock:
            if not lock.lost:
                self.require(lock.token > self._token, f"token {lock.token} follows {self._token}")
                self._token = lock.token
            self._holders[name] = lock
            self.check()
            await asyncio.sleep(self.random.choice((0.1, 1, 4)))
            del self._holders[name]

    def check(self):
        holders = [name for name, lock in self._holders.items() if not lock.lost]
        self.require(len(holders) <= 1, f"the lock has several holders: {holders}")

    async def verify(self, client):
        async with client.lock("lock", wait_s=5) as lock:
            self.require(lock.token > self._token > 0, f"token {lock.token} follows {self._token}")


def durable_replicas(cluster, content):
    """The members on which a large chunk would survive a power cut."""
    name = name_of(content).hex()
    path = f"data/files/chunks/{name[:2]}/{name}"
    return [host for host in cluster.members if host.disk.durable_content(path) == content]


class Files(Workload):
    """Files share few contents, so that uploads race with the garbage collection of their chunks."""

    async def prepare(self, client):
        self._contents = [self.random.randbytes(size) for size in (100, 2000, *[LARGE_BYTES] * 3)]
        self._stored, self._numbers = {}, itertools.count()
        await client.files.mkdir("/d")
        await client.files.set("/d", copies=self.random.choice((2, 3)))

    async def step(self, client, name):
        own = [path for path in self._stored if path.startswith(f"/d/{name}")]
        if len(own) > self.random.randrange(2):
            path = self.random.choice(own)
            await self._read(client, path)
            del self._stored[path]
            await client.files.rm(path)
            await client.files.purge(path)
        path, content = f"/d/{name}-{next(self._numbers)}", self.random.choice(self._contents)
        await client.files.put(path, content)
        self.runtime.note("stored", path, name_of(content).hex())
        self._stored[path] = content
        self.check()

    async def _read(self, client, path):
        self.require(await client.files.cat(path) == self._stored[path], f"{path} has the wrong content")

    def check(self):
        for path, content in self._stored.items():
            if len(content) == LARGE_BYTES:
                replicas = durable_replicas(self.cluster, content)
                self.require(len(replicas) >= 2, f"{path} is durable only on {replicas}")

    async def verify(self, client):
        async def is_repaired():
            return (await client.files.fsck(deep=True)).clean

        await self.cluster.until("the repair of all replicas", is_repaired, 90, 2)
        for path in self._stored:
            await self._read(client, path)


class Tasks(Workload):
    """Every accepted task ends, with the result of one of its attempts. The cluster checks for overlaps."""

    clients, pause_s = 1, 2.0

    async def prepare(self, client):
        self._accepted = []

    async def step(self, client, name):
        choice = self.random.choice
        if self._accepted and self.random.random() < 0.2:
            with suppress(Conflict):
                await choice((client.tasks.cancel, client.tasks.retry))(choice(self._accepted))
        else:
            await self.submit(client, choice((None, 3)))

    async def submit(self, client, count):
        choice = self.random.choice
        argv = ("work", choice(("0.05", "0.05", "1", "7")), choice("00001"))
        options = {"ports": choice(((), ("web",))), "retries": choice((0, 1)), "losses": choice((0, 9, 9))}
        options["on_disconnect"] = choice((None, "pause"))
        self._accepted.append((await client.tasks.submit(argv, count=count, **options)).id)

    async def verify(self, client):
        async with asyncio.timeout(180):
            for submission in self._accepted:
                async for task in client.tasks.as_completed(submission):
                    is_real = task.state != "succeeded" or (task.id, task.result) in self.cluster.succeeded
                    self.require(is_real, f"no attempt of task {task.id} returned {task.result}")
        await self.cluster.until(
            "the end of every pause", lambda: not any(each.is_frozen for each in self.cluster.commands())
        )
        self.events, ended = await events_so_far(client), set()
        for event in self.events:
            if event.type == "tasks.ended":
                self.require(ended.isdisjoint(event.fields["tasks"]), f"a task ended twice: {event}")
                ended.update(event.fields["tasks"])
            elif event.type == "tasks.returned":
                ended.difference_update(event.fields["tasks"])


class PausingTasks(Tasks):
    """Adds tasks that may pause, and that run through all the faults."""

    async def prepare(self, client):
        options = {"count": 3, "needs": {"cpu": 100}, "on_disconnect": "pause"}
        self._accepted = [(await client.tasks.submit(("work", "25", "0"), **options)).id]


class PreemptibleTasks(Tasks):
    """Tasks, groups and dependencies of three priorities compete for too few cores."""

    clients = 2

    async def prepare(self, client):
        options = {"count": 12, "cpu": 0.6, "priority": 0, "stop_timeout_s": 0.5}
        filler = await client.tasks.submit(("work", "12", "0"), preemptible=True, **options)
        self._accepted, self._after = [filler.id], {}

    async def submit(self, client, count):
        choice = self.random.choice
        argv = ("work", choice(("0.05", "1", "4", "9")), choice("000001"))
        options = {"priority": choice((10, 50, 90)), "preemptible": choice((True, True, False))}
        options |= {
            "cpu": choice((0.6, 0.6, 0.7) if count else (0.7, 1.4)),
            "retries": choice((0, 1)),
            "ports": choice(((), (), ("web",))),
        }
        after = [choice(self._accepted)] if self._accepted and self.random.random() < 0.3 else []
        together = count and choice((None, count))
        task = await client.tasks.submit(
            argv, count=count, together=together, after=after, losses=9, stop_timeout_s=0.5, **options
        )
        self._accepted.append(task.id)
        self._after[task.id] = after

    async def verify(self, client):
        await super().verify(client)
        is_open, waits, preempted = {}, {}, 0
        for event in self.events:
            number = event.fields.get("id")
            if event.type == "tasks.ended":
                is_open[number] = event.fields["open"] > 0
            elif event.type == "tasks.submitted" or event.fields.get("demand"):  # The latter is a retry.
                is_open[number], waits[number] = (
                    True,
                    [each for each in self._after.get(number, ()) if is_open[each]],
                )
            for submission, names in waits.items():
                waits[submission] = [each for each in names if is_open[each]]
            for name in event.fields["tasks"] if event.type == "tasks.assigned" else ():
                self.require(
                    not waits.get(name.partition(".")[0]), f"task {name} started before its dependency"
                )
            preempted += event.fields.get("why") == "preempted"
        self.require(preempted, "no task was preempted")


async def events_so_far(client):
    last, events = (await client.kv.put("last event", "")).revision, []
    async with client.events(["tasks", "kv"], since=0) as stream:
        async for event in stream:
            if event.revision >= last:
                break
            events.append(event)
    return events


class Services(Workload):
    """After updates and scaling, exactly the desired instances run."""

    clients, pause_s = 1, 6.0

    async def step(self, client, name):
        modes = {
            "web": {"replicas": self.random.randint(1, 3)},
            "logs": {"every_node": True},
            SINGLETON: {"singleton": True, "on_disconnect": self.random.choice(("stop", "pause"))},
        }
        service = self.random.choice(list(modes))
        options = {
            "drain_s": 0.2,
            "min_healthy_s": 0.2,
            "replace_after_s": 6,
            "stop_timeout_s": 1,
            **modes[service],
        }
        with suppress(Conflict):
            await client.services.apply(
                service, FOREVER, env={"BUILD": self.random.choice("ab")}, needs={"cpu": 100}, **options
            )

    async def verify(self, client):
        async def has_converged():
            services = await client.services.list()
            running = Counter(
                (each.service, each.version) for each in self.cluster.commands() if each.service
            )
            is_healthy = all(each.state == "healthy" and each.total == each.desired for each in services)
            return is_healthy and running == {(each.name, each.version): each.desired for each in services}

        await self.cluster.until("the desired instances of every service", has_converged, 120, 1)
