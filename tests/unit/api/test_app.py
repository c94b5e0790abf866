"""A member's HTTP API, on a real port and a real state machine, with in-memory consensus."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest

from raftos.api import server
from raftos.api.app import OPEN_ROUTES
from raftos.api.routes.domains import path_of
from raftos.consensus.configuration import Configuration, Peer, Standing
from raftos.security.keys import administrator
from raftos.state.command import format_request_id, new_request_id
from raftos.state.domains.table import COMMANDS, OFFERED
from tests.unit.api.harness import Api, run


def test_put_can_be_read_back_with_cluster_time(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        put = await api.post("/v1/kv/put", {"key": "a b/ü", "value": "one"})
        assert put.status == 200
        assert put.json == {"key": "a b/ü", "version": 1, "revision": 1}
        got = await api.get("/v1/kv/get?key=a+b/%C3%BC")
        assert got.json == {"key": "a b/ü", "value": "one", "version": 1, "revision": 1}
        assert abs(int(got.headers["raftos-time"]) - time.time() * 1000) < 10_000
        listed = await api.get("/v1/kv/list?prefix=a&limit=10&keys_only=true")
        assert listed.json == {
            "items": [{"key": "a b/ü", "version": 1, "revision": 1}],
            "cursor": None,
            "revision": 1,
        }

    run(tmp_path, scenario)


def test_binary_values_are_sent_as_base64(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.post("/v1/kv/put", {"key": "a", "value_base64": "/w=="})
        assert (await api.get("/v1/kv/get?key=a")).json["value_base64"] == "/w=="
        txn = {"writes": [{"op": "put", "key": "b", "value_base64": "/w=="}, {"op": "delete", "key": "a"}]}
        assert (await api.post("/v1/kv/txn", txn)).status == 200
        assert (await api.get("/v1/kv/get?key=b")).json["value_base64"] == "/w=="

    run(tmp_path, scenario)


def test_repeated_request_id_returns_the_first_result(tmp_path: Path) -> None:
    """The same id with a different body is a conflict."""

    async def scenario(api: Api) -> None:
        request_id = format_request_id(new_request_id(time.time_ns() // 1_000_000))
        body = {"key": "a", "value": "1", "request_id": request_id}
        first = await api.post("/v1/kv/put", body)
        assert (await api.post("/v1/kv/put", body)).json == first.json
        other = await api.post("/v1/kv/put", {**body, "value": "2"})
        assert other.status == 409
        assert other.code == "conflict"
        old = format_request_id(new_request_id(1))
        expired = await api.post("/v1/kv/put", {**body, "request_id": old})
        assert expired.status == 409
        assert expired.code == "expired"

    run(tmp_path, scenario)


def test_write_succeeds_at_a_member_with_stale_cluster_time(tmp_path: Path) -> None:
    """The member renews an expired id that it generated, but not one from the client."""

    async def scenario(api: Api) -> None:
        api.consensus.behind_ms = 11 * 60_000
        put = await api.post("/v1/kv/put", {"key": "a", "value": "1"})
        assert put.status == 200
        assert put.json["version"] == 1
        api.consensus.behind_ms = 11 * 60_000
        own = format_request_id(new_request_id(api.consensus.cluster_time_ms()))
        refused = await api.post("/v1/kv/put", {"key": "a", "value": "1", "request_id": own})
        assert refused.status == 409
        assert refused.code == "expired"

    run(tmp_path, scenario)


BAD_REQUESTS: list[tuple[str, str, dict[str, Any] | bytes, int, str, str]] = [
    ("GET", "/v1/kv/nothing", b"", 404, "not_found", "/v1/kv/nothing"),
    ("GET", "/v1", b"", 404, "not_found", ""),
    ("GET", "/v1/kv/put", b"", 405, "invalid", "POST"),
    ("DELETE", "/v1/kv/get", b"", 405, "invalid", "GET"),
    ("POST", "/v1/kv/put", b"{", 400, "invalid", "JSON"),
    ("POST", "/v1/kv/put", b"[1]", 400, "invalid", "object"),
    ("POST", "/v1/kv/put", {"key": "a"}, 400, "invalid", "`value`"),
    ("POST", "/v1/kv/put", {"key": "a", "value": "b", "colour": 1}, 400, "invalid", "`colour`"),
    ("POST", "/v1/kv/put", {"key": 1, "value": "b"}, 400, "invalid", "`key`"),
    ("POST", "/v1/kv/put", {"key": "a", "value": "b", "request_id": "x"}, 400, "invalid", "`request_id`"),
    ("POST", "/v1/kv/put", {"key": "", "value": "b"}, 400, "invalid", "key"),
    ("POST", "/v1/kv/put", {"key": "a\x00", "value": "b"}, 400, "invalid", "key"),
    ("POST", "/v1/kv/put", {"key": "a" * 1025, "value": "b"}, 413, "too_large", "1025"),
    ("POST", "/v1/kv/put", {"key": "a", "value": "b" * (2**20 + 1)}, 413, "too_large", "value"),
    ("POST", "/v1/kv/put", {"key": "a", "value": "b", "ttl_ms": 0}, 400, "invalid", "ttl_ms"),
    ("POST", "/v1/kv/delete", {"key": "missing"}, 404, "not_found", ""),
    ("POST", "/v1/kv/put", {"key": "kept", "value": "b", "expect_version": 7}, 409, "conflict", "version"),
    ("GET", "/v1/kv/get", b"", 400, "invalid", "`key`"),
    ("GET", "/v1/kv/get?key=missing", b"", 404, "not_found", ""),
    ("GET", "/v1/kv/get?key=a&key=b", b"", 400, "invalid", "twice"),
    ("GET", "/v1/kv/get?key=a&consistency=maybe", b"", 400, "invalid", "consistency"),
    ("GET", "/v1/kv/list?limit=many", b"", 400, "invalid", "`limit`"),
    ("GET", "/v1/kv/list?cursor=@@@", b"", 400, "invalid", "cursor"),
    ("POST", "/v1/leader/transfer", {"target": "nobody"}, 404, "not_found", "nobody"),
    ("POST", "/v1/leader/transfer", {"goal": "n1"}, 400, "invalid", "`goal`"),
    ("POST", "/v1/batch", {"items": "none"}, 400, "invalid", "`items`"),
    ("POST", "/v1/batch", {"items": [], "timeout_ms": 0}, 400, "invalid", "timeout"),
    ("POST", "/v1/batch", {"items": [{}] * 2001}, 413, "too_large", "2000"),
]


def test_bad_input_is_rejected_by_name_and_changes_nothing(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.post("/v1/kv/put", {"key": "kept", "value": "as it is"})
        before = api.machine.revision
        for method, target, body, status, code, named in BAD_REQUESTS:
            raw = body if isinstance(body, bytes) else json.dumps(body).encode()
            response = await api.request(method, target, raw)
            assert response.status == status, (target, response.body)
            assert response.code == code, (target, response.body)
            assert named in response.message, (target, response.message)
        assert api.machine.revision == before

    run(tmp_path, scenario)


def test_wrong_method_returns_the_allow_header(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.request("PUT", "/v1/kv/put")).headers["allow"] == "POST"

    run(tmp_path, scenario)


@pytest.mark.parametrize("content_type", [None, "text/plain", "application/x-www-form-urlencoded"])
def test_form_content_types_are_rejected(tmp_path: Path, content_type: str | None) -> None:
    """Otherwise any web page could post without a CORS preflight."""

    async def scenario(api: Api) -> None:
        for target in ("/v1/kv/put", "/v1/batch", "/v1/leader/transfer"):
            response = await api.post(target, {"key": "a", "value": "b"}, **{"content-type": content_type})
            assert response.status == 415
            assert response.code == "invalid"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_only_open_routes_work_without_a_credential(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.get("/unknown", authorization=None)).status == 404
        for target in api.app.routes:
            response = await api.get(target, authorization=None)
            if target in OPEN_ROUTES:
                # Without TLS there is no CA certificate, and the login routes need POST.
                without = {"/authority.pem": 404, "/v1/login": 405, "/v1/login/enter": 405}
                assert response.status == without.get(target, 200)
            else:
                assert response.status == 401
                assert response.code == "unauthorized"
                assert "www-authenticate" in response.headers
        assert (await api.get("/openapi.json", host="evil.example")).code == "denied"
        assert (await api.get("/v1/status", origin="http://evil.example")).code == "denied"

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", ["0", "-1", "60001", "soon", "1e3", "", "9" * 5_000])
def test_out_of_range_timeout_is_invalid(tmp_path: Path, timeout_ms: str) -> None:

    async def scenario(api: Api) -> None:
        response = await api.get("/v1/kv/get?key=a", **{"raftos-timeout-ms": timeout_ms})
        assert response.status == 400
        assert response.code == "invalid"

    run(tmp_path, scenario)


def test_consensus_failures_have_error_codes_and_stale_reads_work(tmp_path: Path) -> None:
    """503 means never proposed, and 504 possibly applied; both are retryable."""

    async def scenario(api: Api) -> None:
        put = {"key": "a", "value": "1"}
        await api.post("/v1/kv/put", put)
        api.cluster.outcome_unknown = True
        unknown = await api.post("/v1/kv/put", put)
        assert unknown.status == 504
        assert unknown.code == "outcome_unknown"
        assert "request_id" in unknown.message
        api.cluster.outcome_unknown = False
        api.consensus.trouble = "the disk is full"
        full = await api.post("/v1/kv/put", put)
        assert full.status == 503
        assert full.code == "not_ready"
        assert full.message == "the disk is full"
        api.consensus.trouble = None
        api.cluster.cut("id-n2")
        api.cluster.cut("id-n3")
        for response in (await api.post("/v1/kv/put", put), await api.get("/v1/kv/get?key=a")):
            assert response.status == 503
            assert response.code == "no_quorum"
            assert response.json["error"]["retryable"] is True
        stale = await api.get("/v1/kv/get?key=a&consistency=stale")
        assert stale.json["value"] == "1"
        assert int(stale.headers["raftos-age-ms"]) >= 0

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_request_timeout_bounds_the_wait_for_a_commit(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.delay_s = 60
        started = time.monotonic()
        response = await api.post("/v1/kv/put", {"key": "a", "value": "1"}, **{"raftos-timeout-ms": "50"})
        assert response.status == 503
        assert response.code == "no_quorum"
        assert time.monotonic() - started < 5

    run(tmp_path, scenario)


def test_readiness_requires_a_quorum_and_no_trouble(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.get("/readyz")).json == {"ready": True}
        api.consensus.trouble = "the disk is full"
        assert (await api.get("/readyz")).message == "the disk is full"
        api.consensus.trouble = None
        api.cluster.cut("id-n1")
        response = await api.get("/readyz")
        assert response.status == 503
        assert response.code == "not_ready"
        assert (await api.get("/livez")).status == 200

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_joining_or_stopping_member_is_not_ready(tmp_path: Path) -> None:
    """Orchestrators replace the next member once this one is ready, so it must be a voter by then."""

    async def scenario(api: Api) -> None:
        whole = api.cluster.configuration
        api.cluster.configuration = Configuration((Peer("id-n1", "", Standing.JOINING), *whole.peers[1:]))
        assert "gets its vote" in (await api.get("/readyz")).message
        api.cluster.configuration = whole
        assert (await api.get("/readyz")).status == 200
        api.member.is_stopping = True
        assert (await api.get("/readyz")).message == "this member is stopping"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_probes_accept_any_host_header(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for path in ("/livez", "/readyz"):
            assert (await api.get(path, host="10.1.2.3:4001")).status == 200
        assert (await api.get("/v1/status", host="10.1.2.3:4001")).status == 403

    run(tmp_path, scenario)


def test_status_lists_unreachable_voters_with_null_values(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.member.register()
        api.cluster.cut("id-n3")
        status = (await api.get("/v1/status")).json
        assert list(status) == [
            "cluster",
            "leader",
            "term",
            "commit_index",
            "nodes",
            "alarms",
            "level",
            "warnings",
            "blockers",
            "member",
            "cluster_id",
            "rotation",
            "restore",
            "bad_replicas",
            "encryption_required",
        ]
        assert [(each["kind"], each["node"]) for each in status["blockers"]] == [("member", "n3")]
        assert [alarm["alarm"] for alarm in status["alarms"]] == ["NO_SPARE"]
        assert status["cluster"] == "test"
        assert status["leader"] == "n1"
        rows = [
            (node["name"], node["role"], node["state"], node["applied_index"]) for node in status["nodes"]
        ]
        assert rows == [
            ("n1", "leader", "alive", 1),
            ("n2", "follower", "alive", 1),
            ("n3", "follower", "unreachable", None),
        ]
        first, second, third = status["nodes"]
        assert first["state_hash"] == second["state_hash"]
        assert third["load"] is None
        assert first["endpoint"] == "http://127.0.0.1/n1"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_leader_is_shown_and_transferred_by_name(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        shown = (await api.get("/v1/leader")).json
        assert shown == {"leader": "n1", "id": "id-n1", "endpoint": "http://127.0.0.1/n1", "term": 1}
        assert (await api.post("/v1/leader/transfer", {"target": "n2"})).json == {"leader": "n2"}
        assert (await api.post("/v1/leader/transfer", {"target": None})).json != {"leader": "n2"}

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_failed_transfer_reports_the_name_instead_of_the_id(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n3")
        refused = await api.post("/v1/leader/transfer", {"target": "n3"})
        assert refused.code == "conflict"
        assert refused.message == "n3 is not connected; the leader is unchanged"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_metrics_count_requests_by_route_and_status(tmp_path: Path) -> None:
    """Unknown paths do not create new series."""

    async def scenario(api: Api) -> None:
        await api.post("/v1/kv/put", {"key": "a", "value": "1"})
        await api.get("/v1/made/up")
        response = await api.get("/metrics")
        text = response.body.decode()
        assert response.headers["content-type"].startswith("text/plain")
        assert 'raftos_http_request_seconds_count{route="/v1/kv/put",status="200"} 1.0' in text
        assert 'raftos_http_request_seconds_count{route="unknown",status="404"} 1.0' in text
        assert "made" not in text
        for line in (
            "raftos_is_leader 1.0",
            "raftos_has_quorum 1.0",
            "raftos_ready 1.0",
            "raftos_revision 1.0",
        ):
            assert line in text
        assert "process_resident_memory_bytes" in text

    run(tmp_path, scenario)


@pytest.mark.slow
def test_bug_in_a_write_returns_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection survives, and the exception's text is not exposed."""

    async def scenario(api: Api) -> None:
        def broken(*_: object) -> object:
            raise RuntimeError("inside")

        monkeypatch.setattr(api.member, "submit", broken)
        response = await api.post("/v1/kv/put", {"key": "a", "value": "1"})
        assert response.status == 500
        assert response.code == "fault"
        assert "inside" not in response.message
        assert (await api.get("/livez")).status == 200

    run(tmp_path, scenario)


