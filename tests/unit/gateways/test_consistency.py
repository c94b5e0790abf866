"""The gateways serve no stale data unless a client asks for it, and hide no gap in a watch."""

import asyncio
from contextlib import closing
from unittest.mock import patch

import pytest

from raftos.gateways.s3.call import Call
from tests.unit.api.harness import TOKEN, Api
from tests.unit.gateways.etcd_harness import call_ok, gateway_of, make_request, text, watch_during
from tests.unit.gateways.s3_harness import Served, code_of

KEY = {"key": text(b"a")}


@pytest.mark.parametrize("operation", ["head_bucket", "get_bucket_location"])
def test_bucket_is_confirmed_by_a_quorum_if_there_is_one(tmp_path, operation):
    with closing(Served(tmp_path)) as served, closing(served.client()) as s3:
        s3.create_bucket(Bucket="docs")
        with patch.object(Call, "query", autospec=True, side_effect=Call.query) as quorum_read:
            getattr(s3, operation)(Bucket="docs")
        assert quorum_read.call_count == 1
        served.api.cluster.cut("id-n1")
        assert getattr(s3, operation)(Bucket="docs")["ResponseMetadata"]["HTTPStatusCode"] == 200
        assert code_of(getattr(s3, operation), Bucket="other")[0] == 503


def test_s3_read_needs_a_quorum(tmp_path):
    with closing(Served(tmp_path)) as served, closing(served.client()) as s3:
        s3.create_bucket(Bucket="docs")
        served.api.cluster.cut("id-n1")
        assert code_of(s3.list_objects_v2, Bucket="docs")[0] == 503


async def test_etcd_read_needs_a_quorum_by_default(tmp_path):
    async with Api(tmp_path) as api:
        gateway = gateway_of(api)
        await call_ok(gateway, "/v3/kv/range", KEY)
        api.cluster.cut("id-n1")
        await call_ok(gateway, "/v3/kv/range", {**KEY, "serializable": True})
        assert (await gateway.answer(make_request("/v3/kv/range", KEY, f"Bearer {TOKEN}"))).status == 503


async def test_etcd_watch_reports_compaction(tmp_path):
    async with Api(tmp_path) as api:
        gateway = gateway_of(api)
        for _ in range(3):
            await call_ok(gateway, "/v3/kv/put", KEY)
        await call_ok(gateway, "/v3/kv/compaction", {"revision": 4})
        *_, last = await watch_during(gateway, {**KEY, "start_revision": 2}, lambda: asyncio.sleep(1))
        assert last.get("canceled") is True
        assert last.get("compact_revision") == "4"


async def test_etcd_transaction_needs_every_comparison_to_hold(tmp_path):
    async with Api(tmp_path) as api:
        gateway = gateway_of(api)
        compare = [{**KEY, "target": "VERSION", "result": "EQUAL", "version": each} for each in (0, 1)]
        await call_ok(gateway, "/v3/kv/txn", {"compare": compare, "success": [{"request_put": KEY}]})
        assert "kvs" not in await call_ok(gateway, "/v3/kv/range", KEY)
