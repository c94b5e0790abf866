"""Admission control, as the clients of each protocol see it."""

import asyncio
import json
import time
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from raftos.api.http.buffered_body import RECEIVE_S
from raftos.errors import Unauthorized
from raftos.gateways.etcd import errors
from raftos.gateways.etcd.grpc.parse_queue import ITERATION_S, ParseQueue
from raftos.member import reads
from raftos.member.auth.access import AccessService
from raftos.member.requests import queries
from raftos.rpc.access import LogIn
from raftos.rpc.base import HOLDER, MEMBER
from raftos.security import keys, passwords
from raftos.security.throttle import TooManyGuesses
from raftos.state import dedup
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains import access, kv
from tests.unit.api.harness import TOKEN, run
from tests.unit.api.restricted import s3_request
from tests.unit.gateways.grpc_client import framed, listening

LARGE = "x" * 900_000


@contextmanager
def exhausted(*queues):
    """Occupy all of some resources, as other clients would."""
    tickets = []
    for queue in queues:
        while queue.in_use < queue.capacity:
            tickets.append(queue.request("other", None, queue.capacity - queue.in_use, time.monotonic()))
    yield
    for ticket in tickets:
        ticket.release()


def large_put(api):
    body = json.dumps({"key": "a", "value": LARGE})
    return (
        f"POST /v1/kv/put HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nAuthorization: Bearer {TOKEN}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


def assert_overloaded(response):
    error = response.json["error"]
    assert response.status == 503
    assert response.headers["retry-after"] == "1"
    assert error["code"] == "not_ready"
    assert error["retryable"] is True
    assert error["overloaded"] is True


@pytest.mark.parametrize(
    ("queue", "size"), [("bodies", 30_000), ("bodies", len(LARGE)), ("requests", 1), ("writes", 1)]
)
def test_http_write_is_rejected_before_the_log_and_the_connection_stays_usable(tmp_path, queue, size):
    async def scenario(api):
        put, index = {"key": "a", "value": "x" * size}, api.machine.applied_index
        with exhausted(api.member.admission.queues[queue]):
            assert_overloaded(await api.post("/v1/kv/put", put))
        assert api.machine.applied_index == index
        assert (await api.post("/v1/kv/put", put)).json["version"] == 1
        metrics = (await api.get("/metrics")).body.decode()
        assert f'raftos_admission_rejected_total{{queue="{queue}"}} 1.0' in metrics
        assert not any(each.in_use for each in api.member.admission.queues.values())

    run(tmp_path, scenario)


@pytest.mark.parametrize("queue", ["bodies", "writes"])
def test_grpc_write_is_rejected_as_etcd_does(tmp_path, queue):
    async def scenario(api):
        async with listening(api) as listener:
            client, put = await listener.connect(), {"key": b"a", "value": bytes(200_000)}
            with exhausted(api.member.admission.queues[queue]):
                stream = client.start("KV/Put")
                await client.send(stream, framed("PutRequest", **put), end=True)
                assert await client.ended(stream) == (errors.EXHAUSTED, "etcdserver: too many requests")
            assert (await client.call("Put", **put)).header.revision == 2
            assert not any(each.in_use for each in api.member.admission.queues.values())

    run(tmp_path, scenario)


@pytest.mark.parametrize("queue", ["bodies", "requests"])
def test_s3_request_is_rejected_with_slow_down(tmp_path, queue):
    async def scenario(api):
        with exhausted(api.member.admission.queues[queue]):
            response = await s3_request(api, TOKEN, "POST", "/bucket?delete", bytes(100_000))
        assert response.status == 503
        assert b"<Code>SlowDown</Code>" in response.body

    run(tmp_path, scenario)


def test_grpc_connections_share_the_parsing_time_of_an_iteration():
    async def main():
        queue, parsed = ParseQueue(), []

        def parse(connection):
            time.sleep(0.6 * ITERATION_S)
            parsed.append(connection)
            return parsed.count(connection) < 3

        for connection in "abc":
            queue.run(partial(parse, connection))
        assert parsed == ["a", "a"]
        await asyncio.sleep(1)
        assert "".join(parsed) == "aaabcbcbc"

    asyncio.run(main())


def test_grpc_call_that_waited_long_for_the_parser_is_not_started(tmp_path):
    async def scenario(api):
        async with listening(api) as listener:
            client = await listener.connect()
            await client.call("Put", key=b"a")
            listener.connections[0].pause_writing()  # This stops the parser too.
            stream = client.start("KV/Put", **{"grpc-timeout": "5S"})
            await client.send(stream, framed("PutRequest", key=b"a"), end=True)
            await asyncio.sleep(4)
            listener.connections[0].resume_writing()
            assert (await client.ended(stream))[0] == errors.EXHAUSTED

    run(tmp_path, scenario)


def test_corrupt_member_sends_grpc_writes_to_the_next_endpoint(tmp_path):
    async def scenario(api):
        async with listening(api) as listener:
            client = await listener.connect()
            api.member.distrust("its state is damaged")
            stream = client.start("KV/Put")
            await client.send(stream, framed("PutRequest", key=b"a"), end=True)
            assert await client.ended(stream) == (errors.UNAVAILABLE, errors.NOT_STARTED)

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_renewals_probes_and_own_writes_do_not_queue(tmp_path):
    async def scenario(api):
        admission, lock = api.member.admission, {"name": "a", "ttl_ms": 60_000}
        [taken] = await api.batch([{"command": kv.Lock("a", b"me", 60_000)}])
        renewal = {**lock, "token": taken["ok"]["token"]}
        with exhausted(admission.bodies, admission.requests, admission.writes, admission.scans):
            assert (await api.post("/v1/kv/renew", renewal)).status == 200
            assert "ok" in (await api.batch([{"command": {"type": "kv.renew", **renewal}}]))[0]
            for path in ("/livez", "/readyz", "/metrics"):
                assert (await api.get(path)).status == 200
            assert (await api.post("/v1/agents/sync", {"unknown": LARGE})).status == 400
            await api.member.submit_own(kv.Put("own", b""), time.monotonic() + 1)
            [page] = await api.member.query(MEMBER, [kv.List("own")], "stale", time.monotonic() + 1)
            assert len(page.items) == 1

    run(tmp_path, scenario)


def test_point_read_does_not_wait_for_scans(tmp_path):
    async def scenario(api):
        with exhausted(api.member.admission.scans):
            assert_overloaded(await api.get("/v1/kv/list"))
            assert (await api.get("/v1/kv/get?key=a")).status == 404

    run(tmp_path, scenario)


def test_large_body_is_read_only_once_it_has_memory(tmp_path):
    async def scenario(api):
        peer = await api.connect()
        with exhausted(api.member.admission.bodies):
            peer.send(large_put(api) * 2)
            await asyncio.sleep(2)
            assert 0 < sum(each.held_bytes for each in api.connections) < len(LARGE) / 2
        assert [(await peer.response()).json["version"] for _ in range(2)] == [1, 2]
        peer.writer.close()

    run(tmp_path, scenario)


def test_slow_or_disconnected_sender_holds_no_reservation(tmp_path):
    async def scenario(api):
        bodies, request = api.member.admission.bodies, large_put(api)
        slow, gone = await api.connect(), await api.connect()
        for peer in (slow, gone):
            peer.send(request[:50_000])
        await asyncio.sleep(0.1)
        assert bodies.in_use // len(LARGE) == 2
        gone.writer.close()
        await asyncio.sleep(0.1)
        assert bodies.in_use // len(LARGE) == 1
        await asyncio.sleep(RECEIVE_S)
        assert bodies.in_use == 0
        slow.send(request[50_000:])
        assert (await slow.response()).status == 200
        slow.writer.close()

    run(tmp_path, scenario)


def test_body_behind_an_endless_response_holds_no_reservation(tmp_path):
    async def scenario(api):
        peer = await api.connect()
        watch = f"GET /v1/events HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nAuthorization: Bearer {TOKEN}"
        peer.send(
            watch.encode() + b"\r\n\r\nPOST / HTTP/1.1\r\nContent-Length: 20000\r\n\r\n" + bytes(20_000)
        )
        await asyncio.sleep(2 * RECEIVE_S)
        assert sum(each.held_bytes for each in api.connections) == 20_000
        assert api.member.admission.bodies.in_use == 0
        peer.writer.close()

    run(tmp_path, scenario)


def test_write_of_a_disconnected_client_counts_until_it_ends(tmp_path):
    async def scenario(api):
        peer, api.cluster.delay_s = await api.connect(), 1.5
        peer.send(large_put(api))
        await asyncio.sleep(0.5)
        peer.writer.close()
        await asyncio.sleep(0.5)
        assert api.member.admission.writes.in_use > 0
        await asyncio.sleep(1.5)
        assert api.member.admission.writes.in_use == 0

    run(tmp_path, scenario)


def test_retry_of_an_applied_batch_needs_no_log_entry(tmp_path):
    async def scenario(api):
        ids = [new_request_id(api.consensus.cluster_time_ms()) for _ in range(3)]
        items = [{"request_id": each, "command": kv.Put("a", b"1")} for each in ids]
        first = await api.batch(items[1:])
        with exhausted(api.member.admission.writes):
            assert await api.batch(items[1:]) == first
        assert [each["ok"]["version"] for each in await api.batch(items)] == [3, 1, 2]
        [other] = await api.batch([{"request_id": ids[0], "command": kv.Put("a", b"2")}])
        assert other["error"]["code"] == "conflict"

    run(tmp_path, scenario)


def test_retried_entry_decodes_its_stored_results_once(tmp_path, monkeypatch):
    decoded, decode = [], dedup._decode_results
    monkeypatch.setattr(dedup, "_decode_results", lambda row: decoded.append(row) or decode(row))

    async def scenario(api):
        now_ms, deadline = api.consensus.cluster_time_ms(), time.monotonic() + 1
        requests = [encode_request(new_request_id(now_ms), kv.Put("a", b"")) for _ in range(100)]
        first = await api.consensus.propose(requests, deadline)
        assert await api.consensus.propose(requests, deadline) == first
        assert len(decoded) == 1

    run(tmp_path, scenario)


def test_lasting_overload_raises_an_alarm_and_names_the_principal(tmp_path):
    async def scenario(api):
        async def alarms():
            return [each["alarm"] for each in (await api.get("/v1/status")).json["alarms"]]

        with exhausted(api.member.admission.writes):
            for _ in range(3):
                assert await alarms() == []
                await api.batch([{"command": kv.Put("a", b"")}] * 100)
        assert await alarms() == ["OVERLOADED"]
        busiest = (await api.get("/v1/cluster/busiest")).json
        assert busiest == {"items": [{"principal": "cluster", "operations_per_s": 30}]}
        await asyncio.sleep(10)
        assert await alarms() == []

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True], ids=["own token", "shared token"])
def test_login_that_waited_for_other_password_checks_succeeds(tmp_path, is_shared):
    async def scenario(api):
        user = access.PutUser("ann", password=passwords.hashed("a long password"), role="user")
        await api.member.submit_own(user, time.monotonic() + 1)
        service, api.cluster.delay_s = AccessService(api.member, keys.PLAIN), 0.1
        log_in = service.shared_token_for if is_shared else partial(service.token_for, ttl_ms=None)
        with exhausted(api.member.admission.logins):
            call = log_in(LogIn("ann", "a long password"), address="host", deadline=time.monotonic() + 2)
            login = asyncio.create_task(call)
            await asyncio.sleep(3)
        assert api.member.credentials.identify(str(await login)).name == "ann"

    run(tmp_path, scenario)


