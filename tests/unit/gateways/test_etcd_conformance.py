"""Details in which the gateway answers as etcd 3.5 does."""

import asyncio

import msgspec
import pytest

from raftos.errors import InvalidInput
from raftos.gateways.etcd import wire
from raftos.gateways.etcd.grpc import gateway
from raftos.state.domains import etcd
from tests.unit.api.harness import run
from tests.unit.gateways.grpc_client import WATCH, framed, listening

HEALTH = "/grpc.health.v1.Health/"


def served(folder, scenario, names=("n1",)):
    async def whole(api):
        async with listening(api, names[-1]) as listener:
            await scenario(await listener.connect(), api)

    run(folder, whole, names=list(names))


async def started(client, method, request, **headers):
    stream = client.start(method, **headers)
    await client.send(stream, request, end=True)
    return stream


def test_alarm_list_has_a_header(tmp_path):
    async def scenario(client, _):
        stream = await started(client, "Maintenance/Alarm", framed("AlarmRequest"))
        assert (await client.receive(stream, "AlarmResponse")).header.member_id

    served(tmp_path, scenario)


def test_health_service_needs_no_login(tmp_path):
    async def scenario(client, _):
        for method, service, status in ("Check", "", 1), ("Watch", "", 1), ("Watch", "other", 3):
            stream = await started(
                client, HEALTH + method, framed("HealthCheckRequest", service=service), token=""
            )
            assert (await client.receive(stream, "HealthCheckResponse")).status == status
        stream = await started(
            client, HEALTH + "Check", framed("HealthCheckRequest", service="other"), token=""
        )
        assert await client.ended(stream) == (5, "unknown service")

    served(tmp_path, scenario)


def test_status_and_serializable_transaction_need_no_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(gateway, "LOST_S", 0.05)

    async def scenario(client, api):
        await client.call("Put", key=b"k", value=b"v")
        await client.call("Range", key=b"k")
        api.cluster.cut("id-n3")
        async with asyncio.timeout(20):
            while api.members["n3"].consensus.status().leader_id:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.05)
        stream = await started(client, "Maintenance/Status", framed("Nothing"))
        status = await client.receive(stream, "StatusResponse")
        assert status.leader == 0
        assert status.errors == ["etcdserver: no leader"]

        stale = {"request_range": {"key": b"k", "serializable": True}}
        done = await client.call("Txn", success=[stale])
        assert done.responses[0].response_range.kvs[0].value == b"v"
        mixed = framed("TxnRequest", success=[stale], failure=[{"request_range": {"key": b"k"}}])
        code, _ = await client.ended(await started(client, "KV/Txn", mixed))
        assert code == 14

    served(tmp_path, scenario, ["n1", "n2", "n3"])


@pytest.mark.parametrize("text", ["+/8=", "+/8", "-_8=", "-_8"])
def test_json_accepts_every_form_of_base64(text):
    nested = {"success": [{"requestRange": {"key": text, "rangeEnd": text}}]}
    body = msgspec.json.encode({"success": [{"request_txn": nested}]})
    assert wire.transaction(wire.read(body, wire.TxnRequest)).steps[1] == etcd.Find(b"\xfb\xff", b"\xfb\xff")
    named = msgspec.json.encode({"name": text})
    assert wire.read(named, wire.LockRequest).name == b"\xfb\xff"
    assert wire.read(named, wire.Authenticate).name == text


@pytest.mark.parametrize("text", ["a", "YQ=", "a b!"])
def test_json_rejects_invalid_base64(text):
    with pytest.raises(InvalidInput):
        wire.read(msgspec.json.encode({"key": text}), wire.PutRequest)


@pytest.mark.parametrize(("nested", "reads"), [(60, 60), (128, 0)])
def test_many_nested_transactions(tmp_path, nested, reads):
    async def scenario(client, _):
        inner = {"request_txn": {"success": [{"request_range": {"key": b"k"}}] * reads}}
        done = await client.call("Txn", success=[inner] * nested)
        assert [len(each.response_txn.responses) for each in done.responses] == [reads] * nested
        stream = await started(client, "KV/Txn", framed("TxnRequest", success=[inner] * 129))
        assert await client.ended(stream) == (3, etcd.TOO_MANY_STEPS)

    served(tmp_path, scenario)


def test_watch_from_a_negative_revision_is_cancelled(tmp_path):
    async def scenario(client, _):
        request = framed("WatchRequest", create_request={"key": b"k", "start_revision": -1})
        response = await client.receive(await started(client, WATCH, request), "WatchResponse")
        assert response.canceled
        assert response.watch_id == -1
        assert response.cancel_reason == etcd.IS_COMPACTED

    served(tmp_path, scenario)
