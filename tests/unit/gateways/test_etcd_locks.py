"""Waiting, cancellation and authorization in etcd's Lock and Election services."""

import asyncio
import json
import time

import pytest

from raftos.gateways.etcd import errors, watch
from raftos.state.domains import etcd
from raftos.state.domains.access import RevokeToken
from tests.unit.api.credentials import agreed, token_of
from tests.unit.api.harness import TOKEN, run
from tests.unit.gateways.etcd_harness import call_ok, make_request, text
from tests.unit.gateways.grpc_client import framed, listening

LOCK, ELECTION = "/v3lockpb.Lock/", "/v3electionpb.Election/"


class Queue:
    """The lock `x`, which lease 1 holds. Leases 2 to 4 exist too."""

    def __init__(self, api, listener, client):
        self.api, self.listener, self.client = api, listener, client
        self.gateway, self.service = listener.gateway, listener.gateway.service

    async def start(self, path, kind, headers=None, **fields):
        stream = self.client.start(path, **(headers or {}))
        await self.client.send(stream, framed(kind, **fields), end=True)
        return stream

    async def lock(self, lease, **headers):
        return await self.start(f"{LOCK}Lock", "LockRequest", headers, name=b"x", lease=lease)

    async def acquired(self, stream):
        return (await self.client.receive(stream, "LockResponse")).key

    async def unlock(self, key):
        assert await self.client.ended(await self.start(f"{LOCK}Unlock", "UnlockRequest", key=key)) == (0, "")

    async def waiting(self, count):
        deadline = time.monotonic() + 20
        while len(self.service.watches.streams) != count:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.005)

    async def cancel(self, stream):
        self.client.h2.reset_stream(stream)
        await self.client.call("Range", key=b"x")

    async def keys(self):
        """The keys that remain after the cleanups."""
        await asyncio.gather(*self.gateway.locks._cleanups)
        return [each.key for each in (await self.client.call("Range", key=b"x/", range_end=b"x0")).kvs]

    def delay_next_write(self):
        """Returns two events: the write has arrived, and it may continue."""
        member, submit = self.api.member, self.api.member.submit
        arrived, resume = asyncio.Event(), asyncio.Event()

        async def delayed(*arguments):
            member.submit = submit
            arrived.set()
            await resume.wait()
            return await submit(*arguments)

        member.submit = delayed
        return arrived, resume


@pytest.fixture
def held(tmp_path):
    def start(scenario):
        async def whole(api):
            for lease in range(1, 5):
                await agreed(api, etcd.Grant(lease, 600))
            async with listening(api) as listener:
                queue = Queue(api, listener, await listener.connect())
                assert await queue.acquired(await queue.lock(1)) == b"x/1"
                await scenario(queue)

        run(tmp_path, whole)

    return start


def test_waiters_acquire_in_order_and_hold_no_slot(held, monkeypatch):
    monkeypatch.setattr("raftos.gateways.etcd.grpc.call.MAX_RUNNING", 1)

    async def scenario(queue):
        streams = {}
        for lease in (4, 3, 2):
            streams[lease] = await queue.lock(lease)
            await queue.waiting(len(streams))
        assert not any(each.in_use for each in queue.api.member.admission.queues.values())
        await queue.cancel(streams[3])
        assert await queue.keys() == [b"x/1", b"x/2", b"x/4"]
        await queue.unlock(b"x/1")
        assert await queue.acquired(streams[4]) == b"x/4"
        await queue.waiting(1)
        assert not queue.client.data[streams[2]]
        await agreed(queue.api, etcd.Revoke(4))
        assert await queue.acquired(streams[2]) == b"x/2"
        assert queue.service.watches.count == 0

    held(scenario)


def test_waiter_without_its_key_does_not_acquire(held):
    async def scenario(queue):
        stream = await queue.lock(2)
        await queue.waiting(1)
        await queue.client.call("DeleteRange", key=b"x/", range_end=b"x0")
        assert await queue.client.ended(stream) == (2, "mutex: session is expired")

    held(scenario)