def test_late_logins_are_rejected_unchecked_and_without_an_alarm(tmp_path, monkeypatch):
    checked = []
    monkeypatch.setattr(passwords, "verify", lambda password, _hash: checked.append(password))

    async def scenario(api):
        with exhausted(api.member.admission.logins):
            for _ in range(3):
                assert_overloaded(await api.post("/v1/login", {"user": "ann", "password": "late"}))
                assert not api.member.admission.is_overloaded
        assert not checked

    run(tmp_path, scenario)


@pytest.mark.slow
def test_addresses_take_turns_and_a_waiting_login_meets_the_new_password(tmp_path, monkeypatch):
    checked, new_hash = [], passwords.hashed("a long password")
    monkeypatch.setattr(passwords, "verify", lambda *given: checked.append(given))

    async def scenario(api):
        service, until = AccessService(api.member, keys.PLAIN), time.monotonic() + 60
        with exhausted(api.member.admission.logins):
            calls = [service.token_for(LogIn("ann", host), None, host, until) for host in "a" * 20 + "b"]
            logins = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(0.1)
            await api.member.submit_own(access.PutUser("ann", password=new_hash, role="user"), until)
        *flood, other = map(type, await logins)
        assert set(flood) == {Unauthorized, TooManyGuesses}
        assert other == Unauthorized
        assert ("b", new_hash) in checked[:2]

    run(tmp_path, scenario)


