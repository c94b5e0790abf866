"""Requests for far more data than a member may hold at a time."""

import asyncio
import base64
import json
import tracemalloc
from urllib.request import Request, urlopen

import msgspec
import pytest

from raftos.api.routes import batch
from raftos.errors import TooLarge
from tests.cluster.harness.daemons import running_cluster
from tests.ports import free_port

MIB = 2**20
VALUE = b"v" * MIB


def peak_mib(cluster):
    with open(f"/proc/{cluster.members[0].pid}/status") as status:  # noqa: PTH123
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) // 1024


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    """One member with a large key, and the URL of its etcd gateway."""
    address = f"127.0.0.1:{free_port()}"
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAFTOS_DEV_TLS", raising=False)
        with running_cluster(tmp_path_factory.mktemp("large"), 1) as made:
            made.configure(made.members[0], etcd_listen=address, etcd_open=True)
            made.start()
            made.settle()
            with made.client() as client:
                client.kv.put("large", VALUE)
            yield made, f"http://{address}"


def post(url, body, **headers):
    with urlopen(Request(url, body, headers), timeout=60) as response:  # noqa: S310
        return response.read()


async def test_sdk_fetches_a_large_batch_in_parts(member):
    cluster, _ = member
    before = peak_mib(cluster)
    async with cluster.async_client([cluster.members[0].endpoint]) as client:
        *found, written = await asyncio.gather(
            *(client.kv.get("large") for _ in range(100)), client.kv.put("once", b"1")
        )
        assert (await client.kv.get("once")).version == written.version == 1
    assert {item.value for item in found} == {VALUE}
    assert peak_mib(cluster) - before < 60


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack], ids=["json", "msgpack"])
def test_other_clients_get_the_whole_response(member, codec):
    cluster, _ = member
    before = peak_mib(cluster)
    items = [
        {"query": {"type": "kv.get", "key": key}, "consistency": consistency}
        for key, consistency in (("large", "stale"), ("missing", "stale"), ("large", "linearizable"))
    ] * 30 + [{"command": {"type": "kv.delete_prefix", "prefix": "none/"}}]
    headers = {
        "Authorization": f"Bearer {cluster.dev.context().token}",
        "Content-Type": f"application/{codec.__name__.split('.')[-1]}",
    }
    body = post(f"{cluster.members[0].endpoint}/v1/batch", codec.encode({"items": items}), **headers)
    *results, last = codec.decode(body)["results"]
    assert "ok" in last
    assert [len(each["ok"]["value"]) if "ok" in each else each["error"]["code"] for each in results] == [
        MIB,
        "not_found",
        MIB,
    ] * 30
    assert peak_mib(cluster) - before < 60


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack], ids=["json", "msgpack"])
def test_items_are_counted_before_they_are_decoded(codec):
    body = codec.encode({"items": [{}] * 1_300_000})
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge):
            batch._read(body, f"application/{codec.__name__.split('.')[-1]}")
        assert tracemalloc.get_traced_memory()[1] < 5 * MIB
    finally:
        tracemalloc.stop()


def test_etcd_streams_a_range_and_rejects_what_it_cannot_stream(member):
    _, url = member

    def text(value):
        return base64.b64encode(value).decode()

    def call(name, **fields):
        return json.loads(post(f"{url}/v3/kv/{name}", json.dumps(fields).encode()))

    keys = [text(b"k%02d" % number) for number in range(11)]
    for key in keys:
        call("put", key=key, value=text(VALUE))
    everything = {"key": text(b"k"), "range_end": text(b"l")}
    for limit, count in ((0, 11), (4, 4), (9, 9), (11, 11)):
        found = call("range", **everything, limit=limit)
        assert [each["key"] for each in found["kvs"]] == keys[:count]
        assert found["count"] == "11"
        assert found.get("more", False) == (count < 11)
        found = call("range", **everything, limit=limit, sort_target="MOD", sort_order="DESCEND")
        assert [each["key"] for each in found["kvs"]] == keys[::-1][:count]
        assert {each["value"] for each in found["kvs"]} == {text(VALUE)}
    reads = [{"request_range": everything}] * 6
    with pytest.raises(OSError, match="400") as caught:
        call("txn", success=[{"request_put": {"key": text(b"z")}}, *reads])
    with caught.value as response:
        assert b"64 MiB" in response.read()
    assert "kvs" not in call("range", key=text(b"z"))
    assert call("txn", success=[{"request_range": everything | {"keys_only": True}}] * 6)["succeeded"]