def test_bug_in_a_query_returns_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Queries run in a shared batch task, whose failure must reach each caller."""

    async def scenario(api: Api) -> None:
        def broken(_query: object) -> object:
            raise RuntimeError("inside")

        monkeypatch.setattr(api.member.reads._loop_reader, "query", broken)
        fault = await asyncio.wait_for(api.get("/v1/kv/get?key=a"), 5)
        assert fault.status == 500
        assert fault.code == "fault"
        assert "inside" not in fault.message
        assert fault.headers.get("connection") != "close"

    run(tmp_path, scenario)


def test_internal_commands_are_not_exposed(tmp_path: Path) -> None:
    """A client could otherwise delete a live member's record, bypassing `/v1/cluster/remove`."""
    internal = COMMANDS.keys() - OFFERED.keys()
    assert internal == {
        "authority.link", "authority.report", "replicated.trim",
        "members.announce", "members.register", "members.mark", "members.forget", "cluster.enable",
        "members.record_disk",
        "kv.expire", "kv.move_values", "chat.trim", "chat.index", "chat.sweep",
        "secrets.store", "secrets.reencrypt", "secrets.wrap_key", "secrets.add_key", "secrets.drop_keys",
        "secrets.wrap_output_key", "secrets.drop_output_key",
        "ledger.expire", "ledger.store_contract", "ledger.record_call", "usage.meter", "usage.charge",
        "triggers.advance", "triggers.checkpoint", "triggers.review", "sessions.expire",
        "agents.lead", "agents.register", "agents.mark", "agents.expire",
        "tasks.assign_new", "tasks.preempt", "tasks.evict",
        "tasks.assign", "tasks.recall", "tasks.start", "tasks.finish", "tasks.lose", "tasks.explain",
        "tasks.archive", "tasks.expire_records", "tasks.notify", "tasks.post_notice",
        "tasks.settle", "tasks.trim", "access.use", "access.expire", "access.derive_token",
        "access.set_password", "access.record_uses",
        "audit.note", "audit.trim", "access.revoke_agent",
        "files.enroll", "files.withdraw", "files.place", "files.expire", "files.replicate",
        "files.claim_stored", "files.fence",
        "files.expire_file",
        "etcd.expire", "etcd.trim", "tasks.cancel_revoked", "tasks.restart_group",
        "services.launch", "services.mark", "services.mark_external", "services.retire", "services.reap",
        "services.end_rollout", "services.set_status", "services.pin_image", "services.run_before",
        "services.end_before", "volumes.forget", "transfers.advance",
    }  # fmt: skip

    async def scenario(api: Api) -> None:
        await api.member.register()
        for tag in internal:
            refused = await api.post(path_of(tag), {"id": "id-n1"})
            assert refused.status == 404
            assert refused.code == "not_found"
            alone = (await api.batch([{"command": {"type": tag, "id": "id-n1"}}]))[0]
            assert alone["error"]["code"] == "invalid"
        forget = {"command": {"type": "members.forget", "id": "id-n1"}}
        put = {"command": {"type": "kv.put", "key": "a", "value": "1"}}
        in_msgpack = await api.batch([forget, put])
        in_json = (await api.post("/v1/batch", {"items": [forget, put]})).json["results"]
        for first, second in (in_msgpack, in_json):
            assert first["error"]["code"] == "invalid"
            assert "ok" in second
        assert "id-n1" in api.member.roster.records()

    run(tmp_path, scenario)


