"""gRPC clients under process faults, and large deletes that must not cost the leader its election."""

import asyncio
from types import SimpleNamespace

import pytest

from raftos.errors import Conflict, NoQuorum, NotFound, OutcomeUnknown, Unreachable
from raftos.state.domains.kv import Compare, TxnDeleted, TxnPut, TxnWritten
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.faults import PROCESS_FAULTS, Arena, inject_all
from tests.cluster.harness.workload import User, Workload
from tests.etcd.sides import text
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]


@pytest.fixture
def cluster(tmp_path):
    with running_cluster(tmp_path, 3) as made:
        made.dev.record.etcd = True
        made.dev.assign_ports(None)
        made.start()
        made.settle()
        yield made


class GrpcClient:
    """The part of `AsyncClient` that the workload uses, with the keys in the etcd gateway."""

    def __init__(self, client, ports, token, timeout_s):
        from tests.etcd.grpc_side import MESSAGES, OPTIONS, grpc

        self.kv, self.chat = self, client.chat
        self._client, self._token, self._timeout_s = client, token, timeout_s
        self._grpc, self._messages = grpc, MESSAGES
        self._channels = [grpc.aio.insecure_channel(f"127.0.0.1:{port}", OPTIONS) for port in ports]

    async def __aenter__(self):
        await self._client.__aenter__()

    async def __aexit__(self, *error):
        await self._client.__aexit__(*error)
        for channel in self._channels:
            await channel.close()

    async def _call(self, method, **fields):
        channel, codes = self._channels[0], self._grpc.StatusCode
        try:
            await asyncio.wait_for(channel.channel_ready(), self._timeout_s / 2)
            request = self._messages[f"{method}Request"](**fields).SerializeToString()
            metadata = (("token", self._token), ("hasleader", "true"))
            call = channel.unary_unary(f"/etcdserverpb.KV/{method}")
            response = await call(request, timeout=self._timeout_s, metadata=metadata)
        except (TimeoutError, self._grpc.RpcError) as error:
            self._channels.append(self._channels.pop(0))
            if isinstance(error, TimeoutError):
                raise Unreachable("not connected") from error
            if error.code() not in {codes.UNAVAILABLE, codes.DEADLINE_EXCEEDED}:
                raise
            raise (NoQuorum if error.details() == "etcdserver: no leader" else OutcomeUnknown)("") from error
        return self._messages[f"{method}Response"].FromString(response)

    async def list(self, prefix, end=b"~"):
        for each in (
            await self._call("Range", key=prefix.encode(), range_end=end and prefix.encode() + end)
        ).kvs:
            yield SimpleNamespace(
                key=each.key.decode(), version=each.version, value=each.value, revision=each.mod_revision
            )

    async def get(self, key):
        for item in [each async for each in self.list(key, b"")]:
            return item
        raise NotFound(key)

    async def put(self, key, value, expect_version):
        compare = [] if expect_version is None else [Compare(key, expect_version)]
        done = await self.txn(compare, [TxnPut(key, value.encode())])
        return SimpleNamespace(version=done.results[0].version, revision=done.revision)

    async def delete(self, key):
        if not (done := await self._call("DeleteRange", key=key.encode())).deleted:
            raise NotFound(key)
        return done.header

    async def txn(self, compare, writes):
        steps = [
            {"request_put": {"key": each.key.encode(), "value": each.value, "prev_kv": True}}
            if isinstance(each, TxnPut)
            else {"request_delete_range": {"key": each.key.encode()}}
            for each in writes
        ]
        conditions = [{"key": each.key.encode(), "version": each.version} for each in compare]
        if not (done := await self._call("Txn", compare=conditions, success=steps)).succeeded:
            raise Conflict("a comparison failed")
        results = [
            TxnWritten(write.key, response.response_put.prev_kv.version + 1)
            if isinstance(write, TxnPut)
            else TxnDeleted(write.key, bool(response.response_delete_range.deleted))
            for write, response in zip(writes, done.responses, strict=True)
        ]
        return SimpleNamespace(revision=done.header.revision, results=results)


class GrpcWorkload(Workload):
    def _user(self, name, endpoints, timeout_s):
        ports = {member.endpoint: member.etcd_port for member in self._cluster.members}
        client = GrpcClient(
            self._cluster.async_client(endpoints, timeout_s),
            [ports[each] for each in endpoints],
            self._cluster.dev.context().token,
            timeout_s,
        )
        return User(self, name, client, self._random.random())


def test_history_is_linearizable_under_each_process_fault(cluster):
    arena = Arena(cluster, 1)
    arena.load = GrpcWorkload(cluster, 1)
    inject_all(arena, PROCESS_FAULTS, None)
    assert any(
        getattr(each, "outcome", None) and each.outcome.value == "unknown" for each in arena.load.operations
    )


@pytest.mark.parametrize("how", ["delete", "expiry"])
def test_20000_keys_go_in_one_revision_without_an_election(cluster, how):
    from tests.etcd.grpc_side import GrpcSide

    side = GrpcSide(cluster.leader().etcd_port, cluster.dev.context().token)
    everything = {"key": text("k"), "range_end": text("l")}
    side.call("/v3/lease/grant", {"ID": 1, "TTL": 10})
    for first in range(0, 20_000, 125):
        puts = [
            {"key": text(f"k{first + each}"), "value": text("v" * 2048), "lease": 1} for each in range(125)
        ]
        side.call("/v3/kv/txn", {"success": [{"request_put": each} for each in puts]})
        side.call("/v3/lease/keepalive", {"ID": 1})
    term = cluster.settle()["term"]
    if how == "delete":
        assert side.call("/v3/kv/deleterange", everything)[1]["deleted"] == "20000"
    wait_until(
        "the keys are gone",
        lambda: "count" not in side.call("/v3/kv/range", everything | {"limit": 1})[1],
        60,
    )
    _, deleted = side.stream(
        "/v3/watch", [{"create_request": everything | {"start_revision": "@161", "prev_kv": True}}], 2
    )
    events = deleted["result"]["events"]
    assert len(events) == 20_000
    assert {each["kv"]["mod_revision"] for each in events} == {161}
    assert cluster.settle()["term"] == term
    side.close()
