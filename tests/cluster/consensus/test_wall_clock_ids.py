"""Request ids from a correct wall clock are accepted after a full stop, and applied once."""

import json
import time

import pytest

from raftos.state.command import format_request_id, new_request_id
from tests.cluster.harness.shim import HOUR_S, shimmed_cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def increment(cluster, member, request_id):
    body = json.dumps({"key": "visits", "request_id": format_request_id(request_id)}).encode()
    return cluster.request(member, "/v1/kv/increment", body)


def stop_all(cluster, *clocks_ahead_s):
    """Kill every member, and start them with these clocks."""
    cluster.kill(*cluster.members)
    for member, ahead_s in zip(cluster.members, clocks_ahead_s, strict=True):
        cluster.of(member).set_clock_ahead(ahead_s)
    cluster.start()
    cluster.settle()


@pytest.mark.parametrize("outage_s", [120, 72 * HOUR_S])
def test_id_is_accepted_after_a_full_stop_and_applied_once(tmp_path, outage_s):
    with shimmed_cluster(tmp_path) as cluster:
        first, second, third = cluster.members
        for member in cluster.members:  # The first run took place `outage_s` ago.
            cluster.of(member).set_clock_ahead(-outage_s)
        cluster.start()
        cluster.wait_registered()
        stop_all(cluster, 0, 0, 0)

        request_id = new_request_id(time.time_ns() // 1_000_000)
        response = increment(cluster, first, request_id)
        assert response.status == 200, response.body
        assert time.time() * 1000 - int(response.headers["raftos-time"]) > 60_000
        assert increment(cluster, second, request_id).json == response.json

        stop_all(cluster, -5 * HOUR_S, 5 * HOUR_S, 9 * HOUR_S)
        assert increment(cluster, third, request_id).json == response.json
        rejected = increment(cluster, third, new_request_id(time.time_ns() // 1_000_000))
        assert rejected.error_code() == "expired"
        assert "Raftos-Time" in rejected.json["error"]["message"]
        with cluster.client() as client:
            assert client.kv.get("visits").value == b"1"
            client.quota.set("requests.spent", 0, force=True)

        stop_all(cluster, 0, 0, 0)
        assert (
            increment(cluster, first, new_request_id(time.time_ns() // 1_000_000)).error_code() == "expired"
        )
        with cluster.client() as client:  # The SDK falls back to cluster time.
            client.kv.put("after", b"1")