def test_buffered_request_bodies_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the limit the oldest connections are aborted; answered requests hold no memory."""
    monkeypatch.setattr(server, "MAX_HELD_BYTES", 1_000_000)
    monkeypatch.setattr(server, "CHECK_INTERVAL_S", 0.05)
    size = 300_000
    head = "POST /v1/kv/put HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: {size}\r\n\r\n"

    async def scenario(api: Api) -> None:
        answered = await api.connect()
        answered.send(head.format(port=api.port, size=size).encode() + bytes(size))
        assert (await answered.response()).status == 401
        assert not sum(each.held_bytes for each in api.connections)
        strangers = [await api.connect() for _ in range(5)]
        for stranger in strangers:
            stranger.send(head.format(port=api.port, size=2 * size).encode() + bytes(size))
            await asyncio.sleep(0.1)
        for stranger in strangers[:2]:
            with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
                await stranger.response()
        strangers[-1].send(bytes(size))
        assert (await strangers[-1].response()).status == 401
        assert (await api.get("/v1/kv/list")).status == 200
        for peer in (answered, *strangers):
            peer.writer.close()

    run(tmp_path, scenario)


def test_lookup_of_an_unknown_token_ends_at_the_request_timeout(tmp_path: Path) -> None:
    """After a later response, the client would report an unknown outcome for a write that never began."""

    async def scenario(api: Api) -> None:
        headers = {"authorization": f"Bearer {administrator(bytes(32))}", "raftos-timeout-ms": "50"}
        api.cluster.delay_s = 0.2
        assert (await api.get("/v1/status", **headers)).code == "unauthorized"
        api.consensus.trouble = "the disk is full"
        assert (await api.get("/v1/status", **headers)).code == "no_quorum"

    run(tmp_path, scenario)