@pytest.fixture
def scanned(monkeypatch):
    """The prefixes of the listings that have run. Each advances the clock of scans by 12 ms."""
    prefixes, answer = [], queries._answer

    def counting(reader, query):
        if isinstance(query, kv.List):
            prefixes.append(query.prefix)
        return answer(reader, query)

    clock = SimpleNamespace(time=time.time, monotonic=lambda: time.monotonic() + 0.012 * len(prefixes))
    monkeypatch.setattr(queries, "_answer", counting)
    for module in (queries, reads):
        monkeypatch.setattr(module, "time", clock, raising=False)
    return prefixes


def test_listing_overtakes_a_batch_of_scans(tmp_path, scanned):
    async def scenario(api):
        await api.post("/v1/kv/put", {"key": "37/a", "value": "x"})
        ask = partial(api.member.query, HOLDER, consistency="stale", deadline=time.monotonic() + 60)
        pages, _ = await asyncio.gather(ask([kv.List(f"{n}/") for n in range(60)]), ask([kv.List("other")]))
        assert scanned.index("other") <= 2
        assert [len(page.items) for page in pages] == [n == 37 for n in range(60)]

    run(tmp_path, scenario)


def test_scans_beyond_half_of_the_timeout_are_deferred(tmp_path, scanned):
    async def scenario(api):
        budget, until = queries.Budget(10**6, lambda _: b"page"), time.monotonic() + 1
        results = await api.member.query(HOLDER, [kv.List()] * 100, "stale", until, budget)
        assert 0 < len(scanned) < 50
        assert results == [b"page"] * len(scanned) + [queries.DEFERRED] * (100 - len(scanned))
        assert budget.left_bytes == 0  # This makes the route stream the rest to clients that cannot resend.

    run(tmp_path, scenario)


@pytest.mark.slow
def test_password_that_is_replaced_during_its_check_gives_no_token(tmp_path):
    old, new = (
        access.PutUser("ann", password=passwords.hashed(each), role="user") for each in ("old", "new")
    )

    async def scenario(api):
        service, until, check = AccessService(api.member, keys.PLAIN), time.monotonic() + 60, asyncio.Future()
        await api.member.submit_own(old, until)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "run_in_executor", lambda *_: check)
            login = asyncio.create_task(service.token_for(LogIn("ann", "old"), None, "host", until))
            await asyncio.sleep(0)
        await api.member.submit_own(new, until)
        check.set_result(True)
        with pytest.raises(Unauthorized):
            await login

    run(tmp_path, scenario)