def test_failed_waits_leave_no_key(held, monkeypatch):
    async def scenario(queue):
        assert (await queue.client.ended(await queue.lock(2, **{"grpc-timeout": "20m"})))[0] == 4
        _, writer = await asyncio.open_connection("127.0.0.1", queue.listener.port)
        body = json.dumps({"name": text(b"x"), "lease": 3})
        head = f"POST /v3/election/campaign HTTP/1.1\r\nAuthorization: {TOKEN}\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\n\r\n{body}".encode())
        await queue.waiting(1)
        writer.close()
        await queue.waiting(0)
        monkeypatch.setattr(watch, "MAX_WATCHES", 1)
        assert (await queue.client.ended(await queue.lock(4)))[0] == errors.EXHAUSTED
        assert await queue.keys() == [b"x/1"]

    held(scenario)


@pytest.mark.parametrize("lease", [1, 2], ids=["holder", "waiter"])
def test_call_cancelled_during_its_write_leaves_only_the_holder(held, lease):
    async def scenario(queue):
        arrived, resume = queue.delay_next_write()
        stream = await queue.lock(lease)
        await arrived.wait()
        await queue.cancel(stream)
        resume.set()
        assert await queue.keys() == [b"x/1"]

    held(scenario)


@pytest.mark.parametrize("cancelled", [0, 1], ids=["earlier", "later"])
def test_late_cleanup_does_not_release_the_lock_of_a_retry(held, cancelled):
    async def scenario(queue):
        streams = []
        for count in (1, 2):
            streams.append(await queue.lock(2))
            await queue.waiting(count)
        arrived, resume = queue.delay_next_write()
        await queue.cancel(streams.pop(cancelled))
        await arrived.wait()
        await queue.unlock(b"x/1")
        assert await queue.acquired(streams[0]) == b"x/2"
        resume.set()
        assert await queue.keys() == [b"x/2"]

    held(scenario)


def test_calls_are_authorized_until_they_end(held):
    async def scenario(queue):
        viewer, user = await token_of(queue.api, "viewer"), await token_of(queue.api, "user")
        leader = {"key": text(b"x/1"), "rev": 2, "lease": 1}
        body = {"name": text(b"x"), "leader": leader, **leader}
        for path in ("lock/lock", "lock/unlock", "election/campaign", "election/proclaim", "election/resign"):
            assert (await queue.gateway.answer(make_request(f"/v3/{path}", body, viewer))).status == 403
        assert (await queue.gateway.answer(make_request("/v3/election/leader", body, viewer))).status == 200
        waiter = await queue.lock(2, token=user)
        observer = await queue.start(f"{ELECTION}Observe", "LeaderRequest", {"token": user}, name=b"x")
        await queue.waiting(2)
        await agreed(queue.api, RevokeToken(user.split("_")[2]))
        for stream in (waiter, observer):
            assert (await queue.client.ended(stream))[0] == errors.UNAUTHENTICATED
        assert await queue.keys() == [b"x/1"]

    held(scenario)


def test_observer_gets_every_value_and_survives_compaction(held):
    async def scenario(queue):
        async def put(value):
            return (await queue.client.call("Put", key=b"x/1", value=value)).header.revision

        who = await queue.service.identify(TOKEN, time.monotonic() + 20)
        leaders = queue.gateway.locks.observe(b"x", who)
        assert (await anext(leaders))["kv"]["key"] == b"x/1"
        await put(b"a")
        await put(b"b")
        assert [(await anext(leaders))["kv"]["value"] for _ in range(2)] == [b"a", b"b"]
        await put(b"c")
        await agreed(queue.api, etcd.Compact(await put(b"d")))
        assert (await anext(leaders))["kv"]["value"] == b"d"
        await queue.unlock(b"x/1")
        await queue.acquired(await queue.lock(2))
        assert (await anext(leaders))["kv"]["key"] == b"x/2"

    held(scenario)


def test_call_without_a_lease_gets_one_and_large_calls_are_rejected(held):
    async def scenario(queue):
        won = await call_ok(queue.gateway, "/v3/election/campaign", {"name": text(b"y")})
        lease = await call_ok(queue.gateway, "/v3/lease/timetolive", {"ID": won["leader"]["lease"]})
        assert lease["grantedTTL"] == "60"
        large = make_request("/v3/election/campaign", {"value": text(bytes(100_000))}, TOKEN)
        assert (await queue.gateway.answer(large)).status == 400
        stream = await queue.start(f"{ELECTION}Campaign", "CampaignRequest", value=bytes(100_000))
        assert (await queue.client.ended(stream))[0] == errors.EXHAUSTED

    held(scenario)
