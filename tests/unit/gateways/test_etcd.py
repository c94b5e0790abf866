"""Logins and edge cases of the etcd gateway. `tests/etcd` compares its other responses with etcd's."""

from __future__ import annotations

import asyncio
import base64
from pathlib import Path

import msgspec
import pytest

from raftos.api.http.responses import StreamResponse
from raftos.common.background import failures
from raftos.gateways.etcd import watch as watching
from raftos.member.handlers.beacons import MAX_BEACONS
from raftos.node import etcd
from raftos.rpc.cluster import Alarm
from raftos.security import keys
from raftos.state.dedup import REJECT_AFTER_MS
from raftos.state.domains.access import RevokeToken
from tests.unit.api.credentials import agreed, token_of
from tests.unit.api.harness import TOKEN, Api, run
from tests.unit.gateways.etcd_harness import (
    RecordingOutlet,
    call_ok,
    gateway_of,
    make_request,
    text,
    watch_during,
)


def test_wrong_password_is_counted(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        wrong = {"name": "ann", "password": "wrong"}
        assert (await gateway.answer(make_request("/v3/auth/authenticate", wrong))).status == 400
        assert gateway.refusals.counts["credential"] == 1

    run(tmp_path, scenario)


def test_expired_token_does_not_block_member_list_or_login(tmp_path: Path) -> None:
    """After losing all members, Patroni lists them with its old token before it logs in again."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        ended = str(keys.mint(keys.PLAIN))
        assert (await gateway.answer(make_request("/v3/kv/range", {"key": "YQ=="}, ended))).status == 401
        listed = await gateway.answer(make_request("/v3/cluster/member/list", {}, ended))
        assert b"clientURLs" in listed.body
        refused = await gateway.answer(make_request("/v3/auth/authenticate", {"name": "ann"}, ended))
        assert b"authentication failed" in refused.body

    run(tmp_path, scenario)


def test_login_at_an_open_listener_gets_etcds_error(tmp_path: Path) -> None:
    """Clients recognize this code, and continue without logging in."""

    async def scenario(api: Api) -> None:
        request = make_request("/v3/auth/authenticate", {"name": "ann", "password": "x"})
        request.headers[b"host"] = b"127.0.0.1:2379"
        refused = await gateway_of(api, is_open=True).answer(request)
        assert refused.status == 412
        assert msgspec.json.decode(refused.body)["code"] == 9

    run(tmp_path, scenario)


def test_camel_case_and_null_fields_are_accepted(tmp_path: Path) -> None:
    """Ignoring a camelCase field would shrink a range to one key, or compare against 0."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        for key in (b"a", b"b"):
            await call_ok(gateway, "/v3/kv/put", {"key": text(key), "lease": None})
        compare = {"key": text(b"a"), "target": "CREATE", "result": "LESS", "createRevision": "3"}
        step = {"requestDeleteRange": {"key": text(b"a"), "rangeEnd": text(b"c"), "prevKv": True}}
        done = await call_ok(
            gateway, "/v3/kv/txn", {"compare": [compare], "success": [step], "failure": None}
        )
        assert done["responses"][0]["response_delete_range"]["deleted"] == "2"

    run(tmp_path, scenario)


def test_write_succeeds_with_stale_cluster_time(tmp_path: Path) -> None:
    """A restarted member has the time of its last entry, so its first request id has expired."""

    async def scenario(api: Api) -> None:
        api.consensus.behind_ms = REJECT_AFTER_MS + 60_000
        await call_ok(gateway_of(api), "/v3/kv/put", {"key": text(b"a")})

    run(tmp_path, scenario)


def test_serializable_reads_wait_for_the_first_catch_up(tmp_path: Path) -> None:
    """Otherwise Patroni could see a former primary as the current one."""

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n2")
        await call_ok(gateway_of(api), "/v3/kv/put", {"key": text(b"leader")})
        late, read = gateway_of(api, "n2"), {"key": text(b"leader"), "serializable": True}
        assert (await late.answer(make_request("/v3/kv/range", read, f"Bearer {TOKEN}"))).status == 503
        api.cluster.heal("id-n2")
        assert (await call_ok(late, "/v3/kv/range", read))["count"] == "1"
        api.cluster.cut("id-n2")
        assert (await call_ok(late, "/v3/kv/range", read))["count"] == "1"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_background_tasks_survive_a_full_beacon_table(tmp_path: Path) -> None:
    """Chat presence can use up all beacons, which must not stop history compaction."""

    async def scenario(api: Api) -> None:
        for number in range(MAX_BEACONS):
            api.member.beacons.announce(f"room {number % 100}", str(number), "", 60_000)
        gateway = gateway_of(api)
        chores = etcd._maintain(api.member, gateway.service)
        await asyncio.sleep(0.05)
        assert [failures()[f"etcd {job}"].total for job in ("endpoint", "compaction")] == [1, 0]
        assert (await call_ok(gateway, "/v3/cluster/member/list", {}))["members"][0]["name"] == "n1"
        chores.cancel()

    run(tmp_path, scenario)


def test_leases_are_listed_by_expiry(tmp_path: Path) -> None:
    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        for lease, ttl_s in ((1, 300), (2, 100), (3, 200)):
            await call_ok(gateway, "/v3/lease/grant", {"ID": lease, "TTL": ttl_s})
        listed = await call_ok(gateway, "/v3/lease/leases", {})
        assert [each["ID"] for each in listed["leases"]] == ["2", "3", "1"]

    run(tmp_path, scenario)


def test_lease_ttl_decreases_without_writes(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        await call_ok(gateway, "/v3/lease/grant", {"ID": 7, "TTL": 60})
        api.consensus.behind_ms = -50_000
        assert int((await call_ok(gateway, "/v3/lease/timetolive", {"ID": 7}))["TTL"]) <= 10

    run(tmp_path, scenario)


def test_watch_ends_when_its_login_is_revoked(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        bearer = await token_of(api, "viewer")
        key = base64.b64encode(b"a").decode()
        watch = await gateway.answer(make_request("/v3/watch", {"create_request": {"key": key}}, bearer))
        assert isinstance(watch, StreamResponse)
        await agreed(api, RevokeToken(bearer.split("_")[2]))
        put = make_request("/v3/kv/put", {"key": key, "value": key}, f"Bearer {TOKEN}")
        assert (await gateway.answer(put)).status == 200
        outlet = RecordingOutlet()
        await watch.run(outlet)
        assert b'"created":true' in outlet.data
        assert b"events" not in outlet.data

    run(tmp_path, scenario)


def test_watch_gets_progress_notifications_while_other_keys_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without them, a client might have to resume from a compacted revision."""
    monkeypatch.setattr(watching, "PROGRESS_S", 0.05)

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)

        async def write() -> None:
            for _ in range(20):
                await call_ok(gateway, "/v3/kv/put", {"key": text(b"other")})
                await asyncio.sleep(0.01)

        _, *progress = await watch_during(gateway, {"key": text(b"mine"), "progress_notify": True}, write)
        assert progress
        assert all("events" not in each and int(each["header"]["revision"]) > 1 for each in progress)

    run(tmp_path, scenario)


def test_watch_accepts_an_empty_key_and_cancels_an_empty_range(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)

        async def write() -> None:
            await call_ok(gateway, "/v3/kv/put", {"key": text(b"a")})
            await asyncio.sleep(0.05)

        _, change = await watch_during(gateway, {"range_end": text(b"\0")}, write)
        assert change["events"][0]["kv"]["key"] == text(b"a")
        [refused] = await watch_during(gateway, {"key": text(b"b"), "range_end": text(b"a")}, write)
        assert refused["canceled"]
        assert refused["cancel_reason"] == "mvcc: watcher range is empty"

    run(tmp_path, scenario)


def test_a_stream_is_served_or_rejected_as_a_whole(tmp_path: Path) -> None:
    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        for route, body, status, results in (
            ("lease/keepalive", b' {"ID": 1}\n' * 128, 200, 128),
            ("lease/keepalive", b"{}" * 129, 400, 0),
            ("lease/keepalive", b"{}{", 400, 0),
            ("lease/keepalive", b"{}\xff", 400, 0),
            ("lease/keepalive", b"[" * 100_000, 400, 0),
            ("watch", b'{"create_request": {}}{"unknown_request": {}}', 400, 0),
        ):
            request = make_request(f"/v3/{route}", {}, TOKEN)
            request.body = body
            answer = await gateway.answer(request)
            assert answer.status == status
            assert answer.body.count(b'"result"') == results

    run(tmp_path, scenario)


def test_only_alarms_that_etcd_knows_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(api: Api) -> None:
        gateway, path = gateway_of(api), "/v3/maintenance/alarm"
        monkeypatch.setattr(api.member, "alarms", lambda: [Alarm("NOSPACE", ""), Alarm("LAGGING", "", "n1")])
        [member] = (await call_ok(gateway, "/v3/cluster/member/list", {}))["members"]
        listed = await call_ok(gateway, path, {})
        assert listed["alarms"] == [{"memberID": member["ID"], "alarm": "NOSPACE"}]
        assert set(await call_ok(gateway, path, {"alarm": "CORRUPT"})) == {"header"}
        assert (await gateway.answer(make_request(path, {"action": "DEACTIVATE"}, TOKEN))).status == 400

    run(tmp_path, scenario)
